//! Plain mirrors and sources whose origin is in another site.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, kv, object_store};
use levee_tests::client::{lead, leader, read_replica};
use levee_tests::sites::{Message, Plan, Sites, Urls};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use crate::stream::{Stream, remote, says, sequences};

const STREAM_NOT_FOUND: u64 = 10059;
const MIRROR_LOOP: u64 = 60035;

/// Each message as `<subject>=<payload>`.
fn brief(messages: &[Message]) -> Vec<String> {
    let text =
        |message: &Message| format!("{}={}", message.subject, String::from_utf8_lossy(&message.payload));
    messages.iter().map(text).collect()
}

#[tokio::test]
async fn mirrors_of_any_size_keep_sequences_times_headers_and_gaps_through_leader_changes() -> Result<()> {
    let sites = Sites::linked(5, 5).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);

    for (here, there) in [(1, 5), (5, 1), (2, 4), (3, 3)] {
        let name = format!("R{here}_TO_R{there}");
        let origin = Stream::origin(&east, &name, json!({ "num_replicas": here })).await?;
        origin.fill("a", 1..=8).await?;
        origin.api("STREAM.PURGE", json!({ "seq": 3 })).await?;
        for seq in [5, 8] {
            origin.api("STREAM.MSG.DELETE", json!({ "seq": seq })).await?;
        }
        let mirror = Stream::mirror(&west, "east", &name, json!({ "num_replicas": there })).await?;
        assert_eq!(mirror.equals(&origin).await?, [3, 4, 6, 7]);

        for (stream, id) in [(&origin, 9), (&mirror, 10)] {
            if let Some(follower) = stream.info().await?["cluster"]["replicas"][0]["name"].as_str() {
                lead(&stream.client, &name, follower).await?;
            }
            origin.fill("b", [id]).await?;
        }
        assert_eq!(mirror.equals(&origin).await?, [3, 4, 6, 7, 9, 10]);
    }
    Ok(())
}

#[tokio::test]
async fn streams_flow_both_ways_over_one_dialed_server_wherever_their_leaders_are() -> Result<()> {
    let mut plan = Plan::new(3, 3);
    plan.site("east").remote("west").urls = Urls::None;
    plan.site("west").remote("east").urls = Urls::Only(vec![0]);
    let sites = Sites::with(plan).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);

    for (from, site, to, name) in [(&east, "east", &west, "OUT"), (&west, "west", &east, "BACK")] {
        let origin = Stream::origin(from, name, json!({ "num_replicas": 3 })).await?;
        let mirror = Stream::mirror(to, site, name, json!({ "num_replicas": 3 })).await?;
        lead(from, name, "n2").await?;
        lead(to, name, "n3").await?;
        origin.fill("a", 1..=3).await?;

        assert_eq!(mirror.equals(&origin).await?, [1, 2, 3]);
        assert_eq!(leader(to, name).await?, "n3");
        assert_eq!(read_replica(to, name, "n1").await?.len(), 3);
    }
    Ok(())
}

#[tokio::test]
async fn a_mirror_filters_transforms_and_starts_where_it_is_told() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({})).await?;
    for (token, id) in [("a", "1"), ("b", "2"), ("c", "3"), ("a", "4")] {
        origin.publish(token, id).await?;
    }
    let third = origin.contents().await?[2].time.clone();
    let transforms = json!([{ "src": "O.a", "dest": "first" }, { "src": "O.c", "dest": "third" }]);
    let cases = [
        (json!({ "filter_subject": "O.a" }), vec![1, 4, 6], vec!["O.a=1", "O.a=4", "O.a=6"]),
        (
            json!({ "subject_transforms": transforms }),
            vec![1, 3, 4, 6],
            vec!["first=1", "third=3", "first=4", "first=6"],
        ),
        (json!({ "opt_start_seq": 4 }), vec![4, 5, 6], vec!["O.a=4", "O.b=5", "O.a=6"]),
        (json!({ "opt_start_time": third }), vec![3, 4, 5, 6], vec!["O.c=3", "O.a=4", "O.b=5", "O.a=6"]),
    ];
    let mut mirrors = Vec::new();
    for (index, (fields, ..)) in cases.iter().enumerate() {
        let config = json!({ "mirror": remote("east", "O", fields.clone()) });
        mirrors.push(Stream::create(&west, &format!("M{index}"), config).await?);
    }

    origin.publish("b", "5").await?;
    origin.publish("a", "6").await?;

    for (mirror, (fields, seqs, messages)) in mirrors.iter().zip(cases) {
        mirror
            .info_until("it has no lag", |info| info["state"]["last_seq"] == 6 && info["mirror"]["lag"] == 0)
            .await?;
        let found = mirror.contents().await?;
        assert_eq!(sequences(&found), seqs, "{fields}");
        assert_eq!(brief(&found), messages, "{fields}");
    }
    Ok(())
}

#[tokio::test]
async fn sources_with_one_name_in_three_sites_are_each_copied_once_across_restarts() -> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).with_site("north", 1)).await?;
    let mut origins = Vec::new();
    for site in [&sites.east, &sites.others[0], &sites.west] {
        let origin = Stream::origin(&site.client().await?, "O", json!({})).await?;
        for number in 1..=2 {
            origin.publish(site.name(), &format!("{}{number}", site.name())).await?;
        }
        origins.push((site.name(), origin));
    }
    let sources = json!([
        remote("east", "O", json!({})),
        remote("north", "O", json!({ "opt_start_seq": 2, "subject_transforms": [{ "src": "O.*", "dest": "far.{{wildcard(1)}}" }] })),
        { "name": "O" },
    ]);
    let all = Stream::create(&sites.west.client().await?, "ALL", json!({ "sources": sources })).await?;
    all.holds(5).await?;

    for site in [&mut sites.west, &mut sites.east] {
        site.kill()?;
        site.restart().await?;
    }
    for (site, origin) in &origins {
        origin.publish(site, &format!("{site}3")).await?;
    }

    let mut messages = all.holds(8).await?;
    assert!(messages.iter().all(|message| message.header("Nats-Stream-Source").is_some()), "{messages:?}");
    // The sort is stable, so the order within each source is still checked.
    messages.sort_by(|one, other| one.subject.cmp(&other.subject));
    let expected = "O.east=east1 O.east=east2 O.east=east3 O.west=west1 O.west=west2 O.west=west3 far.north=north2 far.north=north3";
    assert_eq!(brief(&messages).join(" "), expected);
    let is_current = |source: &Value| source["lag"] == 0 && source.get("error").is_none();
    all.info_until("three sources are current", |info| {
        (0..3).all(|index| is_current(&info["sources"][index]))
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn buckets_and_object_stores_are_readable_from_their_mirrors_when_the_origin_is_down() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let (east_js, west_js) = (jetstream::new(east.clone()), jetstream::new(west.clone()));
    let config = kv::Config { bucket: "prices".to_owned(), history: 2, ..Default::default() };
    let bucket = east_js.create_key_value(config.clone()).await?;
    let store = object_store::Config { bucket: "files".to_owned(), ..Default::default() };
    let store = east_js.create_object_store(store).await?;
    let object: Vec<u8> = (0..3_000_000).map(|_| rand::random()).collect();
    store.put("large", &mut object.as_slice()).await?;
    bucket.put("tea", "1".into()).await?;

    let mirror = Some(serde_json::from_value(remote("east", "prices", json!({})))?);
    west_js.create_key_value(kv::Config { mirror, ..config }).await?;
    let objects = Stream::mirror(&west, "east", "OBJ_files", json!({ "allow_rollup_hdrs": true })).await?;
    for (key, value) in [("tea", "2"), ("tea", "3"), ("milk", "4"), ("salt", "5")] {
        bucket.put(key, value.into()).await?;
    }
    bucket.delete("milk").await?;
    assert_eq!(
        Stream::named(&west, "KV_prices").equals(&Stream::named(&east, "KV_prices")).await?,
        [2, 3, 4, 5, 6]
    );
    objects.equals(&Stream::named(&east, "OBJ_files")).await?;
    sites.east.kill()?;

    let bucket = west_js.get_key_value("prices").await?;
    assert_eq!(bucket.get("tea").await?, Some("3".into()));
    assert_eq!(bucket.get("milk").await?, None);
    let mut read = Vec::new();
    west_js.get_object_store("files").await?.get("large").await?.read_to_end(&mut read).await?;
    assert!(read == object, "the object differs");
    Ok(())
}

#[tokio::test]
async fn work_queue_and_interest_origins_keep_a_message_until_the_other_site_has_it() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let mut pairs = Vec::new();
    for retention in ["workqueue", "interest"] {
        let origin = Stream::origin(&east, retention, json!({ "retention": retention })).await?;
        let copy = match retention {
            "workqueue" => Stream::mirror(&west, "east", retention, json!({})).await?,
            _ => {
                Stream::create(&west, retention, json!({ "sources": [remote("east", retention, json!({}))] }))
                    .await?
            }
        };
        origin.info_until("the copy has its consumer", |info| info["state"]["consumer_count"] == 1).await?;
        origin.fill("a", 1..=3).await?;
        copy.holds(3).await?;
        origin.holds(0).await?;
        pairs.push((origin, copy));
    }

    sites.proxy().cut();
    for (origin, _) in &pairs {
        origin.fill("a", 4..=5).await?;
    }
    for (origin, _) in &pairs {
        assert_eq!(sequences(&origin.contents().await?), [4, 5]);
    }
    sites.proxy().heal();

    for (origin, copy) in &pairs {
        let expected: Vec<String> = (1..=5).map(|number| format!("{}.a={number}", origin.name)).collect();
        assert_eq!(brief(&copy.holds(5).await?), expected);
        origin.holds(0).await?;
    }
    Ok(())
}

#[tokio::test]
async fn stream_info_names_an_unknown_site_a_missing_stream_and_an_unlisted_account() -> Result<()> {
    let mut plan = Plan::new(1, 1).with_accounts(&["SHOP", "NOT_IN_EAST", "NOT_IN_WEST"]);
    plan.site("east").remote("west").accounts = vec!["SHOP", "NOT_IN_WEST"];
    plan.site("west").remote("east").accounts = vec!["SHOP", "NOT_IN_EAST"];
    let mut sites = Sites::with(plan).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);

    let lost = Stream::mirror(&west, "atlantis", "LOST", json!({})).await?;
    let info =
        lost.info_until("it names the site", |info| says(&info["mirror"]["error"], "atlantis")).await?;
    assert_eq!(info["mirror"]["active"], -1);

    let early = Stream::mirror(&west, "east", "O", json!({})).await?;
    early
        .info_until("the origin is missing", |info| info["mirror"]["error"]["err_code"] == STREAM_NOT_FOUND)
        .await?;
    let origin = Stream::origin(&east, "O", json!({})).await?;
    origin.fill("shop", 1..=2).await?;
    early.equals(&origin).await?;
    early.info_until("the error is gone", |info| info["mirror"].get("error").is_none()).await?;

    let mut refused = Vec::new();
    for account in ["NOT_IN_EAST", "NOT_IN_WEST"] {
        let origin = Stream::origin(&sites.east.client_of(account).await?, "O", json!({})).await?;
        origin.publish(account, "secret").await?;
        let mirror = Stream::mirror(&sites.west.client_of(account).await?, "east", "O", json!({})).await?;
        let info =
            mirror.info_until("it names the account", |info| says(&info["mirror"]["error"], account)).await?;
        assert_eq!(info["state"]["messages"], 0);
        refused.push((origin, mirror));
    }

    sites.east.reload(|site| site.remote("west").accounts.push("NOT_IN_EAST")).await?;
    sites.west.reload(|site| site.remote("east").accounts.push("NOT_IN_WEST")).await?;
    for (origin, mirror) in &refused {
        assert_eq!(mirror.equals(origin).await?, [1]);
    }

    // Removing an account also ends the replication that is already running.
    sites.east.reload(|site| site.remote("west").accounts.retain(|account| *account != "SHOP")).await?;
    early.info_until("it names the account", |info| says(&info["mirror"]["error"], "SHOP")).await?;
    origin.fill("shop", [3]).await?;
    refused[0].0.publish("later", "2").await?;
    refused[0].1.holds(2).await?;
    assert_eq!(sequences(&early.contents().await?), [1, 2]);
    Ok(())
}

#[tokio::test]
async fn stream_info_and_metrics_show_lag_and_a_cut_link() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({})).await?;
    origin.fill("a", 1..=10).await?;
    let metric_until = async |name: &str, holds: fn(f64) -> bool| {
        wait_until(name, PATIENCE, async || {
            let value = sites.west.metric(name, &[("stream", "O")]).await?.context("no sample")?;
            ensure!(holds(value), "it is {value}");
            Ok(Some(()))
        })
        .await
    };

    // A full mirror keeps its lag for as long as the test needs it.
    let mirror = Stream::mirror(&west, "east", "O", json!({ "max_msgs": 4, "discard": "new" })).await?;
    let info = mirror.info_until("it lags by 6", |info| info["mirror"]["lag"] == 6).await?;
    assert!(info["mirror"]["active"].as_i64() >= Some(0), "{info}");
    metric_until("levee_mirror_lag_messages", |lag| lag == 6.0).await?;
    metric_until("levee_mirror_lag_bytes", |lag| lag > 0.0).await?;
    metric_until("levee_mirror_lag_seconds", |lag| lag > 0.0).await?;
    mirror.update(|config| config["max_msgs"] = json!(-1)).await?;
    mirror
        .info_until("it has no lag", |info| info["state"]["last_seq"] == 10 && info["mirror"]["lag"] == 0)
        .await?;
    metric_until("levee_mirror_lag_messages", |lag| lag == 0.0).await?;

    sites.proxy().cut();
    origin.fill("a", 11..=12).await?;
    let is_silent =
        |mirror: &Value| says(&mirror["error"], "east") && mirror["active"].as_i64() > Some(1_000_000_000);
    mirror
        .info_until("it names the site and the time since the last contact", |info| {
            is_silent(&info["mirror"])
        })
        .await?;
    sites.proxy().heal();

    assert_eq!(mirror.equals(&origin).await?.len(), 12);
    mirror.info_until("the error is gone", |info| info["mirror"].get("error").is_none()).await?;
    Ok(())
}

#[tokio::test]
async fn a_loop_of_mirrors_or_sources_across_sites_is_refused() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let is_loop = |origin: &Value| origin["error"]["err_code"] == MIRROR_LOOP;

    Stream::mirror(&east, "west", "MIRRORED", json!({})).await?;
    let mirror = Stream::mirror(&west, "east", "MIRRORED", json!({})).await?;
    mirror.info_until("it reports the loop", |info| is_loop(&info["mirror"])).await?;
    sites.west.logs("(?i)loop.*MIRRORED|MIRRORED.*loop").await?;

    // east A <- west C <- west B <- east A, with one local step.
    let a = Stream::origin(&east, "A", json!({})).await?;
    a.fill("a", [1]).await?;
    Stream::create(&west, "B", json!({ "mirror": remote("east", "A", json!({})) })).await?;
    let c = Stream::create(&west, "C", json!({ "sources": [{ "name": "B" }] })).await?;
    c.holds(1).await?;
    a.update(|config| config["sources"] = json!([remote("west", "C", json!({}))])).await?;
    a.info_until("it reports the loop", |info| is_loop(&info["sources"][0])).await?;
    sites.east.logs(r"(?i)loop.*\bC\b").await?;
    assert_eq!(sequences(&a.contents().await?), [1]);

    a.update(|config| config["sources"] = json!([])).await?;
    a.fill("a", [2]).await?;
    assert_eq!(brief(&c.holds(2).await?), ["A.a=1", "A.a=2"]);
    Ok(())
}
