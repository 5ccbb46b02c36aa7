//! No field of a command's `--json` output or of the JSON log disappears. Each scenario has a record in `json_fields/`.

mod record;

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api_ok, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::kafka;
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::sites::{Plan, Sites};
use levee_tests::tier::{ObjectStore, files_below};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use regex::Regex;
use serde_json::{Value, json};
use tokio::process::Command;

use self::record::{Fields, directory};
use crate::command::{all_commands, create_stream, levee};

const TRACED_BUS: &str = "buses: {traced: {attempts: {}, triggers: {t: {sink: 'subject:nobody'}}}}";
const TO_BACKUPS: &str = "--to backups --key-file key";
const FROM_BACKUPS: &str = "--from backups --key-file key";

#[tokio::test]
async fn every_command_with_json_has_a_record() -> Result<()> {
    let (dir, records) = (Dir::new("json")?, texts_below(&directory(), ".txt")?);
    let mut commands = all_commands(dir.path()).await?;
    commands.retain(|(_, help)| help.contains(" --json\n") || help.contains(" --json  "));
    ensure!(commands.len() > 20, "only {} commands have --json", commands.len());

    for (command, _) in commands {
        ensure!(
            records.contains(&format!("levee {command}: ")),
            "no scenario records `levee {command} --json`"
        );
    }
    Ok(())
}

#[tokio::test]
async fn commands_keep_their_fields_on_a_healthy_server() -> Result<()> {
    let (gateway, kafka, mut fields) = (Port::take()?, Port::take()?, Fields::default());
    let extra = format!("levee {{ {}, {} }}", listener("event_gateway", &gateway), listener("kafka", &kafka));
    let mut server = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    create_account(&server).await?;
    kafka::commit_offset(std::slice::from_ref(&kafka), "P").await?;

    for command in ["export", "support", "upgrade status", "upgrade finalize"] {
        fields.run(&server, command, "").await?;
    }
    fields.poll(&server, "status", "", r#""lag":{"P""#).await?;
    fields.run(&server, "skip", "P --dry-run").await?;
    fields.run(&server, "erase", "S --subject none --dry-run").await?;
    fields.run(&server, "erase", "S --subject none --yes").await?;
    fields.run(&server, "option list", "P").await?;
    fields.run(&server, "option set", "S compression=zstd").await?;
    fields.run(&server, "option unset", "S compression").await?;
    fields.run(&server, "lanes", "S worker").await?;
    fields.run(&server, "redrive", "S --dry-run").await?;
    fields.run(&server, "rewind", "S worker --to 1h").await?;
    fields.poll(&server, "audit", "", "consumer.create").await?;
    fields.run(&server, "scrub", "S").await?;

    let (target, from) = (Cluster::one().await?, format!("--from {} --stream S", server.node(0).url()));
    fields.run(&target, "migrate", &format!("{from} --once --yes")).await?;
    create_stream(&target.client(0).await?, "KV_settings", 1).await?;
    fields.run(&target, "migrate", &format!("{from} --stream KV_settings --once --yes")).await?;

    std::fs::write(server.dir().join("key"), "k".repeat(32))?;
    for _ in 0..2 {
        fields.run(&server, "backup create", TO_BACKUPS).await?;
    }
    fields.run(&server, "backup prune", &format!("{FROM_BACKUPS} --keep-last 1")).await?;
    // A mirror that is ahead of the backup makes the restore ask.
    let client = server.client(0).await?;
    api_ok(&client, "STREAM.CREATE.M", &json!({ "name": "M", "mirror": { "name": "S" } })).await?;
    fill(&client, "s", 1).await?;
    info_has(&server, "M", "/state/last_seq", 3).await?;
    for flags in ["--stream S --overwrite", "--overwrite --yes"] {
        fields.run(&server, "backup restore", &format!("{FROM_BACKUPS} {flags}")).await?;
    }

    std::fs::write(server.dir().join("traced.yaml"), TRACED_BUS)?;
    fields.run(&server, "apply", "-f traced.yaml").await?;
    fill(&client, "bus.traced.a", 1).await?;
    fields.poll(&server, "trace", "traced 1", r#""result":"failed""#).await?;

    server.stop(0).await?;
    fields.run(&server, "check", "-c n1.conf").await?;
    read_store(&mut fields, &server).await?;
    fields.check("healthy")
}

#[tokio::test]
async fn commands_for_a_directory_keep_their_fields() -> Result<()> {
    let (dir, port, mut fields) = (Dir::new("json")?, Port::take()?, Fields::default());
    levee(dir.path(), &["init", "n1=127.0.0.1"]).await?;
    fields.add("levee config check", &levee(dir.path(), &["config", "check", "--json"]).await?.json(0)?);

    let mut dev = Command::new(Program::subject()?.path());
    dev.args(["dev", "--port", &port.number().to_string()]).current_dir(dir.path());
    let _running = dev.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
    let status = wait_until("levee dev runs", PATIENCE, async || {
        levee(dir.path(), &["dev", "status", "--json"]).await?.json(0).map(Some)
    });
    fields.add("levee dev status", &status.await?);
    fields.check("directory")
}

#[tokio::test]
async fn commands_keep_their_fields_when_data_is_lost() -> Result<()> {
    let (tier, mut fields) = (ObjectStore::directory()?, Fields::default());
    let mut server = Cluster::with(Setup { extra: tier.config(), ..Setup::default() }).await?;
    let client = server.client(0).await?;
    create_stream(&client, "LOCAL", 1).await?;
    // Large enough to go straight to the value log, also on a slow disk.
    client.request("LOCAL", "large ".repeat(100_000).into()).await?;
    let config = json!({ "name": "S", "metadata": { "levee.local_retention": "1s" } });
    api_ok(&client, "STREAM.CREATE.S", &config).await?;
    fill(&client, "S", 1).await?;
    info_has(&server, "S", "/tier/local_bytes", 0).await?;
    fields.run(&server, "tier status", "").await?;

    tier.objects()?.keys().try_for_each(|name| tier.delete(name))?;
    fields.poll(&server, "scrub", "--tier", "sequences").await?;
    fields.poll(&server, "status", "", r#""stream":"S""#).await?;
    fields.run(&server, "skip", "S --dry-run").await?;
    std::fs::write(server.dir().join("key"), "k".repeat(32))?;
    fields.run(&server, "backup create", &format!("{TO_BACKUPS} --wait 3s")).await?;
    std::fs::remove_dir_all(server.dir().join("backups/parts"))?;
    for command in ["backup list", "backup verify"] {
        fields.run(&server, command, FROM_BACKUPS).await?;
    }

    server.stop(0).await?;
    for file in levee_tests::files::files_containing(server.node(0).store(), "large large")? {
        let mut bytes = std::fs::read(&file)?;
        let at = memchr::memmem::find(&bytes, b"large large").context("the payload")?;
        bytes[at] ^= 1;
        std::fs::write(file, bytes)?;
    }
    read_store(&mut fields, &server).await?;
    fields.check("damaged")
}

#[tokio::test]
async fn commands_and_the_log_keep_their_fields_in_a_cluster() -> Result<()> {
    let (extra, mut fields) = ("levee { log_format: json }".to_owned(), Fields::default());
    let mut cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::steady() }).await?;
    let client = cluster.client(0).await?;
    for name in ["S", "A", "B", "C", "D", "E"] {
        create_stream(&client, name, 1).await?;
    }
    fields.run(&cluster, "server drain", "n3 --yes").await?;
    fields.run(&cluster, "server drain", "n3 --undo").await?;
    fields.run(&cluster, "server remove", "n2 --dry-run").await?;
    fields.poll(&cluster, "rebalance", "--yes", r#""moved":[{"#).await?;
    // A secure delete purges the log, so that new replicas need a snapshot.
    fill(&client, "S", 2).await?;
    api_ok(&client, "STREAM.MSG.DELETE.S", &json!({ "seq": 2 })).await?;
    let holder = cluster.index_of(&leader(&client, "S").await?)?;
    cluster.node(holder).logs("the log is purged", PATIENCE, "overwriting securely deleted").await?;
    api_ok(&client, "STREAM.UPDATE.S", &json!({ "name": "S", "num_replicas": 3 })).await?;
    replicas_current(&client, "S", 3).await?;
    fields.poll(&cluster, "status", "", r#""healthy":true"#).await?;

    cluster.kill(2)?;
    fields.poll(&cluster, "server remove", "n3 --dry-run", r#""online":false"#).await?;
    cluster.kill(1)?;
    fields.poll(&cluster, "recover", "--dry-run", r#""source":"#).await?;

    let logs: String = cluster.nodes().iter().map(|node| node.log()).collect();
    for line in logs.lines() {
        let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        // Most other lines depend on timing.
        if let Some(message @ ("Server is ready" | "receiving a snapshot")) = line["message"].as_str() {
            fields.add(&format!("log {message:?}"), &line);
        }
    }
    fields.check("cluster")
}

#[tokio::test]
async fn site_commands_keep_their_fields() -> Result<()> {
    const ALL: &str = "--all-accounts --user SYS --password SYS";
    let (from_east, from_west) = (format!("--from east --yes {ALL}"), format!("--from west --yes {ALL}"));
    let (drill_east, drill_west) = (format!("--from east {ALL}"), format!("--from west {ALL}"));
    let (gateways, mut fields) = ([Port::take()?, Port::take()?], Fields::default());
    let mut plan = Plan::new(1, 1).with_accounts(&["A"]);
    plan.site("east").levee = listener("event_gateway", &gateways[0]);
    plan.site("west").levee = listener("event_gateway", &gateways[1]);
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (&sites.east.cluster, &sites.west.cluster);
    create_account(east).await?;

    fields.run(west, "site protect", &format!("{from_east} --keep-clients")).await?;
    fields.poll(west, "site drill", &drill_east, r#""is_ready":true"#).await?;
    fields.run(east, "site status", ALL).await?;
    // A stream that has the subject of a standby is a conflict.
    let client = west.client(0).await?;
    api_ok(&client, "STREAM.CREATE.RIVAL", &json!({ "name": "RIVAL", "subjects": ["s"] })).await?;
    fields.run(west, "site status", ALL).await?;
    for command in ["site protect", "site switchover"] {
        fields.run(west, command, &format!("{from_east} --keep-clients --dry-run")).await?;
    }
    fields.run(west, "site drill", &drill_east).await?;
    api_ok(&client, "STREAM.DELETE.RIVAL", &Value::Null).await?;
    fields.run(west, "site switchover", &format!("{from_east} --keep-clients")).await?;
    fields.poll(east, "site drill", &drill_west, r#""is_ready":true"#).await?;

    // West stores messages that east never gets.
    sites.east.cluster.stop(0).await?;
    for subject in ["s", "p.a"] {
        fill(&client, subject, 1).await?;
    }
    sites.west.kill()?;
    sites.east.restart().await?;
    fields.run(&sites.east.cluster, "site drill", &drill_west).await?;
    fields.run(&sites.east.cluster, "site promote", &format!("{from_west} --keep-clients")).await?;
    sites.west.restart().await?;
    sites.wait_for_link().await?;
    fields.run(&sites.west.cluster, "site rejoin", &from_east).await?;
    fields.run(&sites.west.cluster, "site prune", "--from east --stream S --dry-run").await?;
    fields.run(&sites.east.cluster, "site republish", "--from west --all --dry-run").await?;
    fields.run(&sites.east.cluster, "site clients", &format!("{from_west} --to east")).await?;
    fields.check("sites")
}

/// Most log lines need a fault, so the names of their fields are taken from the source.
#[test]
fn log_statements_keep_their_fields() -> Result<()> {
    let statement = Regex::new(r#"(?:error|warn|info)!(\([^";]*)""#)?;
    let (field, mut fields) = (Regex::new(r"^\(?\s*[%?]?([a-z_]+)\s*(?:=|$)")?, Fields::default());
    for dir in ["broker", "cli", "raft", "storage"] {
        let sources = texts_below(&Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(dir), ".rs")?;
        for arguments in statement.captures_iter(&sources) {
            for name in arguments[1].split(',').filter_map(|argument| field.captures(argument)) {
                fields.add("log", &json!({ &name[1]: null }));
            }
        }
    }
    fields.check("log_statements")
}

fn texts_below(dir: &Path, ending: &str) -> Result<String> {
    let names = files_below(dir).into_keys().filter(|name| name.ends_with(ending));
    names.map(|name| Ok(std::fs::read_to_string(dir.join(name))?)).collect()
}

fn listener(block: &str, port: &Port) -> String {
    format!("{block} {{ listen: \"127.0.0.1:{}\" }}", port.number())
}

/// Applies `account.yaml`, and stores two messages in each of its streams.
async fn create_account(server: &Cluster) -> Result<()> {
    let file = directory().join("account.yaml").display().to_string();
    let applied = levee(server.dir(), &["apply", "-f", &file, "-s", &server.node(0).url()]).await?;
    ensure!(applied.code == 0, "{applied:?}");
    let client = server.client(0).await?;
    fill(&client, "s", 2).await?;
    fill(&client, "p.a", 2).await
}

async fn info_has(server: &Cluster, stream: &str, pointer: &str, number: u64) -> Result<()> {
    let client = server.client(0).await?;
    wait_until(&format!("{pointer} of {stream} is {number}"), PATIENCE, async || {
        let info = api_ok(&client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        ensure!(info.pointer(pointer) == Some(&number.into()), "{info}");
        Ok(Some(()))
    })
    .await
}

async fn read_store(fields: &mut Fields, stopped: &Cluster) -> Result<()> {
    fields.run(stopped, "store inspect", "n1-store").await?;
    fields.run(stopped, "store verify", "n1-store").await?;
    fields.run(stopped, "store export", "n1-store exported").await
}
