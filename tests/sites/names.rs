//! A protected name has one writer, also when its stream is restored, deleted or created again.

use std::process::Command;

use anyhow::{Result, ensure};
use levee_tests::sites::{Site, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::stream::{Stream, remote, says, sequences};

/// A stream of east with two messages, and its standby.
pub(crate) async fn protected(sites: &Sites, name: &str) -> Result<(Stream, Stream)> {
    let east = Stream::origin(&sites.east.client().await?, name, json!({})).await?;
    let west = Stream::standby(&sites.west.client().await?, "east", name, 1).await?;
    east.fill("a", 1..=2).await?;
    west.holds(2).await?;
    Ok((east, west))
}

pub(crate) async fn run(site: &Site, words: &str) -> Result<String> {
    site.levee(&words.split(' ').collect::<Vec<_>>()).await?.success()
}

/// Runs `levee backup` in a site. Both use the same directory, which follows the last word.
pub(crate) async fn backup(sites: &Sites, site: &Site, words: &str) -> Result<String> {
    let [key, url] = ["key", "backups"].map(|name| sites.east.cluster.dir().join(name).display().to_string());
    std::fs::write(&key, "the key of this test, which is long enough")?;
    let words =
        ["backup"].into_iter().chain(words.split(' ')).chain([url.as_str(), "--key-file", key.as_str()]);
    site.levee(&words.collect::<Vec<_>>()).await?.success()
}

/// Waits until a command prints the text, and returns its exit status.
async fn prints(site: &Site, command: &[&str], text: &str) -> Result<Option<i32>> {
    wait_until(text, PATIENCE, async || {
        let output = site.levee(command).await?;
        ensure!(output.stdout.contains(text), "{output:?}");
        Ok(Some(output.code))
    })
    .await
}

async fn is_fenced(stream: &Stream) -> Result<()> {
    stream.replication_until("it is fenced", |state| state["role"] == "fenced").await.map(drop)
}

#[tokio::test]
async fn an_old_origin_is_fenced_whatever_has_become_of_its_successor() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (restored, recreated, deleted) =
        tokio::try_join!(protected(&sites, "R"), protected(&sites, "C"), protected(&sites, "D"))?;
    // This backup does not know of the promotion.
    backup(&sites, &sites.east, "create --to").await?;
    sites.east.kill()?;
    for (_, standby) in [&restored, &recreated, &deleted] {
        standby.promote("east").await?;
    }
    backup(&sites, &sites.west, "restore --stream R --overwrite --yes --from").await?;
    for (_, successor) in [&recreated, &deleted] {
        successor.api("STREAM.DELETE", Value::Null).await?;
    }
    Stream::origin(&recreated.1.client, "C", json!({})).await?.fill("a", [11]).await?;
    restored.1.fill("a", [13]).await?;

    sites.west.kill()?;
    sites.east.restart().await?;
    restored.0.fill("a", [3]).await?;
    sites.west.restart().await?;

    tokio::try_join!(is_fenced(&restored.0), is_fenced(&recreated.0), is_fenced(&deleted.0))?;
    run(&sites.east, "site rejoin --from west --stream R --stream C --yes").await?;
    let rejoined = restored.0.equals(&restored.1).await?;
    assert!(
        matches!(rejoined[..], [1, 2, new] if new > 10_u64.pow(12)),
        "a restore leaves a gap: {rejoined:?}"
    );
    assert_eq!(recreated.0.equals(&recreated.1).await?, [1]);
    assert_eq!(sequences(&Stream::named(&restored.0.client, "R_DIVERGED_1").holds(1).await?), [3]);
    Stream::named(&restored.0.client, "C_DIVERGED_1").holds(2).await?;
    run(&sites.east, "site promote --from west --stream D --yes").await?;
    let kept =
        deleted.0.replication_until("it is compared", |state| state["unfenced_site"].is_null()).await?;
    assert_eq!(kept["role"], "origin");
    Ok(())
}

#[tokio::test]
async fn two_writers_without_an_order_are_an_error_in_both_sites_until_one_rejoins() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    west.promote("east").await?;

    east.api("STREAM.DELETE", Value::Null).await?;
    Stream::origin(&east.client, "O", json!({})).await?.fill("a", [11]).await?;

    for site in [&sites.east, &sites.west] {
        for command in [&["site", "status"][..], &["status"]] {
            assert_ne!(prints(site, command, "both sites accept writes").await?, Some(0));
        }
    }
    run(&sites.west, "site rejoin --from east --stream O --yes").await?;
    assert_eq!(west.equals(&east).await?, [1]);
    Stream::named(&west.client, "O_DIVERGED_2").holds(2).await?;
    wait_until("the error ends", PATIENCE, async || run(&sites.east, "site status").await.map(Some))
        .await
        .map(drop)
}

#[tokio::test]
async fn a_stream_in_place_of_a_standby_is_an_error_until_the_operator_frees_the_name() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    Stream::origin(&east, "P", json!({ "metadata": { "levee.partitions": "2" } })).await?;
    run(&sites.west, "site protect --from east --stream P --yes").await?;

    Stream::named(&west, "P").api("STREAM.DELETE", Value::Null).await?;
    // Without partitions, so that no stream of east has exactly its name.
    Stream::origin(&west, "P", json!({})).await?;

    for site in [&sites.east, &sites.west] {
        assert_ne!(prints(site, &["site", "status"], "both sites accept writes").await?, Some(0));
    }
    run(&sites.west, "site protect --from east --stop").await?;
    run(&sites.east, "site protect --from west --stop").await?;
    for site in [&sites.east, &sites.west] {
        wait_until("the error ends", PATIENCE, async || run(site, "site status").await.map(Some)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restore_continues_the_epoch_and_has_the_standby_rebuilt() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    backup(&sites, &sites.east, "create --to").await?;
    let restore_and_rejoin = async || {
        backup(&sites, &sites.east, "restore --overwrite --yes --from").await?;
        west.info_until("it has stopped", |info| says(&info["mirror"]["error"], "restore from a backup"))
            .await?;
        run(&sites.west, "site rejoin --from east --all --yes").await?;
        assert_eq!(west.equals(&east).await?, [1, 2]);
        anyhow::Ok(west.api("LEVEE.SITE.INFO", json!({})).await?["epoch"].as_u64())
    };

    // The standby has just what the backup has.
    assert_eq!(restore_and_rejoin().await?, Some(3));

    run(&sites.west, "site switchover --from east --all --yes").await?;
    run(&sites.east, "site switchover --from west --all --yes").await?;
    east.fill("a", [3]).await?;
    let last = west.holds(3).await?[2].seq;
    east.api("STREAM.DELETE", Value::Null).await?;
    assert!(restore_and_rejoin().await? >= Some(7));
    assert_eq!(sequences(&Stream::named(&west.client, "O_DIVERGED_5").holds(1).await?), [last]);
    Ok(())
}

#[tokio::test]
async fn a_rejoin_keeps_what_an_older_disk_has_stored_below_the_fork() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let pairs = [protected(&sites, "KEPT").await?, protected(&sites, "PURGED").await?];
    let store = sites.east.cluster.node(0).store().to_owned();
    let older = store.with_extension("older");
    sites.east.cluster.stop(0).await?;
    ensure!(Command::new("cp").arg("-a").arg(&store).arg(&older).status()?.success());
    sites.east.restart().await?;
    for (east, west) in &pairs {
        east.fill("a", [3]).await?;
        west.holds(3).await?;
    }
    sites.west.kill()?;
    sites.east.kill()?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(&older, &store)?;
    sites.east.restart().await?;
    for (east, _) in &pairs {
        east.fill("a", [13]).await?;
    }
    // The promotion is later than those messages, so its own time does not reveal them.
    sites.east.kill()?;
    sites.west.restart().await?;
    for (_, west) in &pairs {
        west.holds(3).await?;
        west.promote("east").await?;
    }
    pairs[1].1.api("STREAM.PURGE", json!({})).await?;
    sites.east.restart().await?;
    tokio::try_join!(is_fenced(&pairs[0].0), is_fenced(&pairs[1].0))?;

    run(&sites.east, "site rejoin --from west --all --yes").await?;

    // After the purge, nothing shows that east had not gone back further, from a snapshot of its memory.
    for ((east, west), expected) in pairs.iter().zip([&["13"][..], &["1", "2", "13"]]) {
        east.equals(west).await?;
        let diverged = Stream::named(&east.client, &format!("{}_DIVERGED_1", east.name));
        let messages = diverged.holds(expected.len() as u64).await?;
        assert_eq!(messages.into_iter().map(|one| one.payload).collect::<Vec<_>>(), expected);
    }
    Ok(())
}

#[tokio::test]
async fn an_origin_finds_the_readers_and_standbys_that_ended_during_an_outage() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (origin, standby) = protected(&sites, "O").await?;
    let events = Stream::origin(&origin.client, "E", json!({ "retention": "interest" })).await?;
    let mut readers = Vec::new();
    for name in ["DELETED", "CHANGED", "KEPT"] {
        let sources = json!({ "sources": [remote("east", "E", json!({}))] });
        readers.push(Stream::origin(&standby.client, name, sources).await?);
    }
    events.info_until("all are attached", |info| info["state"]["consumer_count"] == 3).await?;

    sites.east.kill()?;
    for deleted in [&standby, &readers[0]] {
        deleted.api("STREAM.DELETE", Value::Null).await?;
    }
    readers[1].update(|config| config["sources"] = json!([])).await?;
    // That ends their own attempts to deregister.
    sites.west.kill()?;
    sites.east.restart().await?;
    sites.west.restart().await?;

    prints(&sites.east, &["status"], "keeps messages for CHANGED").await?;
    events.info_until("one consumer is gone", |info| info["state"]["consumer_count"] == 2).await?;
    origin.replication_until("it has no standby", |state| state["standbys"] == json!([])).await.map(drop)
}

#[tokio::test]
async fn partitions_of_a_new_stream_get_no_standbys_beside_those_of_a_deleted_one() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let partitions = |count: &str| json!({ "metadata": { "levee.partitions": count } });
    let origin = Stream::origin(&east, "P", partitions("2")).await?;
    run(&sites.west, "site protect --from east --all --yes").await?;

    origin.api("STREAM.DELETE", Value::Null).await?;
    Stream::origin(&east, "P", partitions("3")).await?;

    prints(&sites.west, &["site", "status"], "a stream that site east has deleted").await?;
    let added = Stream::named(&west, "P~2");
    assert!(added.api("STREAM.INFO", json!({})).await.is_err());
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    added.replication_until("it follows", |state| state["has_caught_up"] == true).await.map(drop)
}

#[tokio::test]
async fn a_full_standby_follows_a_purge() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    sites.west.kill()?;
    sites.west.cluster.reword(0, &[("max_file: 20GB", "max_file: 1MB")])?;
    sites.west.restart().await?;
    let (east, west) = protected(&sites, "O").await?;
    wait_until("the standby is full", PATIENCE, async || {
        east.client.request("O.large", vec![0; 100_000].into()).await?;
        Ok(says(&west.info().await?["mirror"]["error"], "insufficient").then_some(()))
    })
    .await?;
    east.fill("a", [3]).await?;

    east.api("STREAM.PURGE", json!({ "keep": 1 })).await?;

    west.holds(1).await?;
    east.fill("a", [4]).await?;
    assert_eq!(west.equals(&east).await?.len(), 2);
    Ok(())
}

#[tokio::test]
async fn a_restore_counts_the_messages_that_a_source_may_have_passed() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    for (name, retention, count) in [("LOG", "limits", 2), ("QUEUE", "workqueue", 3)] {
        let origin =
            Stream::origin(&sites.east.client().await?, name, json!({ "retention": retention })).await?;
        origin.fill("a", 1..=3).await?;
        backup(&sites, &sites.east, "create --to").await?;
        origin.api("STREAM.PURGE", json!({ "seq": count + 1 })).await?;

        let plan =
            backup(&sites, &sites.east, &format!("restore --stream {name} --overwrite --yes --from")).await?;

        ensure!(plan.contains(&format!("it gets {count} of its messages back")), "{plan}");
        assert_eq!(plan.contains("they may stay"), name == "QUEUE", "{plan}");
    }
    Ok(())
}

#[tokio::test]
async fn a_rejoin_says_that_only_one_sites_stream_has_partitions() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let partitioned = json!({ "metadata": { "levee.partitions": "2" } });
    Stream::origin(&sites.east.client().await?, "O", partitioned).await?;
    Stream::origin(&sites.west.client().await?, "O", json!({})).await?;

    for (site, from) in [(&sites.east, "west"), (&sites.west, "east")] {
        let rejoin = ["site", "rejoin", "--from", from, "--all", "--yes"];
        assert_eq!(prints(site, &rejoin, "it has partitions in east and none in west").await?, Some(3));
    }
    Ok(())
}
