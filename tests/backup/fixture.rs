//! Servers with two accounts, the backup commands, and the contents of a stream in a form that can be compared.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, ConnectOptions, HeaderMap};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api, api_ok, leader, read_all, sequences};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use rand::Rng as _;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

pub(crate) const KEY: &str = "the key of these tests, which is long enough";
/// The exit code when something was left out or is damaged.
pub(crate) const PROBLEMS: i32 = 3;
/// Clients without credentials are in `A`. Each password is `x`.
pub(crate) const ACCOUNTS: &str = r#"
accounts {
  A { jetstream: enabled, users: [
    { user: a, password: x }
    { user: narrow, password: x, permissions: { publish: { deny: ["$JS.API.STREAM.SNAPSHOT.SECRET"] } } }
    { user: partial, password: x, permissions: { publish: { deny: ["$JS.API.LEVEE.SITE.IMPORT.P~1"] } } }
  ] }
  B { jetstream: enabled, users: [{ user: b, password: x }] }
  SYS { users: [{ user: sys, password: x }] }
}
system_account: SYS
no_auth_user: a
"#;

/// The backups in one store, and the commands for them.
pub(crate) struct Backups {
    pub(crate) store: ObjectStore,
    pub(crate) key: &'static str,
    /// The servers, with a user, that `create` and `restore` connect to.
    pub(crate) servers: String,
}

/// What a command has printed.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) json: Value,
    pub(crate) errors: String,
}

/// One server, a client in `A`, and an empty directory for backups by the system account.
pub(crate) async fn single() -> Result<(Cluster, Client, Backups)> {
    single_with("").await
}

/// Like [`single`], with more lines in the configuration.
pub(crate) async fn single_with(lines: &str) -> Result<(Cluster, Client, Backups)> {
    let cluster =
        Cluster::with(Setup { nodes: 1, extra: format!("{ACCOUNTS}{lines}"), ..Setup::default() }).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    Ok((cluster, client, backups))
}

pub(crate) async fn login(cluster: &Cluster, user: &str) -> Result<Client> {
    let options = ConnectOptions::with_user_and_password(user.to_owned(), "x".to_owned());
    Ok(options.connect(cluster.node(0).url()).await?)
}

impl Backups {
    pub(crate) fn new(store: ObjectStore, cluster: &Cluster) -> Self {
        let mut backups = Self { store, key: KEY, servers: String::new() };
        backups.connect(cluster, "sys");
        backups
    }

    pub(crate) fn connect(&mut self, cluster: &Cluster, user: &str) {
        let urls = cluster.nodes().iter().map(|node| format!("nats://{user}:x@{}", node.address()));
        self.servers = urls.collect::<Vec<_>>().join(",");
    }

    /// Starts `levee backup` with these words.
    pub(crate) fn spawn(&self, words: &str) -> Result<Child> {
        let mut command = Command::new(Program::subject()?.path());
        command.arg("backup").args(words.split(' ')).arg("--json").env_clear();
        self.start(command.stdin(Stdio::null()))
    }

    /// Runs a command at a terminal, and types a line there. Returns its exit code and what it has printed.
    pub(crate) async fn at_terminal(&self, words: &str, typed: &str) -> Result<(Option<i32>, String)> {
        let mut command = Command::new("script");
        command.args(["-qec", &format!(r#""$LEVEE" backup {words}"#), "/dev/null"]).env_clear();
        let mut child = self.start(command.env("LEVEE", Program::subject()?.path()).stdin(Stdio::piped()))?;
        let mut keyboard = child.stdin.take().context("no input")?;
        keyboard.write_all(format!("{typed}\n").as_bytes()).await?;
        let output = tokio::time::timeout(PATIENCE, child.wait_with_output()).await??;
        Ok((output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    pub(crate) fn start(&self, command: &mut Command) -> Result<Child> {
        command
            .envs(self.store.backup_variables())
            .env("LEVEE_BACKUP_KEY", self.key)
            .env("NATS_URL", &self.servers);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command.kill_on_drop(true).spawn()?)
    }

    /// Runs a command, and confirms a restore that discards messages. A plan with warnings stays unconfirmed.
    pub(crate) async fn run(&self, words: &str) -> Result<Ran> {
        let ran = Ran::of(self.spawn(words)?).await?;
        if !ran.json["left_out"].to_string().contains("the plan was not confirmed") {
            return Ok(ran);
        }
        Ran::of(self.spawn(&format!("{words} --yes"))?).await
    }

    /// The output of a command that must succeed.
    pub(crate) async fn ok(&self, words: &str) -> Result<Value> {
        let ran = self.run(words).await?;
        ensure!(ran.code == Some(0), "{words}: {ran:?}");
        Ok(ran.json)
    }

    /// Runs a command that must end with `code`, and print `text`. A restore that was not confirmed must end with 1 instead.
    pub(crate) async fn fails(&self, words: &str, code: i32, text: &str) -> Result<Value> {
        let ran = self.run(words).await?;
        let code = if ran.json["left_out"].to_string().contains("pass --yes to accept") { 1 } else { code };
        let has_text = ran.errors.contains(text) || ran.json.to_string().contains(text);
        ensure!(ran.code == Some(code) && has_text, "{words}: expected {code} and {text:?}: {ran:?}");
        Ok(ran.json)
    }

    /// Makes a complete backup, and returns the bytes that it uploaded.
    pub(crate) async fn create(&self) -> Result<u64> {
        self.ok("create").await?["uploaded_bytes"].as_u64().context("no size")
    }

    /// Starts a slow backup, and returns when it has stored a checkpoint. It needs some megabytes to read.
    pub(crate) async fn begin_slowly(&self) -> Result<Child> {
        let child = self.spawn("create --bandwidth 128KB")?;
        self.has_checkpoint().await?;
        Ok(child)
    }

    pub(crate) async fn has_checkpoint(&self) -> Result<()> {
        wait_until("a checkpoint is stored", PATIENCE, async || {
            Ok((!self.below("progress/")?.is_empty()).then_some(()))
        })
        .await
    }

    /// The names and sizes of the objects in a directory.
    pub(crate) fn below(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let mut objects = self.store.objects()?;
        objects.retain(|name, _| name.starts_with(directory) && !name.contains('#'));
        Ok(objects)
    }

    /// Flips a bit of an object. A second call repairs it.
    pub(crate) fn flip(&self, name: &str) -> Result<()> {
        let mut bytes = self.store.read(name)?;
        *bytes.last_mut().context("it is empty")? ^= 1;
        self.store.write(name, &bytes)
    }
}

impl Ran {
    pub(crate) async fn of(child: Child) -> Result<Self> {
        let output = tokio::time::timeout(4 * PATIENCE, child.wait_with_output()).await??;
        let (json, errors) =
            (serde_json::from_slice(&output.stdout), String::from_utf8_lossy(&output.stderr));
        Ok(Self { code: output.status.code(), json: json.unwrap_or_default(), errors: errors.into_owned() })
    }
}

/// Creates a stream on the subjects `<name>.>`, unless `config` has others or origins.
pub(crate) async fn create(client: &Client, name: &str, mut config: Value) -> Result<()> {
    config["name"] = json!(name);
    if config["num_replicas"].is_null() {
        config["num_replicas"] = json!(1);
    }
    if ["subjects", "mirror", "sources"].iter().all(|key| config.get(key).is_none()) {
        config["subjects"] = json!([format!("{name}.>")]);
    }
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
    leader(client, name).await.map(drop)
}

/// `$JS.API.STREAM.<verb>.<name>`, which must succeed.
pub(crate) async fn stream(client: &Client, verb: &str, name: &str, request: Value) -> Result<Value> {
    api_ok(client, &format!("STREAM.{verb}.{name}"), &request).await
}

/// Publishes until there is a PubAck, and returns it. The id makes that safe.
pub(crate) async fn publish(
    client: &Client,
    subject: &str,
    id: &str,
    payload: impl Into<Vec<u8>>,
) -> Result<Value> {
    let (mut headers, payload) = (HeaderMap::new(), payload.into());
    headers.insert("Nats-Msg-Id", id);
    wait_until(&format!("{id} is stored"), PATIENCE, async || {
        let response =
            client.request_with_headers(subject.to_owned(), headers.clone(), payload.clone().into()).await?;
        let ack: Value = serde_json::from_slice(&response.payload)?;
        ensure!(ack["error"].is_null(), "{ack}");
        Ok(Some(ack))
    })
    .await
}

/// Publishes messages of 64 KiB that do not compress.
pub(crate) async fn fill(client: &Client, subject: &str, mebibytes: usize) -> Result<()> {
    for _ in 0..16 * mebibytes {
        let mut payload = vec![0; 64 << 10];
        rand::rng().fill_bytes(&mut payload);
        publish(client, subject, &client.new_inbox(), payload).await?;
    }
    Ok(())
}

/// Publishes subjects and payloads in their order, with many in flight and their positions as ids. Returns the number of duplicates.
pub(crate) async fn publish_all(client: &Client, messages: &[(String, String)]) -> Result<usize> {
    let (js, mut duplicates) = (async_nats::jetstream::new(client.clone()), 0);
    for window in Vec::from_iter(messages.iter().enumerate()).chunks(1000) {
        let mut acks = Vec::new();
        for (id, (subject, payload)) in window {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", id.to_string());
            acks.push(js.publish_with_headers(subject.clone(), headers, payload.clone().into()).await?);
        }
        for ack in acks {
            duplicates += usize::from(ack.await?.duplicate);
        }
    }
    Ok(duplicates)
}

/// 5,000 numbered messages for the stream `S`: 2,500 tiny ones, and then 2,500 of up to 2,000 bytes, among which five have `largest`.
pub(crate) fn mixed_messages(largest: usize) -> Vec<(String, String)> {
    let message = |number: usize| {
        let bytes = match number {
            ..2500 => 5,
            _ if number.is_multiple_of(500) => largest,
            _ => 5 + number * 37 % 1995,
        };
        (format!("S.{}", number % 7), format!("{number:05}{}", ".".repeat(bytes - 5)))
    };
    (0..5000).map(message).collect()
}

/// Creates the durable consumer `c` if it does not exist, takes a message, and acknowledges it unless told not to.
pub(crate) async fn take(client: &Client, name: &str, is_acked: bool) -> Result<Vec<u8>> {
    let config = json!({ "durable_name": "c", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64 });
    api_ok(client, &format!("CONSUMER.CREATE.{name}.c"), &json!({ "stream_name": name, "config": config }))
        .await?;
    let js = async_nats::jetstream::new(client.clone());
    let consumer = js.get_consumer_from_stream("c", name).await?;
    let message =
        levee_tests::client::take_within(&consumer, 1, PATIENCE).await?.pop().context("no message")?;
    if is_acked {
        message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
    }
    Ok(message.payload.to_vec())
}

/// Each message with its sequence, time, subject, headers and payload.
pub(crate) async fn messages(client: &Client, name: &str) -> Result<Vec<Value>> {
    let state = stream(client, "INFO", name, Value::Null).await?["state"].take();
    let seqs = sequences(client, name, &state).await?;
    let endpoint = format!("STREAM.MSG.GET.{name}");
    let gets = futures::stream::iter(seqs).map(async |seq| {
        let mut found = api(client, &endpoint, &json!({ "seq": seq })).await?;
        ensure!(found["error"].is_null() || found["error"]["code"] == 404, "{found}");
        Ok(found.get_mut("message").map(Value::take))
    });
    Ok(gets.buffered(32).try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}

/// The present time by the clock of a stream's leader, for `--until`.
pub(crate) async fn now(client: &Client, name: &str) -> Result<String> {
    Ok(stream(client, "INFO", name, Value::Null).await?["ts"].as_str().context("no time")?.to_owned())
}

/// The payloads of a stream's messages.
pub(crate) async fn bodies(client: &Client, name: &str) -> Result<Vec<String>> {
    Ok(read_all(client, name).await?.into_iter().map(|one| one.body).collect())
}

/// All that a restore must bring back of a stream.
pub(crate) async fn contents(client: &Client, name: &str) -> Result<Value> {
    let info = stream(client, "INFO", name, Value::Null).await?;
    let listed = api_ok(client, &format!("CONSUMER.LIST.{name}"), &Value::Null).await?;
    let consumers = listed["consumers"].as_array().into_iter().flatten().map(|one| {
        let positions =
            ["delivered", "ack_floor"].map(|key| [&one[key]["stream_seq"], &one[key]["consumer_seq"]]);
        json!([one["config"], one["created"], positions, one["num_ack_pending"], one["num_pending"]])
    });
    let state = ["messages", "bytes", "first_seq", "last_seq"].map(|key| &info["state"][key]);
    let messages = messages(client, name).await?;
    Ok(
        json!({ "config": info["config"], "state": state, "consumers": Vec::from_iter(consumers), "messages": messages }),
    )
}

/// Checks that a stream has these [`contents`].
pub(crate) async fn check(client: &Client, name: &str, expected: &Value) -> Result<()> {
    let found = contents(client, name).await?;
    for key in ["config", "state", "consumers"] {
        ensure!(found[key] == expected[key], "{name} has the {key} {}, not {}", found[key], expected[key]);
    }
    ensure!(found == *expected, "{name} has other messages");
    Ok(())
}

/// Waits until a stream has this many messages.
pub(crate) async fn holds(client: &Client, name: &str, count: u64) -> Result<()> {
    wait_until(&format!("{name} has {count} messages"), PATIENCE, async || {
        let info = stream(client, "INFO", name, Value::Null).await?;
        ensure!(info["state"]["messages"] == count, "{info}");
        Ok(Some(()))
    })
    .await
}

/// A request to the event gateway, repeated until it succeeds.
pub(crate) async fn gateway(client: &Client, method: &str, path: &str, body: Value) -> Result<Value> {
    let request = json!({ "method": method, "path": path, "body": body }).to_string();
    wait_until(path, PATIENCE, async || {
        let response = client.request("$LEVEE.API.GATEWAY", request.clone().into()).await?;
        let mut response: Value = serde_json::from_slice(&response.payload)?;
        ensure!(response["status"].as_u64() < Some(300), "{response}");
        Ok(Some(response["body"].take()))
    })
    .await
}
