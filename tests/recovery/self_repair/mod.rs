//! A cluster repairs damaged store files without an operator.
//!
//! Each kind of file has one cluster, which goes through twelve cases in turn: a flipped bit, a truncation and a
//! deletion, on the leader and on a follower, running and stopped. Each case damages the bytes of a message
//! that was just acknowledged, or the MANIFEST, and requires the server to report the damage.

mod files;
mod rig;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api, api_ok, lead};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use self::files::{FileKind, Harm, newest_log};
use self::rig::{Rig, STREAM};

#[derive(Clone, Copy, Debug)]
enum Role {
    Leader,
    Follower,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Running,
    Stopped,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outcome {
    Repaired,
    /// The server flushed the message from its write-ahead log, which leaves nothing to detect there. It does that within
    /// seconds of a rebuild, to reclaim the old rows.
    Flushed,
}

async fn matrix(kind: FileKind) -> Result<()> {
    let Some(mut rig) = Rig::start(&format!("damage to {kind:?}")).await? else { return Ok(()) };
    let mut victim = 0;
    for state in [State::Stopped, State::Running] {
        for harm in [Harm::Flip, Harm::Truncate, Harm::Delete] {
            for role in [Role::Leader, Role::Follower] {
                let name = format!("{harm:?} of {kind:?} on a {state:?} {role:?}");
                let begun = std::time::Instant::now();
                while case(&mut rig, victim, kind, harm, role, state).await.with_context(|| name.clone())?
                    == Outcome::Flushed
                {
                    println!("{name}: repeated after a flush");
                    ensure!(begun.elapsed() < PATIENCE, "{name}: the server keeps flushing");
                    rig.healthy().await?;
                }
                let rebuilds = rig.cluster.node(victim).log().matches("was rebuilt").count();
                println!("{name}: {:.1?}, {rebuilds} rebuilds on that server so far", begun.elapsed());
                victim = (victim + 1) % 3;
            }
        }
    }
    Ok(())
}

async fn case(
    rig: &mut Rig,
    victim: usize,
    kind: FileKind,
    harm: Harm,
    role: Role,
    state: State,
) -> Result<Outcome> {
    let intact = (victim + 1) % 3;
    let store = rig.cluster.node(victim).store().to_owned();
    let log = newest_log(&store);
    let is_flushed = || kind == FileKind::WriteAheadLog && newest_log(&store) > log;
    let marker = rig.publish_into(kind, &[victim]).await?;
    let leader = match role {
        Role::Leader => victim,
        Role::Follower => intact,
    };
    lead(&rig.client(intact).await?, STREAM, rig.cluster.node(leader).name()).await?;

    let logged = rig.cluster.node(victim).log().len();
    if state == State::Stopped {
        rig.cluster.kill(victim)?;
    }
    let is_too_late = is_flushed();
    if !is_too_late {
        kind.damage(&store, &marker, harm)?;
    }
    if state == State::Stopped {
        rig.cluster.start(victim)?;
    }
    if is_too_late {
        return Ok(Outcome::Flushed);
    }

    let repaired = kind.repaired(state == State::Running);
    if state == State::Running {
        // Readers see a pause at most.
        let (client, begun) = (rig.client(intact).await?, std::time::Instant::now());
        while !rig.has_logged(victim, logged, repaired) && begun.elapsed() < PATIENCE {
            // A salvage flushes too, after it has logged the damage.
            if is_flushed() && !rig.has_logged(victim, logged, "salvaging") {
                return Ok(Outcome::Flushed);
            }
            rig.check_messages(&client).await.context("during the repair")?;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }
    rig.wait_for_log(victim, logged, repaired).await?;
    rig.healthy().await?;
    if state == State::Running {
        // The messages must come from the files, not from what the process had in memory.
        let logged = rig.cluster.node(victim).log().len();
        rig.cluster.kill(victim)?;
        rig.cluster.start(victim)?;
        rig.each_replica_serves().await?;
        ensure!(
            !rig.has_logged(victim, logged, "found corruption|is corrupt|is damaged|lost data|salvaged"),
            "damage was left in the files"
        );
    } else {
        rig.each_replica_serves().await?;
    }
    Ok(Outcome::Repaired)
}

#[tokio::test]
async fn every_damage_to_the_value_log_is_repaired() -> Result<()> {
    matrix(FileKind::ValueLog).await
}

#[tokio::test]
async fn every_damage_to_a_table_file_is_repaired() -> Result<()> {
    matrix(FileKind::Table).await
}

#[tokio::test]
async fn every_damage_to_the_write_ahead_log_is_repaired() -> Result<()> {
    matrix(FileKind::WriteAheadLog).await
}

#[tokio::test]
async fn every_damage_to_the_manifest_is_repaired() -> Result<()> {
    matrix(FileKind::Manifest).await
}

#[tokio::test]
async fn different_damage_on_two_servers_is_repaired_from_the_third() -> Result<()> {
    let Some(mut rig) = Rig::start("damage on two servers").await? else { return Ok(()) };
    // The write-ahead log comes first, because a server flushes it within seconds of a rebuild.
    for other in [FileKind::WriteAheadLog, FileKind::ValueLog, FileKind::Table] {
        let both: &[usize] = if other == FileKind::Table { &[0, 1] } else { &[0] };
        let in_table = rig.publish_into(FileKind::Table, both).await?;
        let in_other =
            if other == FileKind::Table { in_table.clone() } else { rig.publish_into(other, &[1]).await? };
        // With the leader's log intact, the outcome does not depend on which entries were in flight.
        rig.lead_everything(2).await?;
        let logged = [0, 1].map(|node| rig.cluster.node(node).log().len());
        rig.cluster.kill_together(&[0, 1], || ())?;

        FileKind::Table.damage(rig.cluster.node(0).store(), &in_table, Harm::Flip)?;
        other.damage(rig.cluster.node(1).store(), &in_other, Harm::Truncate)?;
        rig.cluster.start(0)?;
        rig.cluster.start(1)?;

        let what = || format!("a table file and {other:?}");
        rig.wait_for_log(0, logged[0], FileKind::Table.repaired(false)).await.with_context(what)?;
        rig.wait_for_log(1, logged[1], other.repaired(false)).await.with_context(what)?;
        rig.each_replica_serves().await.with_context(what)?;
    }
    Ok(())
}

#[tokio::test]
async fn two_servers_that_lost_synced_writes_elect_nobody_and_point_to_recover() -> Result<()> {
    let Some(mut rig) = Rig::start("lost writes on two servers").await? else { return Ok(()) };
    let marker = rig.publish_into(FileKind::WriteAheadLog, &[0, 1]).await?;
    // A server that is idle records its position outside the log, and would know it.
    rig.kill_while_busy(&[0, 1]).await?;

    for node in [0, 1] {
        FileKind::WriteAheadLog.damage(rig.cluster.node(node).store(), &marker, Harm::Truncate)?;
        rig.cluster.start(node)?;
    }

    rig.wait_for_log(0, 0, "meta group: the replicas on .* have lost data.*levee recover").await?;
    rig.wait_for_health(0, "levee recover").await?;
    ensure!(rig.cluster.node(0).metrics().await?.contains("levee_rebuilds_blocked 1"));
    let ack = rig.client(2).await?.request(format!("{STREAM}.late"), "late".into()).await;
    ensure!(
        !ack.is_ok_and(|ack| !String::from_utf8_lossy(&ack.payload).contains("error")),
        "it was acknowledged"
    );
    Ok(())
}

#[tokio::test]
async fn the_only_copy_of_a_stream_stays_offline_until_it_is_deleted() -> Result<()> {
    let Some(mut rig) = Rig::start("an only copy").await? else { return Ok(()) };
    let marker = rig.publish_into(FileKind::WriteAheadLog, &[0, 1, 2]).await?;
    // Created after the damaged write, so the store that remains has no trace of it.
    let config = json!({ "name": "ALONE", "subjects": ["alone"], "num_replicas": 1 });
    let client = rig.client(0).await?;
    let created = api_ok(&client, "STREAM.CREATE.ALONE", &config).await?;
    client.request("alone", "the only copy".into()).await?;
    let holder = rig.cluster.index_of(created["cluster"]["leader"].as_str().context("no leader")?)?;
    let client = rig.client((holder + 1) % 3).await?;
    rig.kill_while_busy(&[holder]).await?;

    FileKind::WriteAheadLog.damage(rig.cluster.node(holder).store(), &marker, Harm::Truncate)?;
    rig.cluster.start(holder)?;

    let advice = "ALONE': its only copy.*levee store export.*set-aside/1.*nats stream rm ALONE";
    rig.wait_for_log(holder, 0, advice).await?;
    rig.wait_for_log(holder, 0, FileKind::WriteAheadLog.repaired(false)).await?;
    // A restart does not make it forget.
    let logged = rig.cluster.node(holder).log().len();
    rig.cluster.stop(holder).await?;
    rig.cluster.start(holder)?;
    rig.wait_for_log(holder, logged, "ALONE': its only copy").await?;
    let info = api(&client, "STREAM.INFO.ALONE", &Value::Null).await?;
    let description = info["error"]["description"].as_str().unwrap_or_default();
    ensure!(description.starts_with("stream is offline: its only copy"), "{info}");
    rig.wait_for_health(holder, "its only copy").await?;

    api_ok(&client, "STREAM.DELETE.ALONE", &Value::Null).await?;
    rig.each_replica_serves().await?;
    wait_until("no rebuild is left", PATIENCE, async || {
        let metrics = rig.cluster.node(holder).metrics().await?;
        Ok(metrics.contains("levee_rebuilds_blocked 0").then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_server_that_is_killed_during_its_rebuild_finishes_it() -> Result<()> {
    let Some(mut rig) = Rig::start("a kill during a rebuild").await? else { return Ok(()) };
    let marker = rig.publish_into(FileKind::WriteAheadLog, &[0]).await?;
    rig.kill_while_busy(&[0]).await?;
    FileKind::WriteAheadLog.damage(rig.cluster.node(0).store(), &marker, Harm::Flip)?;

    for step in ["meta group: .* has lost data", "meta group: .*fetching it", "HURT': .*fetching it"] {
        rig.cluster.start(0)?;
        rig.wait_for_log(0, 0, step).await?;
        rig.cluster.kill(0)?;
    }
    rig.cluster.start(0)?;

    rig.each_replica_serves().await
}
