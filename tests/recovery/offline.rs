//! `levee store` on the stores of stopped servers, intact and damaged, and the restore of its exports by the `nats` CLI.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::archive::seen;
use levee_tests::client::{api_ok, lead, replicas_current, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::wait::PATIENCE;
use levee_tests::{disk, skip_without, tools};
use serde_json::{Value, json};

use crate::old_store;

const DAMAGED: i32 = 3;

/// The result of a `levee store` command.
struct Run {
    status: i32,
    /// Standard output, then standard error.
    printed: String,
}

impl Run {
    /// Runs the command, and checks that it changed nothing below `store`.
    fn of(command: &str, store: &Path, arguments: &[&str]) -> Result<Self> {
        let before = contents(store)?;
        let run = Self::unchecked(command, store, arguments)?;
        let after = contents(store)?;
        let changed: Vec<_> =
            before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path)).collect();
        ensure!(changed.is_empty(), "{command} changed {changed:?}");
        Ok(run)
    }

    fn unchecked(command: &str, store: &Path, arguments: &[&str]) -> Result<Self> {
        let program = Program::subject()?;
        let output =
            Command::new(program.path()).args(["store", command]).arg(store).args(arguments).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        if !arguments.contains(&"--json") {
            println!("$ levee store {command} {} {}\n{printed}", store.display(), arguments.join(" "));
        }
        Ok(Self { status: output.status.code().context(printed.clone())?, printed })
    }

    fn says(&self, status: i32, text: &str) -> Result<()> {
        ensure!(
            self.status == status && self.printed.contains(text),
            "status {}: {}",
            self.status,
            self.printed
        );
        Ok(())
    }

    fn report(&self, status: i32) -> Result<Value> {
        self.says(status, "")?;
        serde_json::from_str(&self.printed).context(self.printed.clone())
    }
}

/// The modification time of everything below `path`, and the bytes of each file.
fn contents(path: &Path) -> Result<BTreeMap<PathBuf, (SystemTime, Vec<u8>)>> {
    let (mut found, mut bytes) = (BTreeMap::new(), Vec::new());
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            found.extend(contents(&entry?.path())?);
        }
    } else {
        bytes = std::fs::read(path)?;
    }
    found.insert(path.to_owned(), (path.metadata()?.modified()?, bytes));
    Ok(found)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path")
}

fn stream<'a>(report: &'a Value, name: &str) -> Result<&'a Value> {
    let mut streams = report["streams"].as_array().into_iter().flatten();
    streams.find(|stream| stream["name"] == name).with_context(|| format!("no {name} in {report:#}"))
}

async fn nats(url: &str, arguments: &[&str]) -> Result<String> {
    let cli = tools::nats_cli().context("there is no nats command line")?;
    tools::output(tokio::process::Command::new(cli).args(["--no-context", "--server", url]).args(arguments))
        .await
}

/// A new Levee server and a new nats-server.
async fn targets() -> Result<[Cluster; 2]> {
    let reference = tools::nats_server().context("there is no nats-server")?;
    Ok([Cluster::one().await?, Cluster::with(Setup { program: Some(reference), ..Setup::default() }).await?])
}

/// Restores a stream as a single replica, and returns what a client sees of it.
async fn restored(target: &Cluster, export: &Path, name: &str) -> Result<Value> {
    let dir = export.join("$G").join(name);
    nats(&target.node(0).url(), &["stream", "restore", text(&dir)?, "--replicas", "1", "--no-progress"])
        .await?;
    seen(&target.client(0).await?, name).await
}

/// Creates a stream, and publishes messages of `bytes` with a header. Each payload begins with `<name>-<sequence>;`.
async fn fill(client: &Client, config: Value, count: u64, bytes: usize) -> Result<()> {
    let name = config["name"].as_str().context("a name")?;
    let mut config = config.clone();
    config["subjects"] = json!([format!("{name}.*")]);
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
    for seq in 1..=count {
        let mut headers = HeaderMap::new();
        headers.insert("Number", seq.to_string());
        let payload = format!("{name}-{seq};") + &"x".repeat(bytes);
        client.request_with_headers(format!("{name}.{}", seq % 7), headers, payload.into()).await?;
    }
    Ok(())
}

/// Creates a durable consumer that has received six messages and acked the first, second and fifth.
async fn consume(client: &Client, stream: &str) -> Result<()> {
    let config =
        json!({ "durable_name": "billing", "ack_policy": "explicit", "ack_wait": 900_000_000_000_u64 });
    let request = json!({ "stream_name": stream, "config": config });
    api_ok(client, &format!("CONSUMER.CREATE.{stream}.billing"), &request).await?;
    let consumer =
        async_nats::jetstream::new(client.clone()).get_consumer_from_stream("billing", stream).await?;
    let messages = take_within(&consumer, 6, PATIENCE).await?;
    for position in [0, 1, 4] {
        messages[position].double_ack().await.map_err(anyhow::Error::from_boxed)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_survivor_of_three_exports_what_levee_and_nats_server_restore() -> Result<()> {
    skip_without!(nats_cli, nats_server);
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    fill(&client, json!({ "name": "ORDERS", "num_replicas": 3 }), 40, 80_000).await?;
    fill(&client, json!({ "name": "KEYS", "num_replicas": 3, "max_msgs_per_subject": 1 }), 30, 10).await?;
    fill(&client, json!({ "name": "JOBS", "num_replicas": 3, "retention": "workqueue" }), 10, 10).await?;
    api_ok(&client, "STREAM.MSG.DELETE.ORDERS", &json!({ "seq": 20, "no_erase": true })).await?;
    consume(&client, "ORDERS").await?;
    consume(&client, "JOBS").await?;
    let mut expected = BTreeMap::new();
    for name in ["ORDERS", "KEYS", "JOBS"] {
        lead(&client, name, "n1").await?;
        replicas_current(&client, name, 3).await?;
        expected.insert(name, seen(&client, name).await?);
    }
    // The survivor logs a message that no quorum has.
    fill(&client, json!({ "name": "LATE", "num_replicas": 3 }), 2, 10).await?;
    lead(&client, "LATE", "n1").await?;
    cluster.pause(1)?;
    cluster.pause(2)?;
    client.publish("LATE.1", "never acknowledged".into()).await?;
    let store = cluster.node(0).store().to_owned();
    levee_tests::wait::wait_until("the message is in the write-ahead log", PATIENCE, async || {
        Ok(find(&store, "log", b"never acknowledged").ok())
    })
    .await?;
    Run::unchecked("inspect", &store, &[])?.says(1, "a server is running on it")?;
    cluster.kill_all(|| ())?;
    let (export, committed) = (cluster.dir().join("export"), cluster.dir().join("committed"));

    Run::of("inspect", &store, &[])?.says(0, "billing")?;
    Run::of("verify", &store, &[])?.says(0, "Verified 4 streams with 56 messages. No damage found.")?;
    Run::of("export", &store, &[text(&export)?])?.says(0, "$G/LATE: the export includes")?;
    let only = [text(&committed)?, "--stream", "LATE", "--committed-only", "--json"];
    let without = Run::of("export", &store, &only)?.report(0)?;

    let report: Value = serde_json::from_slice(&std::fs::read(export.join("report.json"))?)?;
    assert_eq!(report["server"]["name"], "n1");
    assert_eq!(report["server"]["cluster"], json!(["n1", "n2", "n3"]));
    assert_eq!(stream(&report, "ORDERS")?["consumers"][0]["ack_floor"], 2);
    assert_eq!(stream(&report, "LATE")?["unconfirmed"], json!({ "first": 3, "last": 3, "messages": 1 }));
    assert_eq!(without["streams"].as_array().map(Vec::len), Some(1));
    assert_eq!(stream(&without, "LATE")?["exported"]["messages"], 2);
    for target in targets().await? {
        for (name, expected) in &expected {
            assert_eq!(&restored(&target, &export, name).await?, expected, "{name}");
        }
        assert_eq!(restored(&target, &export, "LATE").await?["state"]["messages"], 3);
    }
    Ok(())
}

/// The first file with this extension that holds `needle`, and the offset there.
fn find(store: &Path, extension: &str, needle: &[u8]) -> Result<(PathBuf, u64)> {
    for (path, _) in disk::files(store)? {
        if path.extension().is_some_and(|found| found == extension)
            && let Some(found) =
                regex::bytes::Regex::new(std::str::from_utf8(needle)?)?.find(&std::fs::read(&path)?)
        {
            return Ok((path, found.start() as u64));
        }
    }
    anyhow::bail!("no .{extension} file holds {}", String::from_utf8_lossy(needle))
}

/// The sequences that a report calls unreadable, and the files that it blames.
fn unreadable(stream: &Value) -> (BTreeSet<u64>, BTreeSet<String>) {
    let (mut sequences, mut files) = (BTreeSet::new(), BTreeSet::new());
    for problem in stream["problems"].as_array().into_iter().flatten() {
        let bound = |name: &str| problem["sequences"][name].as_u64();
        sequences
            .extend(bound("first").zip(bound("last")).into_iter().flat_map(|(first, last)| first..=last));
        files.extend(problem["file"].as_str().map(str::to_owned));
    }
    (sequences, files)
}

/// A stopped server's store, and what its streams held.
struct Stopped {
    cluster: Cluster,
    expected: BTreeMap<&'static str, Value>,
}

impl Stopped {
    async fn new() -> Result<Self> {
        let mut cluster = Cluster::one().await?;
        let client = cluster.client(0).await?;
        fill(&client, json!({ "name": "LARGE" }), 12, 512 << 10).await?;
        fill(&client, json!({ "name": "SMALL" }), 12, 100).await?;
        consume(&client, "LARGE").await?;
        let expected =
            [("LARGE", seen(&client, "LARGE").await?), ("SMALL", seen(&client, "SMALL").await?)].into();
        // A start flushes the write-ahead log to table files.
        cluster.stop(0).await?;
        cluster.start(0)?;
        cluster.answers(0).await?;
        cluster.stop(0).await?;
        Ok(Self { cluster, expected })
    }

    fn copy(&self, name: &str) -> Result<PathBuf> {
        let copy = self.cluster.dir().join(name);
        let store = self.cluster.node(0).store().join("jetstream");
        ensure!(Command::new("cp").arg("-r").arg(store).arg(&copy).status()?.success());
        Ok(copy)
    }

    /// Verifies and exports a damaged copy. Checks that both commands name the same unreadable messages, and that each target
    /// restores exactly the others. Returns the report of `verify`.
    async fn recover(&self, copy: &Path, targets: &[Cluster]) -> Result<Value> {
        let export = copy.with_extension("export");
        Run::of("verify", copy, &[])?.says(DAMAGED, "The store is damaged")?;
        let verified = Run::of("verify", copy, &["--json"])?.report(DAMAGED)?;
        let exported = Run::of("export", copy, &[text(&export)?, "--json"])?.report(DAMAGED)?;
        for (name, expected) in &self.expected {
            let (lost, _) = unreadable(stream(&exported, name)?);
            assert_eq!(lost, unreadable(stream(&verified, name)?).0, "{name}");
            let mut messages = expected["messages"].as_array().cloned().context("messages")?;
            messages.retain(|message| message["seq"].as_u64().is_some_and(|seq| !lost.contains(&seq)));
            for target in targets {
                let restored = restored(target, &export, name).await?;
                ensure!(
                    restored["messages"] == json!(messages),
                    "{name}: {}\n{exported:#}",
                    restored["state"]
                );
                assert_eq!(restored["state"]["last_seq"], 12);
                assert_eq!(restored["consumers"][0]["name"], expected["consumers"][0]["name"]);
                api_ok(&target.client(0).await?, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
            }
        }
        Ok(verified)
    }
}

#[tokio::test]
async fn a_damaged_value_log_or_manifest_is_named_and_everything_else_is_exported() -> Result<()> {
    skip_without!(nats_cli, nats_server);
    let (stopped, targets) = (Stopped::new().await?, targets().await?);
    let relative = |copy: &Path, file: &Path| anyhow::Ok(text(file.strip_prefix(copy)?)?.to_owned());

    // Message 3 is also delivered and unacked.
    let copy = stopped.copy("value-log")?;
    let (segment, offset) = find(&copy, "values", b"LARGE-3;")?;
    disk::flip(&segment, offset + 100, 0)?;
    let report = stopped.recover(&copy, &targets).await?;
    assert_eq!(unreadable(stream(&report, "LARGE")?), ([3].into(), [relative(&copy, &segment)?].into()));
    assert_eq!(stream(&report, "SMALL")?["problems"], json!([]));

    let copy = stopped.copy("segment")?;
    let (segment, _) = find(&copy, "values", b"LARGE-3;")?;
    std::fs::remove_file(&segment)?;
    let report = stopped.recover(&copy, &targets).await?;
    assert_eq!(
        unreadable(stream(&report, "LARGE")?),
        ((1..=12).collect(), [relative(&copy, &segment)?].into())
    );

    // A store that was set aside has no lock file.
    let copy = stopped.copy("manifest")?;
    std::fs::remove_file(copy.join("LEVEE"))?;
    for (path, _) in disk::files(&copy)? {
        if text(&path)?.contains("MANIFEST-") {
            std::fs::remove_file(path)?;
        }
    }
    let report = stopped.recover(&copy, &targets).await?;
    ensure!(report["problems"].to_string().contains("MANIFEST"), "{report:#}");
    for name in ["LARGE", "SMALL"] {
        assert_eq!(stream(&report, name)?["problems"], json!([]), "{name}");
    }
    Ok(())
}

/// The files differ in what they hold: logs, votes, pointers, the index of messages, checkpoints and the server's id.
#[tokio::test]
async fn a_flipped_bit_in_any_table_file_is_named_and_no_message_is_dropped_silently() -> Result<()> {
    skip_without!(nats_cli);
    let (stopped, target) = (Stopped::new().await?, Cluster::one().await?);
    let client = target.client(0).await?;
    let mut tables = disk::files(&stopped.cluster.node(0).store().join("jetstream/db"))?;
    tables.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "sst"));
    ensure!(tables.len() >= 5, "{tables:?}");
    let mut incomplete = BTreeSet::new();

    for (table, _) in tables {
        let name = text(Path::new(table.file_name().context("a name")?))?;
        let copy = stopped.copy(name)?;
        let export = copy.with_extension("export");
        disk::flip(&copy.join("db").join(name), 10, 0)?;

        let report = Run::of("export", &copy, &[text(&export)?, "--json"])?.report(DAMAGED)?;

        ensure!(report["problems"][0]["file"] == format!("db/{name}"), "{report:#}");
        for (name, expected) in &stopped.expected {
            let stream = stream(&report, name)?;
            let mut messages = Vec::new();
            if let Some(dir) = stream["exported"]["directory"].as_str() {
                nats(&target.node(0).url(), &["stream", "restore", dir, "--no-progress"]).await?;
                messages = seen(&client, name).await?["messages"].as_array().cloned().context("messages")?;
                api_ok(&client, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
            }
            let expected = expected["messages"].as_array().context("messages")?;
            ensure!(messages.iter().all(|message| expected.contains(message)), "{stream:#}");
            ensure!(messages == *expected || stream["problems"] != json!([]), "{stream:#}");
            incomplete.extend((messages != *expected).then(|| table.clone()));
        }
        std::fs::remove_dir_all(copy)?;
    }
    // Only the pointers into the value log have no substitute, because the logs are still whole.
    ensure!(incomplete.len() <= 1, "messages were lost with each of {incomplete:?}");
    Ok(())
}

#[tokio::test]
async fn a_store_of_the_first_release_is_exported_account_by_account() -> Result<()> {
    skip_without!(nats_cli);
    let dir = Dir::new("offline")?;
    let (store, export) = (dir.path().join("store"), dir.path().join("export"));
    old_store::unpack(&store)?;

    let inspected = Run::of("inspect", &store, &["--json"])?.report(0)?;
    Run::of("verify", &store, &[])?.says(0, "No damage found")?;
    Run::of("export", &store, &[text(&export)?])?.says(0, "SHOP/CACHE: it is exported as a file stream")?;

    assert_eq!(inspected["server"]["store_format"], 2);
    let setup = || Setup { started: 0, extra: old_store::ACCOUNTS.to_owned(), ..Setup::default() };
    let (mut original, mut target) = (Cluster::with(setup()).await?, Cluster::with(setup()).await?);
    old_store::unpack(original.node(0).store())?;
    for cluster in [&mut original, &mut target] {
        cluster.start(0)?;
        cluster.answers(0).await?;
    }
    for account in ["SHOP", "BANK"] {
        let user = account.to_lowercase();
        let url = format!("nats://{user}:{user}@{}", target.node(0).address());
        nats(&url, &["account", "restore", text(&export.join(account))?]).await?;
    }
    let (original, target) = (original.client(0).await?, target.client(0).await?);
    for name in ["ORDERS", "COPY", "COUNTERS", "KV_settings", "OBJ_files"] {
        assert_eq!(seen(&target, name).await?, seen(&original, name).await?, "{name}");
    }
    Ok(())
}

#[test]
fn a_wrong_store_or_output_is_refused_with_its_cause() -> Result<()> {
    let dir = Dir::new("offline")?;
    let (store, other) = (dir.path().join("store"), dir.path().join("other"));
    old_store::unpack(&store)?;
    std::fs::create_dir_all(other.join("jetstream/$G/streams/ORDERS"))?;
    let new = dir.path().join("new");

    Run::unchecked("verify", &new, &[])?.says(1, "No such file or directory")?;
    Run::of("verify", dir.path(), &[])?.says(1, "it is not a Levee store")?;
    Run::of("inspect", &other, &[])?.says(1, "a store of nats-server")?;
    Run::of("export", &store, &[text(&other)?])?.says(1, "already exists")?;
    Run::of("export", &store, &[text(&store.join("jetstream/out"))?])?.says(1, "inside the store")?;
    Run::of("export", &store, &[text(&new)?, "--stream", "NONE"])?.says(1, "has no stream \"NONE\"")?;
    std::fs::write(store.join("jetstream/format"), "levee store format 99\n")?;
    Run::of("export", &store, &[text(&new)?])?.says(1, "use a newer release")?;

    ensure!(!new.exists());
    Ok(())
}
