//! East changes between two copies of its store. Its standbys, backups and readers notice that, whatever messages remain.

mod leases;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::lead;
use levee_tests::ports::Port;
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::names::{backup, protected, run};
use crate::stream::{Stream, remote, says};

const RESTORE: &str = "restore --stream O --overwrite --yes --from";

async fn purge(stream: &Stream, token: &str) -> Result<()> {
    stream.api("STREAM.PURGE", json!({ "filter": format!("{}.{token}", stream.name) })).await.map(drop)
}

/// Waits until a stream has exactly the messages with these numbers.
async fn has(stream: &Stream, numbers: &[u64]) -> Result<()> {
    let messages = stream.holds(numbers.len() as u64).await?;
    let found: Vec<_> =
        messages.iter().map(|one| String::from_utf8_lossy(&one.payload).into_owned()).collect();
    let expected: Vec<_> = numbers.iter().map(u64::to_string).collect();
    ensure!(found == expected, "{} has {found:?} instead of {expected:?}", stream.name);
    Ok(())
}

/// A stream of east with two messages, and a stream of west that has sourced them.
async fn sourced(sites: &Sites, name: &str, fields: Value) -> Result<(Stream, Stream)> {
    let origin = Stream::origin(&sites.east.client().await?, name, fields).await?;
    // The duplicate window must not hide a repeat.
    let fields = json!({ "sources": [remote("east", name, json!({}))], "duplicate_window": 100_000_000 });
    let source = Stream::create(&sites.west.client().await?, &format!("OF_{name}"), fields).await?;
    origin.fill("a", 1..=2).await?;
    source.holds(2).await?;
    Ok((origin, source))
}

/// Two servers without a site link, and with more configuration.
async fn unlinked(east: String, west: String) -> Result<Sites> {
    let mut plan = Plan::new(1, 1);
    for (site, extra) in [("east", east), ("west", west)] {
        plan.site(site).remotes.clear();
        plan.site(site).extra = extra;
    }
    Sites::with(plan).await
}

async fn hub_and_leaf(port: &Port) -> Result<Sites> {
    let address = format!("127.0.0.1:{}", port.number());
    let hub = format!("leafnodes {{ listen: '{address}' }}");
    unlinked(hub, format!("leafnodes {{ remotes: [{{ url: 'nats://{address}' }}] }}")).await
}

/// A stream of east and the entry that sources it. All but `O` are work queues, and those called `NAMED…` get a consumer for the source.
async fn with_entry(sites: &Sites, name: &str, external: &Value) -> Result<(Stream, Value)> {
    let fields = json!({ "retention": if name == "O" { "limits" } else { "workqueue" } });
    let origin = Stream::origin(&sites.east.client().await?, name, fields).await?;
    let mut entry = json!({ "name": name, "external": external });
    if name.starts_with("NAMED") {
        let subject = format!("deliver.{name}");
        origin.put_consumer("C", json!({ "ack_policy": "flow_control", "deliver_subject": subject })).await?;
        entry["consumer"] = json!({ "name": "C", "deliver_subject": subject });
    }
    Ok((origin, entry))
}

async fn source_of(client: &async_nats::Client, (origin, entry): &(Stream, Value)) -> Result<Stream> {
    let fields = json!({ "sources": [entry], "duplicate_window": 100_000_000 });
    Stream::create(client, &format!("OF_{}", origin.name), fields).await
}

/// Waits until so many consumers of a stream have their ack floor at `seq`.
async fn acknowledged(origin: &Stream, seq: u64, count: usize) -> Result<()> {
    wait_until("the readers have acknowledged", PATIENCE, async || {
        let list = origin.api("CONSUMER.LIST", json!({})).await?;
        let consumers = list["consumers"].as_array().context("the consumers")?;
        Ok((consumers.iter().filter(|one| one["ack_floor"]["stream_seq"] == seq).count() == count)
            .then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_standby_keeps_the_messages_whose_sequences_its_origin_has_reused_and_purged() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let pairs = [protected(&sites, "O").await?, protected(&sites, "NOT_RESTORED").await?];
    sites.east.copy_store().await?;
    for (east, west) in &pairs {
        east.fill("lost", 3..=4).await?;
        west.holds(4).await?;
    }
    sites.west.kill()?;
    sites.east.swap_stores().await?;
    for (east, _) in &pairs {
        east.fill("new", 13..=15).await?;
        purge(east, "new").await?;
    }
    backup(&sites, &sites.east, "create --to").await?;
    backup(&sites, &sites.east, RESTORE).await?;

    sites.west.restart().await?;

    for (_, west) in &pairs {
        west.info_until("it stops", |info| says(&info["mirror"]["error"], "has diverged")).await?;
    }
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    for (east, west) in &pairs {
        west.equals(east).await?;
        has(&Stream::named(&west.client, &format!("{}_DIVERGED_1", west.name)), &[3, 4]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_standby_rejoins_a_mirror_that_ends_before_it() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    Stream::create(&origin.client, "M", json!({ "mirror": { "name": "O" } })).await?;
    let west = Stream::standby(&sites.west.client().await?, "east", "M", 1).await?;
    origin.fill("a", 1..=2).await?;
    west.holds(2).await?;
    sites.east.copy_store().await?;
    origin.fill("lost", 3..=4).await?;
    west.holds(4).await?;
    sites.east.swap_stores().await?;
    west.info_until("it stops", |info| says(&info["mirror"]["error"], "has lost messages")).await?;

    run(&sites.west, "site rejoin --from east --stream M --yes").await?;

    origin.fill("new", [13]).await?;
    has(&west, &[1, 2, 13]).await?;
    has(&Stream::named(&west.client, "M_DIVERGED_1"), &[3, 4]).await
}

#[tokio::test]
async fn the_former_disk_keeps_its_messages_when_it_rejoins_the_older_disks_successor() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    sites.east.copy_store().await?;
    east.fill("lost", 3..=4).await?;
    sites.east.swap_stores().await?;
    east.fill("new", 13..=15).await?;
    sites.west.restart().await?;
    west.holds(5).await?;
    west.promote("east").await?;
    purge(&west, "new").await?;
    sites.east.swap_stores().await?;
    east.replication_until("it is fenced", |state| state["role"] == "fenced").await?;

    run(&sites.east, "site rejoin --from west --all --yes").await?;

    has(&Stream::named(&east.client, "O_DIVERGED_1"), &[3, 4]).await
}

#[tokio::test]
async fn a_restore_counts_the_messages_whose_sequences_its_backup_has_purged() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    origin.fill("a", 1..=2).await?;
    sites.east.copy_store().await?;
    origin.fill("lost", 3..=4).await?;
    purge(&origin, "lost").await?;
    backup(&sites, &sites.east, "create --to").await?;
    sites.east.swap_stores().await?;
    origin.fill("new", 13..=14).await?;
    purge(&origin, "a").await?;

    let plan = backup(&sites, &sites.east, "restore --overwrite --dry-run --from").await?;

    ensure!(plan.contains("2 live messages") && plan.contains("some of its sequences"), "{plan}");
    Ok(())
}

#[tokio::test]
async fn readers_notice_that_the_former_disk_returns() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let queue = json!({ "retention": "workqueue" });
    let pairs = [sourced(&sites, "O", json!({})).await?, sourced(&sites, "QUEUE", queue).await?];
    sites.east.copy_store().await?;
    for (origin, source) in &pairs {
        origin.fill("lost", [3]).await?;
        source.holds(3).await?;
    }
    sites.west.kill()?;
    for (origin, _) in &pairs {
        origin.fill("lost", 4..=6).await?;
    }
    sites.east.swap_stores().await?;
    sites.west.restart().await?;
    for (origin, source) in &pairs {
        origin.fill("new", 13..=15).await?;
        source.holds(6).await?;
    }
    let mirror = Stream::mirror(&sites.west.client().await?, "east", "O", json!({})).await?;
    mirror.holds(5).await?;

    sites.east.swap_stores().await?;

    for (_, source) in &pairs {
        has(source, &[1, 2, 3, 13, 14, 15, 4, 5, 6]).await?;
    }
    mirror.info_until("it stops", |info| says(&info["mirror"]["error"], "after 2 again")).await?;
    has(&mirror, &[1, 2, 13, 14, 15]).await
}

#[tokio::test]
async fn a_source_gets_the_lost_messages_once_from_a_backup() -> Result<()> {
    for is_created_again in [false, true] {
        let mut sites = Sites::linked(1, 1).await?;
        let (origin, source) = sourced(&sites, "O", json!({})).await?;
        sites.west.kill()?;
        sites.east.copy_store().await?;
        origin.fill("lost", 3..=5).await?;
        backup(&sites, &sites.east, "create --to").await?;
        sites.east.swap_stores().await?;
        sites.west.restart().await?;
        origin.fill("new", [13]).await?;
        source.holds(3).await?;
        if is_created_again {
            origin.api("STREAM.DELETE", Value::Null).await?;
            Stream::origin(&origin.client, "O", json!({})).await?;
        }
        origin.fill("new", [14]).await?;
        source.holds(4).await?;

        backup(&sites, &sites.east, RESTORE).await?;

        has(&source, &[1, 2, 13, 14, 3, 4, 5]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restored_source_notices_the_former_disk_after_many_terms() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (origin, source) = sourced(&sites, "O", json!({})).await?;
    sites.west.kill()?;
    sites.east.copy_store().await?;
    origin.fill("lost", 3..=4).await?;
    sites.east.swap_stores().await?;
    for number in 11..=28 {
        origin.fill("new", [number]).await?;
        sites.east.kill()?;
        sites.east.restart().await?;
    }
    sites.west.restart().await?;
    source.holds(20).await?;
    sites.east.kill()?;
    backup(&sites, &sites.west, "create --to").await?;
    backup(&sites, &sites.west, "restore --overwrite --yes --from").await?;

    sites.east.swap_stores().await?;

    has(&source, &(1..=2).chain(11..=28).chain(3..=4).collect::<Vec<_>>()).await
}

#[tokio::test]
async fn restarts_of_the_origin_during_an_outage_stop_no_standby() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    for number in 3..=5 {
        sites.east.kill()?;
        sites.east.restart().await?;
        east.fill("a", [number]).await?;
    }

    sites.west.restart().await?;

    west.equals(&east).await?;
    assert_eq!(east.api("LEVEE.SITE.INFO", json!({})).await?["epoch"], 1);
    Ok(())
}

#[tokio::test]
async fn a_third_site_follows_through_a_switchover_and_keeps_what_another_origin_cannot_verify() -> Result<()>
{
    let mut sites = Sites::with(Plan::new(1, 1).with_site("north", 1)).await?;
    let (east, west) = protected(&sites, "O").await?;
    let north = Stream::standby(&sites.others[0].client().await?, "east", "O", 1).await?;
    east.fill("b", [3]).await?;
    north.holds(3).await?;
    sites.others[0].kill()?;
    run(&sites.west, "site switchover --from east --all --yes").await?;
    purge(&west, "b").await?;
    west.fill("b", 4..=40).await?;
    east.equals(&west).await?;

    sites.others[0].restart().await?;

    north.equals(&west).await?;

    sites.east.kill()?;
    purge(&west, "b").await?;
    let report = run(&sites.others[0], "site rejoin --from west --all --yes").await?;

    ensure!(report.contains("37 messages diverged after sequence 2; west may have had"), "{report}");
    has(&north, &[1, 2]).await?;
    has(&Stream::named(&north.client, "O_DIVERGED_2"), &Vec::from_iter(4..=40)).await
}

#[tokio::test]
async fn readers_notice_the_former_disk_behind_a_leaf_link() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    let (west, external) = (sites.west.client().await?, json!({ "api": "$JS.east.API" }));
    let mut pairs = Vec::new();
    for name in ["O", "QUEUE", "NAMED"] {
        let origin = with_entry(&sites, name, &external).await?;
        let source = source_of(&west, &origin).await?;
        origin.0.fill("a", 1..=2).await?;
        source.holds(2).await?;
        pairs.push((origin.0, source));
    }
    // The former disk has no consumers for the sources of the next two.
    let late = with_entry(&sites, "LATE", &external).await?;
    late.0.fill("a", 1..=2).await?;
    pairs.push((late.0.clone(), Stream::named(&west, "OF_LATE")));
    let held = Stream::origin(&late.0.client, "HELD", json!({ "retention": "interest" })).await?;
    held.put_consumer("OTHER", json!({})).await?;
    held.fill("a", 1..=2).await?;
    pairs.push((held.clone(), Stream::named(&west, "OF_HELD")));
    sites.west.kill()?;
    sites.east.copy_store().await?;
    for (origin, _) in &pairs {
        origin.fill("lost", 3..=6).await?;
    }
    sites.east.swap_stores().await?;
    sites.west.restart().await?;
    source_of(&west, &late).await?;
    source_of(&west, &(held, remote("east", "HELD", json!({})))).await?;
    for (origin, source) in &pairs {
        origin.fill("new", 13..=15).await?;
        source.holds(5).await?;
    }
    let mirror = Stream::mirror(&west, "east", "O", json!({})).await?;
    mirror.holds(5).await?;

    // West would take ten seconds to miss its consumers' heartbeats.
    sites.west.kill()?;
    sites.east.swap_stores().await?;
    sites.west.restart().await?;

    for (_, source) in &pairs {
        has(source, &[1, 2, 13, 14, 15, 3, 4, 5, 6]).await?;
    }
    mirror.info_until("it stops", |info| says(&info["mirror"]["error"], "after 2 again")).await.map(drop)
}

#[tokio::test]
async fn a_source_that_stays_connected_through_both_changes_of_the_disk_misses_nothing() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    let named = with_entry(&sites, "NAMED", &json!({ "api": "$JS.east.API" })).await?;
    let (origin, source) = (&named.0, source_of(&sites.west.client().await?, &named).await?);
    origin.fill("a", 1..=2).await?;
    origin.holds(0).await?;
    sites.east.copy_store().await?;
    origin.info().await?;
    let consumer = Stream::named(&origin.client, "NAMED.C");
    consumer.api("CONSUMER.PAUSE", json!({ "pause_until": "2100-01-01T00:00:00Z" })).await?;
    origin.fill("lost", 3..=6).await?;
    sites.east.swap_stores().await?;
    origin.fill("new", 13..=15).await?;
    source.holds(5).await?;

    sites.east.swap_stores().await?;
    origin.info().await?;
    consumer.api("CONSUMER.PAUSE", json!({})).await?;

    has(&source, &[1, 2, 13, 14, 15, 3, 4, 5, 6]).await
}

#[tokio::test]
async fn a_source_behind_an_import_or_a_named_consumer_gets_the_lost_messages_from_a_backup() -> Result<()> {
    let accounts = "no_auth_user: A
        accounts {
          A { jetstream: enabled, users: [{ user: A, password: A }], exports: [
            { service: '$JS.API.CONSUMER.>' }, { service: '$JS.FC.>' }, { stream: 'deliver.>' }
          ] }
          B { jetstream: enabled, users: [{ user: B, password: B }], imports: [
            { service: { account: A, subject: '$JS.API.CONSUMER.>' }, to: 'A.API.CONSUMER.>' }
            { service: { account: A, subject: '$JS.FC.>' } }
            { stream: { account: A, subject: 'deliver.>' } }
          ] }
        }";
    let mut sites = unlinked(accounts.to_owned(), String::new()).await?;
    let (import, near) = (json!({ "api": "A.API", "deliver": "deliver" }), Value::Null);
    let mut origins = Vec::new();
    for (name, account, external) in
        [("O", "B", &import), ("QUEUE", "B", &import), ("NAMED", "B", &import), ("NAMED_NEAR", "A", &near)]
    {
        let origin = with_entry(&sites, name, external).await?;
        origin.0.fill("a", 1..=2).await?;
        origins.push((origin, account));
    }
    sites.east.copy_store().await?;
    for (origin, _) in &origins {
        origin.0.fill("lost", 3..=5).await?;
    }
    backup(&sites, &sites.east, "create --to").await?;
    sites.east.swap_stores().await?;
    let mut sources = Vec::new();
    for (origin, account) in &origins {
        let source = source_of(&sites.east.client_of(account).await?, origin).await?;
        source.holds(2).await?;
        origin.0.fill("new", 13..=14).await?;
        source.holds(4).await?;
        sources.push(source);
    }

    backup(&sites, &sites.east, "restore --overwrite --yes --from").await?;

    for source in &sources {
        has(source, &[1, 2, 13, 14, 3, 4, 5]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_work_queue_keeps_its_returned_messages_when_the_stopped_mirror_is_deleted() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let queue = Stream::origin(&sites.east.client().await?, "Q", json!({ "retention": "workqueue" })).await?;
    let mirror = Stream::mirror(&sites.west.client().await?, "east", "Q", json!({})).await?;
    queue.fill("a", 1..=2).await?;
    queue.holds(0).await?;
    sites.west.kill()?;
    sites.east.copy_store().await?;
    queue.fill("lost", 3..=5).await?;
    sites.east.swap_stores().await?;
    sites.west.restart().await?;
    queue.fill("new", 13..=14).await?;
    mirror.holds(4).await?;
    sites.east.swap_stores().await?;
    mirror.info_until("it stops", |info| says(&info["mirror"]["error"], "after 2 again")).await?;

    mirror.api("STREAM.DELETE", Value::Null).await?;

    queue.info_until("the mirror has left", |info| info["state"]["consumer_count"] == 0).await?;
    has(&queue, &[3, 4, 5]).await
}

#[tokio::test]
async fn a_source_that_is_restored_to_a_time_notices_the_former_disk() -> Result<()> {
    for has_earlier_backup in [false, true] {
        let mut sites = Sites::linked(1, 1).await?;
        let (origin, source) = sourced(&sites, "O", json!({})).await?;
        if has_earlier_backup {
            backup(&sites, &sites.west, "create --to").await?;
        }
        sites.west.kill()?;
        sites.east.copy_store().await?;
        origin.fill("lost", 3..=5).await?;
        sites.east.swap_stores().await?;
        sites.west.restart().await?;
        origin.fill("new", 13..=14).await?;
        source.holds(4).await?;
        let time = source.info().await?["ts"].as_str().context("the time of the info")?.to_owned();
        origin.fill("new", [15]).await?;
        source.holds(5).await?;
        sites.east.kill()?;
        backup(&sites, &sites.west, "create --to").await?;
        backup(&sites, &sites.west, &format!("restore --overwrite --yes --until {time} --from")).await?;

        sites.east.swap_stores().await?;

        has(&source, &[1, 2, 13, 14, 3, 4, 5]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn purges_around_a_promotion_set_nothing_aside() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    east.fill("b", 3..=4).await?;
    purge(&east, "b").await?;
    sites.west.restart().await?;
    west.info_until("it has caught up", |info| info["state"]["last_seq"] == 4).await?;
    sites.east.kill()?;
    west.promote("east").await?;
    purge(&west, "a").await?;
    west.fill("c", [5]).await?;
    sites.east.restart().await?;
    east.replication_until("it is fenced", |state| state["role"] == "fenced").await?;

    let report = run(&sites.east, "site rejoin --from west --all --yes").await?;

    ensure!(report.contains("nothing diverged"), "{report}");
    has(&east, &[5]).await
}

#[tokio::test]
async fn a_standby_whose_term_is_forgotten_sets_aside_what_its_origin_lacks() -> Result<()> {
    let mut sites = Sites::linked(3, 1).await?;
    let east = Stream::origin(&sites.east.client().await?, "O", json!({ "num_replicas": 3 })).await?;
    let west = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    east.fill("a", 1..=2).await?;
    east.fill("b", [3]).await?;
    west.holds(3).await?;
    source_of(&west.client, &(east.clone(), remote("east", "O", json!({})))).await?.holds(3).await?;
    sites.west.kill()?;
    for (number, node) in (10..270).zip((0..3).cycle()) {
        lead(&east.client, "O", sites.east.cluster.node(node).name()).await?;
        east.fill("b", [number]).await?;
    }
    purge(&east, "b").await?;

    sites.west.restart().await?;

    west.info_until("it stops", |info| says(&info["mirror"]["error"], "may have diverged")).await?;
    sites.west.logs("'OF_O' cannot verify its position").await?;
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    west.equals(&east).await?;
    has(&Stream::named(&west.client, "O_DIVERGED_1"), &[3]).await
}

#[tokio::test]
async fn the_former_disk_is_noticed_after_more_terms_than_fit_into_a_leafs_max_payload() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    sites.west.reload(|west| west.extra.push_str("\nmax_payload: 2048")).await?;
    let external = json!({ "api": "$JS.east.API" });
    let origins = [with_entry(&sites, "O", &external).await?, with_entry(&sites, "NAMED", &external).await?];
    sites.east.copy_store().await?;
    for number in 1..=45 {
        for (origin, _) in &origins {
            origin.fill("lost", [number]).await?;
        }
        sites.east.kill()?;
        sites.east.restart().await?;
    }
    sites.east.swap_stores().await?;
    let mut sources = Vec::new();
    for origin in &origins {
        let source = source_of(&sites.west.client().await?, origin).await?;
        origin.0.fill("new", 101..=102).await?;
        source.holds(2).await?;
        sources.push(source);
    }

    sites.east.swap_stores().await?;

    for source in &sources {
        has(source, &(101..=102).chain(1..=45).collect::<Vec<_>>()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn readers_on_an_older_disk_get_what_an_interest_stream_still_has() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({ "retention": "interest" })).await?;
    origin.put_consumer("OTHER", json!({})).await?;
    let source = source_of(&west, &(origin.clone(), remote("east", "O", json!({})))).await?;
    let mirror = Stream::mirror(&west, "east", "O", json!({})).await?;
    origin.fill("a", 1..=2).await?;
    source.holds(2).await?;
    mirror.holds(2).await?;
    sites.west.copy_store().await?;
    origin.fill("a", 3..=4).await?;
    acknowledged(&origin, 4, 2).await?;

    sites.west.swap_stores().await?;

    origin.fill("a", [5]).await?;
    has(&source, &[1, 2, 3, 4, 5]).await?;
    has(&mirror, &[1, 2, 3, 4, 5]).await
}

#[tokio::test]
async fn readers_on_a_disk_from_before_their_durables_miss_nothing() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let (recreated, source) = sourced(&sites, "AGAIN", json!({})).await?;
    let converted = Stream::origin(&east, "O", json!({})).await?;
    let mirror = Stream::mirror(&west, "east", "O", json!({})).await?;
    converted.put_consumer("OTHER", json!({})).await?;
    converted.fill("a", 1..=2).await?;
    mirror.holds(2).await?;
    sites.west.copy_store().await?;
    converted.fill("a", 3..=4).await?;
    mirror.holds(4).await?;
    sites.west.kill()?;
    let mut config = converted.info().await?["config"].take();
    config["retention"] = json!("interest");
    converted.api("STREAM.UPDATE", config).await?;
    converted.fill("a", [5]).await?;
    recreated.api("STREAM.DELETE", Value::Null).await?;
    Stream::origin(&east, "AGAIN", json!({ "retention": "interest" })).await?;
    recreated.put_consumer("OTHER", json!({})).await?;
    recreated.fill("a", 3..=5).await?;
    sites.west.restart().await?;
    acknowledged(&converted, 5, 1).await?;
    acknowledged(&recreated, 3, 1).await?;

    sites.west.swap_stores().await?;

    has(&source, &[1, 2, 3, 4, 5]).await?;
    has(&mirror, &[1, 2, 3, 4, 5]).await
}

#[tokio::test]
async fn a_restored_work_queue_keeps_the_jobs_before_its_sources_start() -> Result<()> {
    let port = Port::take()?;
    let mut sites = hub_and_leaf(&port).await?;
    let queue = Stream::origin(&sites.east.client().await?, "O", json!({ "retention": "workqueue" })).await?;
    queue.fill("a", 1..=4).await?;
    backup(&sites, &sites.east, "create --to").await?;
    let entry = remote("east", "O", json!({ "opt_start_seq": 3 }));
    let source = source_of(&sites.west.client().await?, &(queue.clone(), entry)).await?;
    source.holds(2).await?;
    sites.west.kill()?;

    backup(&sites, &sites.east, RESTORE).await?;
    sites.west.restart().await?;

    queue.fill("a", [5]).await?;
    has(&source, &[3, 4, 5]).await?;
    // The job follows the gap.
    let last = queue.info().await?["state"]["last_seq"].as_u64().context("the last sequence")?;
    acknowledged(&queue, last, 1).await?;
    has(&queue, &[1, 2]).await
}
