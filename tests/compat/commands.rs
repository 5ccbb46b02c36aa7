//! The `nats` CLI on both servers: the same commands must give the same exit codes and output.
//!
//! `steps/commands.txt` has one command per line. Values that vary between servers and runs are masked:
//! times, durations, ids, ports.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use futures::future::try_join_all;
use levee_tests::client::{api_ok, interest_spread};
use levee_tests::cluster::{Cluster, Node};
use levee_tests::place::Dir;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use regex::Regex;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use crate::pair::{Differences, Pair};

/// The patterns to mask, in this order.
const HIDDEN: &[(&str, &str)] = &[
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z| [+-]\d{4}( \w+)?)?", "(time)"),
    (r"\d\d:\d\d:\d\d", "(clock)"),
    (r"\b(\d+(\.\d+)?(ns|µs|ms|s|m|h))+\b", "(duration)"),
    (r"127\.0\.0\.1:\d+", "(address)"),
    (r"Client ID: \d+", "(client)"),
    (r"\bN[A-Z2-7]{55}\b", "(server)"),
    // The leader and the replicas that have caught up vary between runs.
    (r"\bn[123]\b[*!]?", "(node)"),
    (r"\b[CS]-R\d[FM]?-\w+", "(group)"),
    (r"Replica: \(node\), .*", "Replica: (node)"),
    (r"Leader: \(node\) .*", "Leader: (node)"),
    // Table borders depend on the width of masked values; the configuration diff pads with two kinds of
    // spaces.
    (r"[─━╭╮╰╯├┤┼┬┴]+", "-"),
    (r"[ \u{a0}]+", " "),
];

/// Printed for a command that timed out.
const NO_END: &str = "(no end)";

/// Runs all commands, each on a different node than the previous one.
async fn run(cluster: &Cluster, cli: &Path, dir: &Dir) -> Result<Vec<Value>> {
    let hidden: Vec<(Regex, &str)> = HIDDEN
        .iter()
        .map(|(pattern, instead)| Ok((Regex::new(pattern)?, *instead)))
        .collect::<Result<_>>()?;
    let mut printed = Vec::new();
    let nodes = cluster.nodes();
    let clients = cluster.clients().await?;
    let replicas = format!("--replicas {}", nodes.len());
    for (command, node) in commands().zip(nodes.iter().cycle()) {
        let command = command.replace("--replicas 1", &replicas);
        let (mut said, mut exit) = print(cli, &node.url(), &command, dir).await?;
        for _ in 0..10 {
            if !is_in_vain(&command, &said) {
                break;
            }
            (said, exit) = print(cli, &node.url(), &command, dir).await?;
        }
        settled(cluster, &clients, &command).await.with_context(|| command.clone())?;
        for (pattern, instead) in &hidden {
            said = pattern.replace_all(&said, *instead).into_owned();
        }
        let lines: Vec<&str> = said.lines().map(str::trim_end).collect();
        printed.push(json!({ "exit": exit, "lines": lines }));
    }
    Ok(printed)
}

/// Whether the CLI lost a race, which happens with either server: it cancels its own read if it is slow to
/// read the last chunk, and it checks the leader only once after a step-down.
fn is_in_vain(command: &str, said: &str) -> bool {
    const EARLY: &[&str] =
        &[NO_END, "Failed to retrieve", "No leader elected", "elected \"\"", "did not change", "in time"];
    let is_early = || EARLY.iter().any(|early| said.contains(early));
    (command.starts_with("object get") && said.contains("context canceled"))
        || (command.contains(" cluster step-down ") && is_early())
}

/// Waits until a command's effect is visible on all nodes, because the next command uses another node.
async fn settled(cluster: &Cluster, clients: &[Client], command: &str) -> Result<()> {
    let words: Vec<&str> = command.split_whitespace().collect();
    // The ack of the fetched message is not confirmed.
    if let ["consumer", "next", stream, consumer, options @ ..] = &words[..]
        && !options.contains(&"--no-ack")
    {
        wait_until("the ack has arrived", PATIENCE, async || {
            let info =
                api_ok(&clients[0], &format!("CONSUMER.INFO.{stream}.{consumer}"), &Value::Null).await?;
            Ok((info["ack_floor"]["consumer_seq"] == info["delivered"]["consumer_seq"]).then_some(()))
        })
        .await?;
    }
    // Levee responds only once all nodes know the change.
    if cluster.program().is_levee() {
        return Ok(());
    }
    wait_until("all nodes have the same", PATIENCE, async || {
        let all = try_join_all(cluster.nodes().iter().map(streams)).await?;
        ensure!(all.windows(2).all(|two| two[0] == two[1]), "{all:?}");
        Ok(Some(()))
    })
    .await?;
    interest_spread(clients).await
}

/// A node's view of each stream's state and leader.
async fn streams(node: &Node) -> Result<BTreeMap<String, Value>> {
    let jsz = node.monitoring("/jsz?streams=true").await?;
    let accounts = jsz["account_details"].as_array().into_iter().flatten();
    let streams = accounts.flat_map(|account| account["stream_detail"].as_array().into_iter().flatten());
    let shown = streams.map(|stream| {
        let (state, leader) = (&stream["state"], &stream["cluster"]["leader"]);
        let held = json!([leader, state["messages"], state["first_seq"], state["last_seq"]]);
        (stream["name"].to_string(), held)
    });
    Ok(shown.collect())
}

/// Returns the output and exit code of one command.
async fn print(cli: &Path, url: &str, command: &str, dir: &Dir) -> Result<(String, Option<i32>)> {
    let running = Command::new(cli)
        .args(["--server", url, "--timeout", "10s"])
        .args(command.split_whitespace())
        .current_dir(dir.path())
        .env("HOME", "/nonexistent")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let Ok(output) = timeout(PATIENCE, running).await else { return Ok((NO_END.to_owned(), None)) };
    let output = output.with_context(|| format!("nats {command}"))?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).replace(&*dir.path().to_string_lossy(), "(here)");
    Ok((said, output.status.code()))
}

fn commands() -> impl Iterator<Item = &'static str> {
    include_str!("steps/commands.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[tokio::test]
async fn the_command_line_prints_what_it_prints_with_nats_server() -> Result<()> {
    compare("the_command_line_prints_what_it_prints_with_nats_server", 1).await
}

#[tokio::test]
async fn the_command_line_prints_what_it_prints_with_three_of_nats_server() -> Result<()> {
    compare("the_command_line_prints_what_it_prints_with_three_of_nats_server", 3).await
}

async fn compare(test: &str, nodes: usize) -> Result<()> {
    let Some(cli) = tools::nats_cli() else { return skip::missing(test, "there is no `nats`") };
    let Some(pair) = Pair::of(test, nodes).await? else { return Ok(()) };
    let dirs = [Dir::new("commands")?, Dir::new("commands")?];
    for dir in &dirs {
        std::fs::write(dir.path().join("file"), b"0123456789".repeat(30_000)).context("a file to put")?;
    }

    let (expected, printed) =
        tokio::join!(run(&pair.reference, &cli, &dirs[0]), run(&pair.subject, &cli, &dirs[1]));
    let (expected, printed) = (expected?, printed?);

    let mut differences = Differences::default();
    for ((command, expected), printed) in commands().zip(&expected).zip(&printed) {
        differences.compare(command, expected, printed);
    }
    let succeeded = expected.iter().filter(|printed| printed["exit"] == 0).count();
    println!("{} commands, {succeeded} of them succeed", expected.len());
    ensure!(succeeded > expected.len() / 2, "only {succeeded} commands succeed with nats-server");
    differences.demand_none()
}
