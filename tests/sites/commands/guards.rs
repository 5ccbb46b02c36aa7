//! What the commands verify before they discard or move anything.

use std::process::Command;

use anyhow::{Result, ensure};
use levee_tests::client::api;
use levee_tests::sites::Sites;
use serde_json::{Value, json};

use super::{assert_row, failed, results, shows, site};
use crate::stream::{Stream, remote, says, sequences};

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_the_same_lineage_and_counts_but_other_messages_does_not_take_over() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "S", 1).await?;
    // So many that the two removals below are in one range of the inventory, and not at its end.
    origin.fill("a", 1..=100).await?;
    let store = sites.east.cluster.node(0).store().to_owned();
    let older = store.with_extension("older");
    sites.east.cluster.stop(0).await?;
    ensure!(Command::new("cp").arg("-a").arg(&store).arg(&older).status()?.success());
    sites.east.restart().await?;
    origin.info().await?;
    origin.api("STREAM.MSG.DELETE", json!({ "seq": 2, "no_erase": true })).await?;
    standby.equals(&origin).await?;
    sites.west.kill()?;
    sites.east.kill()?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(&older, &store)?;
    sites.east.restart().await?;
    origin.info().await?;
    origin.api("STREAM.MSG.DELETE", json!({ "seq": 3, "no_erase": true })).await?;
    sites.west.restart().await?;
    standby.replication_until("it follows", |state| state["origins"][0]["connected"] == true).await?;

    let drill = failed(&sites.west, "drill --from east").await?;
    let switchover = failed(&sites.west, "switchover --from east --all --yes").await?;

    assert_row(&drill, "S", "would_fail", "among the sequences 1 to 4, the standby has other messages");
    assert_row(&switchover, "S", "failed", "the contents differ");
    shows(&sites.east, "S", "epoch", 1).await?;
    standby.api("STREAM.DELETE", Value::Null).await?;
    results(&sites.west, "protect --from east --stream S").await?;
    results(&sites.west, "switchover --from east --all --yes").await?;
    assert_eq!(standby.equals(&origin).await?[..3], [1, 2, 4]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_are_overwritten_during_a_comparison_are_no_difference() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let origin =
        Stream::origin(&sites.east.client().await?, "S", json!({ "max_msgs_per_subject": 1 })).await?;
    results(&sites.west, "protect --from east --all").await?;
    let overwrite = async {
        for id in 0..u64::MAX {
            origin.publish(&(id * id % 97).to_string(), &id.to_string()).await?;
        }
        anyhow::Ok(())
    };
    let compare = async {
        for _ in 0..3 {
            assert_eq!(results(&sites.west, "drill --from east").await?, ["S ready"]);
        }
        results(&sites.west, "switchover --from east --all --yes").await.map(drop)
    };

    tokio::select! {
        ended = overwrite => ended?,
        compared = compare => compared?,
    }

    for (ends, is_refused) in
        [(vec![2, 1], true), ((1..=33).collect(), true), (vec![0, u64::MAX - 1, u64::MAX], false)]
    {
        let response = api(&origin.client, "LEVEE.SITE.INFO.S", &json!({ "inventory": ends })).await?;
        assert_eq!(says(&response["error"], "at most 32 sequences"), is_refused, "{response}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_into_a_full_site_is_refused() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    let filler = Stream::origin(&sites.west.client().await?, "FILLER", json!({})).await?;
    results(&sites.west, "protect --from east --stream S").await?;
    for _ in 0..3 {
        filler.client.request("FILLER.a", vec![0; 512 << 10].into()).await?;
    }
    sites.west.cluster.stop(0).await?;
    sites.west.cluster.reword(0, &[("max_file: 20GB", "max_file: 1MB")])?;
    sites.west.restart().await?;
    sites.wait_for_link().await?;
    filler.info().await?;

    let report = failed(&sites.west, "switchover --from east --all --yes").await?;

    assert_row(&report, "S", "failed", "its server has reached its storage limit");
    origin.fill("a", [1]).await?;
    filler.api("STREAM.PURGE", Value::Null).await?;
    Stream::named(&filler.client, "S").holds(1).await?;
    assert_eq!(results(&sites.west, "switchover --from east --all --yes").await?, ["S done"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_stream_of_the_same_name_fails_a_command_for_all_streams() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for name in ["GOOD", "MIRRORED", "TWICE"] {
        Stream::origin(&east, name, json!({})).await?;
    }
    results(&sites.west, "protect --from east --stream GOOD").await?;
    Stream::mirror(&west, "east", "MIRRORED", json!({})).await?;
    let namesake = Stream::origin(&west, "TWICE", json!({})).await?;

    for command in ["rejoin", "switchover"] {
        let report = failed(&sites.west, &format!("{command} --from east --all --yes")).await?;

        assert_row(&report, "TWICE", "failed", "different stream of that name");
        assert_row(&report, "MIRRORED", "skipped", "");
    }
    shows(&sites.east, "GOOD", "epoch", 1).await?;
    namesake.api("STREAM.DELETE", Value::Null).await?;
    results(&sites.west, "rejoin --from east --all --yes").await?;
    let switched = results(&sites.west, "switchover --from east --all --yes").await?;
    assert_eq!(switched, ["GOOD done", "MIRRORED skipped", "TWICE done"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_in_the_standbys_site_are_named_and_a_source_continues_at_the_promoted_stream() -> Result<()>
{
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for name in ["S", "UNRELATED"] {
        Stream::origin(&east, name, json!({})).await?.publish("old", name).await?;
    }
    Stream::origin(&west, "UNRELATED", json!({})).await?.publish("new", "of west").await?;
    results(&sites.west, "protect --from east --stream S").await?;
    let standby = Stream::named(&west, "S");
    standby.put_consumer("figures", json!({})).await?;
    let sources = ["S", "UNRELATED"].map(|name| remote("east", name, json!({})));
    // The duplicate window must not hide a repeat.
    let reports =
        Stream::create(&west, "REPORTS", json!({ "sources": sources, "duplicate_window": 100_000_000 }))
            .await?;
    reports.holds(2).await?;

    for command in ["drill", "switchover --dry-run", "promote --dry-run"] {
        let text = site(&sites.west, &format!("{command} --from east --stream S")).await?.success()?;
        assert!(text.contains("REPORTS copies it from east") && text.contains("takes it away"), "{text}");
    }
    sites.east.kill()?;
    let text = site(&sites.west, "promote --from east --all --yes").await?.success()?;
    assert!(text.contains("remove `external` from that source"), "{text}");
    standby.publish("new", "promoted").await?;
    reports.update(|config| config["sources"] = json!([{ "name": "S" }, { "name": "UNRELATED" }])).await?;

    let copied = reports.holds(4).await?;
    assert_eq!(sequences(&copied), [1, 2, 3, 4]);
    let mut payloads: Vec<_> = copied.into_iter().map(|message| message.payload).collect();
    payloads.sort();
    assert_eq!(payloads, ["S", "UNRELATED", "of west", "promoted"]);
    Ok(())
}
