//! Meta work, idle CPU and connections of fresh clusters with the same streams and more and more servers.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::{Value, json};

use super::Shape;
use super::testbed::Testbed;
use crate::client::Client;
use crate::servers::Binaries;
use crate::setup;

const IDLE: Duration = Duration::from_secs(10);
/// How often a stream is created and deleted. It has one replica, so that most of the work is meta's.
const CHURN: u32 = 100;

/// What the servers used during some activity.
struct Cost {
    seconds: f64,
    cpu_seconds: f64,
    meta_leader_cpu_seconds: f64,
    meta_entries: u64,
}

/// Prints a table with a column for each size.
pub fn run(binaries: &Binaries, shape: &Shape) -> anyhow::Result<()> {
    let sizes =
        (1..=shape.servers_per_zone).map(|per_zone| measure(&Testbed::start(binaries, shape, per_zone)?));
    let columns = sizes.collect::<anyhow::Result<Vec<_>>>()?;
    println!();
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let cells: Vec<&str> = columns.iter().map(|column| column[row].1.as_str()).collect();
        println!("| {name} | {} |", cells.join(" | "));
        if row == 0 {
            println!("{}|", "|---".repeat(cells.len() + 1));
        }
    }
    Ok(())
}

fn measure(testbed: &Testbed<'_>) -> anyhow::Result<Vec<(&'static str, String)>> {
    let created = testbed.create_streams()?;
    testbed.wait_for("the streams to quiesce", || {
        for node in &testbed.running {
            let active =
                testbed.groups(*node, "$G")?.iter().filter(|group| group["quiesced"] != true).count();
            ensure!(active == 0, "{active} are active on n{node}");
        }
        Ok(())
    })?;
    eprintln!("measuring the idle servers, then meta changes");
    let idle = Cost::of(testbed, || {
        std::thread::sleep(IDLE);
        Ok(())
    })?;
    let connections = testbed.connections()?;
    let mut client = Client::connect(testbed.address())?;
    let churn = Cost::of(testbed, || {
        (0..CHURN).try_for_each(|_| {
            setup::api(&mut client, "STREAM.CREATE.CHURN", &json!({ "name": "CHURN", "num_replicas": 1 }))?;
            setup::api(&mut client, "STREAM.DELETE.CHURN", &Value::Null).map(drop)
        })
    })?;
    testbed.check_logs()?;

    let percent = |seconds: f64| format!("{:.1}", 100.0 * seconds / idle.seconds);
    let per_change = |total: f64| format!("{:.1}", total / f64::from(2 * CHURN));
    let above_idle =
        |busy: f64, resting: f64| per_change(1e3 * (busy - resting * churn.seconds / idle.seconds));
    Ok(vec![
        ("servers", testbed.running.len().to_string()),
        ("TCP connections between them", connections.to_string()),
        ("creating the streams, s", format!("{:.1}", created.as_secs_f64())),
        ("idle: all servers, % of a CPU", percent(idle.cpu_seconds)),
        ("idle: meta leader, % of a CPU", percent(idle.meta_leader_cpu_seconds)),
        ("idle: meta entries", idle.meta_entries.to_string()),
        ("meta change: entries", per_change(churn.meta_entries as f64)),
        ("meta change: response time, ms", per_change(1e3 * churn.seconds)),
        ("meta change: all servers, CPU ms above idle", above_idle(churn.cpu_seconds, idle.cpu_seconds)),
        (
            "meta change: meta leader, CPU ms above idle",
            above_idle(churn.meta_leader_cpu_seconds, idle.meta_leader_cpu_seconds),
        ),
    ])
}

impl Cost {
    fn of(testbed: &Testbed<'_>, activity: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Self> {
        let (servers, (leader, index)) = (&testbed.servers, testbed.meta()?);
        let (began, all, of_leader) =
            (Instant::now(), servers.cpu_seconds()?, servers.cpu_seconds_of(leader)?);
        activity()?;
        Ok(Self {
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: servers.cpu_seconds()? - all,
            meta_leader_cpu_seconds: servers.cpu_seconds_of(leader)? - of_leader,
            meta_entries: testbed.meta()?.1 - index,
        })
    }
}
