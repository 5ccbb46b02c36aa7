//! A backup stores what has changed, and a restore of it equals the stream.

use anyhow::{Result, ensure};
use levee_tests::client::{lead, leader};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::tools;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{
    ACCOUNTS, Backups, PROBLEMS, Ran, check, contents, create, fill, publish, single, single_with, stream,
    take,
};

#[tokio::test]
async fn removals_overwrites_purges_and_acks_cost_little_and_are_restored() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_msgs_per_subject": 100, "duplicate_window": 3_600_000_000_000_u64 }))
        .await?;
    create(&client, "KEYS", json!({ "max_msgs_per_subject": 1 })).await?;
    create(&client, "QUEUE", json!({ "retention": "workqueue", "duplicate_window": 3_600_000_000_000_u64 }))
        .await?;
    create(&client, "EMPTY", json!({ "first_seq": 40 })).await?;
    fill(&client, "S.bulk", 2).await?;
    for number in 0..200 {
        publish(&client, &format!("KEYS.{number}"), &format!("old-{number}"), "old").await?;
    }
    for id in ["x", "y", "z"] {
        publish(&client, "QUEUE.job", id, id).await?;
        publish(&client, &format!("S.{id}"), id, id).await?;
    }
    ensure!(backups.create().await? > 2 << 20);
    assert_eq!(backups.create().await?, 0, "nothing has changed");

    stream(&client, "PURGE", "S", json!({ "seq": 3 })).await?;
    stream(&client, "PURGE", "S", json!({ "filter": "S.y" })).await?;
    stream(&client, "MSG.DELETE", "S", json!({ "seq": 20 })).await?;
    for number in (0..200).step_by(2) {
        publish(&client, &format!("KEYS.{number}"), &format!("new-{number}"), "new").await?;
    }
    for (name, is_acked) in [("S", false), ("S", true), ("QUEUE", true)] {
        take(&client, name, is_acked).await?;
    }
    let uploaded = backups.create().await?;

    ensure!(uploaded < 32 << 10, "{uploaded} bytes");
    let mut expected = Vec::new();
    for name in ["S", "KEYS", "QUEUE", "EMPTY"] {
        expected.push((name, contents(&client, name).await?));
        stream(&client, "DELETE", name, Value::Null).await?;
    }
    backups.ok("restore --no-gap").await?;
    for (name, expected) in &expected {
        check(&client, name, expected).await?;
    }
    for (subject, id) in [("S.x", "x"), ("S.y", "y"), ("QUEUE.job", "x")] {
        assert_eq!(publish(&client, subject, id, "again").await?["duplicate"], true, "{subject}");
    }
    Ok(())
}

#[tokio::test]
async fn a_stream_whose_sequences_mean_something_else_is_read_again() -> Result<()> {
    let (mut cluster, client, backups) = single().await?;
    let write = async |client: &async_nats::Client, name: &str, text: &str| {
        publish(client, &format!("{name}.a"), &format!("{text}-1"), text).await?;
        publish(client, &format!("{name}.a"), &format!("{text}-2"), text).await
    };
    for (name, storage) in [("RECREATED", "file"), ("RESTORED", "file"), ("MEMORY", "memory")] {
        create(&client, name, json!({ "storage": storage })).await?;
    }
    let empty = backups.ok("create").await?["id"].take();
    for name in ["RECREATED", "RESTORED", "MEMORY"] {
        write(&client, name, "old").await?;
    }
    backups.create().await?;

    stream(&client, "DELETE", "RECREATED", Value::Null).await?;
    create(&client, "RECREATED", json!({})).await?;
    backups
        .ok(&format!(
            "restore --stream RESTORED --overwrite --no-gap --backup {}",
            empty.as_str().unwrap_or_default()
        ))
        .await?;
    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.ready().await?;
    let (client, mut expected) = (cluster.any_client().await?, Vec::new());
    create(&client, "MEMORY", json!({ "storage": "memory" })).await?;
    for name in ["RECREATED", "RESTORED", "MEMORY"] {
        write(&client, name, "new").await?;
        expected.push((name, contents(&client, name).await?));
    }
    backups.create().await?;

    backups.ok("restore --overwrite --no-gap").await?;
    for (name, expected) in &expected {
        check(&client, name, expected).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_backup_continues_with_a_new_cut_after_a_leader_change() -> Result<()> {
    let cluster = Cluster::with(Setup { nodes: 3, extra: ACCOUNTS.to_owned(), ..Setup::default() }).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    create(&client, "S", json!({ "num_replicas": 3 })).await?;
    fill(&client, "S.bulk", 8).await?;
    let child = backups.spawn("create --bandwidth 1MB")?;
    backups.has_checkpoint().await?;

    // The command waits for its bandwidth with pages left to read.
    let pid = rustix::process::Pid::from_raw(child.id().unwrap_or_default().cast_signed());
    let signal = |signal| pid.map(|pid| rustix::process::kill_process(pid, signal)).transpose();
    signal(rustix::process::Signal::STOP)?;
    let other = cluster.other_than(cluster.index_of(&leader(&client, "S").await?)?)?;
    lead(&client, "S", cluster.node(other).name()).await?;
    signal(rustix::process::Signal::CONT)?;
    let ran = Ran::of(child).await?;

    ensure!(ran.code == Some(0) && ran.json["uploaded_bytes"].as_u64() < Some(9 << 20), "{ran:?}");
    let expected = contents(&client, "S").await?;
    backups.ok("restore --overwrite --no-gap").await?;
    check(&client, "S", &expected).await
}

#[tokio::test]
async fn the_backup_of_a_copied_store_is_no_base_for_the_original() -> Result<()> {
    let (mut cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    let (store, aside) = (cluster.node(0).store().to_owned(), cluster.dir().join("aside"));
    let swap_stores = async |cluster: &mut Cluster| {
        cluster.kill(0)?;
        let moved = cluster.dir().join("moved");
        for (from, to) in [(&store, &moved), (&aside, &store), (&moved, &aside)] {
            std::fs::rename(from, to)?;
        }
        cluster.start(0)?;
        cluster.ready().await?;
        cluster.any_client().await
    };
    cluster.kill(0)?;
    tools::output(Command::new("cp").arg("-R").args([&store, &aside])).await?;
    cluster.start(0)?;
    cluster.ready().await?;
    publish(&cluster.any_client().await?, "S.a", "1", "original").await?;
    publish(&swap_stores(&mut cluster).await?, "S.a", "2", "copy").await?;
    backups.create().await?;
    let client = swap_stores(&mut cluster).await?;
    let refused = backups.fails("restore --overwrite", PROBLEMS, "other messages than the backup").await?;
    assert_eq!(refused["plan"][0]["discarded"], 1);
    let expected = contents(&client, "S").await?;

    backups.create().await?;

    backups.ok("restore --overwrite --no-gap").await?;
    check(&client, "S", &expected).await
}

#[tokio::test]
async fn a_backup_builds_on_more_segments_than_its_request_can_list() -> Result<()> {
    let (_cluster, client, mut backups) = single_with("max_payload: 200").await?;
    create(&client, "S", json!({})).await?;
    for number in 1..=25 {
        publish(&client, "S.a", &number.to_string(), number.to_string()).await?;
        backups.create().await?;
    }
    for seq in [2, 24] {
        stream(&client, "MSG.DELETE", "S", json!({ "seq": seq, "no_erase": true })).await?;
    }

    let created = backups.run("create").await?;

    ensure!(created.code == Some(0) && !created.errors.contains("read in full"), "{created:?}");
    let (cluster, restored, _) = single().await?;
    backups.connect(&cluster, "sys");
    backups.ok("restore --no-gap").await?;
    check(&restored, "S", &contents(&client, "S").await?).await
}
