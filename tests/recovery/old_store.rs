//! A store that the first release (commit a8c9b3d) wrote before it was killed. Every later build must open
//! it, give the same responses as the first release, and keep working on it. `old_store/make.py` wrote the
//! store and recorded the responses.

/// Makes a test of `$check(test, aged)` for the store of each release after the first.
macro_rules! for_later_stores {
    ($check:ident) => {
        for_later_stores!($check: second, third, fourth, fifth, sixth, seventh, eighth);
    };
    ($check:ident: $($store:ident),+) => {
        mod $check {
            $(#[tokio::test]
            async fn $store() -> anyhow::Result<()> {
                let (test, store) = (concat!(module_path!(), "::", stringify!($store)), stringify!($store));
                let aged = crate::old_store::sixth::unpack_with_depot(test, store, time::Duration::ZERO).await?;
                let Some(aged) = aged else { return Ok(()) };
                super::$check(test, aged).await
            })+
        }
    };
}

mod clusters;
mod eighth;
mod export;
mod fifth;
mod fourth;
mod full_disk;
mod second;
mod seventh;
mod sixth;
mod third;

use std::collections::btree_map::{BTreeMap, Entry};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::raw::Raw;
use levee_tests::upgrade::LATEST_LEVEL;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, skip, upgrade};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

const ARCHIVE: &[u8] = include_bytes!("old_store/store.tar.gz");
const ANSWERS: &str = include_str!("old_store/answers.json");
pub(crate) const ACCOUNTS: &str = include_str!("old_store/accounts.conf");
/// Longer strings are recorded as a length and a checksum.
const TEXT_MAX: usize = 1024;
const MESSAGE_GET: &str = "$JS.API.STREAM.MSG.GET.";

#[tokio::test]
async fn a_store_of_the_first_release_opens_whole_and_keeps_working() -> Result<()> {
    let Some(mut cluster) = start_on_old_store("a_store_of_the_first_release_opens_whole").await? else {
        return Ok(());
    };

    replay(&cluster, &first_reads()?).await?;
    read_object(&cluster).await?;

    // Repeat, from the checkpoints that this build wrote over the old ones.
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.answers(0).await?;
    replay(&cluster, &serde_json::from_str::<Vec<Value>>(ANSWERS)?).await?;

    has_level(cluster.node(0), release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_first_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let Some(mut cluster) = start_on_old_store("a_store_of_the_first_release_is_whole_after").await? else {
        return Ok(());
    };

    upgrade::finalize(&operator_url(cluster.node(0))).await?;

    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.answers(0).await?;
    has_level(cluster.node(0), LATEST_LEVEL).await?;
    replay(&cluster, &serde_json::from_str::<Vec<Value>>(ANSWERS)?).await
}

/// A server that runs on a copy of the store. `None` if the server under test is not Levee.
async fn start_on_old_store(test: &str) -> Result<Option<Cluster>> {
    let Some(mut cluster) = unpack_first(test).await? else { return Ok(None) };
    cluster.start(0)?;
    cluster.answers(0).await?;
    Ok(Some(cluster))
}

/// Like [`start_on_old_store`], without starting the server.
async fn unpack_first(test: &str) -> Result<Option<Cluster>> {
    let extra = accounts_with_operator();
    let cluster = Cluster::with(Setup { started: 0, extra, ..Setup::default() }).await?;
    if !cluster.program().is_levee() {
        skip::not_claimed(test, "a store of Levee");
        return Ok(None);
    }
    unpack(cluster.node(0).store())?;
    Ok(Some(cluster))
}

/// [`ACCOUNTS`], and a system account with the user `operator`.
fn accounts_with_operator() -> String {
    let operator = "accounts {\n  OPS { users: [{ user: operator, password: operator }] }";
    ACCOUNTS.replace("accounts {", operator) + "system_account: OPS\n"
}

fn operator_url(node: &Node) -> String {
    format!("nats://operator:operator@{}", node.address())
}

/// Waits until a server has this feature level, and its store the format of that level.
async fn has_level(node: &Node, level: u64) -> Result<()> {
    wait_until(&format!("{} is at feature level {level}", node.name()), PATIENCE, async || {
        let status = upgrade::status(&operator_url(node)).await?;
        let format = std::fs::read_to_string(node.store().join("jetstream/format"))?;
        let expected = format!("levee store format {}\n", level + 1);
        ensure!(status["level"] == level && format == expected, "{format}{status}");
        Ok(Some(()))
    })
    .await
}

/// The recorded requests before the first write.
fn first_reads() -> Result<Vec<Value>> {
    let steps: Vec<Value> = serde_json::from_str(ANSWERS)?;
    Ok(steps.into_iter().take_while(|step| step["repeat"] == true).collect())
}

/// The recorded requests that got a stored message.
fn message_reads(steps: &[Value]) -> Vec<Value> {
    steps.iter().filter(|step| step["answer"]["body"]["message"].is_object()).cloned().collect()
}

pub(crate) fn unpack(store: &Path) -> Result<()> {
    extract(ARCHIVE, store)
}

fn extract(archive: &[u8], store: &Path) -> Result<()> {
    std::fs::create_dir_all(store)?;
    std::fs::write(store.join("store.tar"), archive)?;
    let status = Command::new("tar").args(["-xmf", "store.tar"]).current_dir(store).status()?;
    ensure!(status.success(), "tar: {status}");
    Ok(())
}

/// Sends the recorded requests. Reads are repeated until they match, because timers and mirrors run in the
/// background.
async fn replay(cluster: &Cluster, steps: &[Value]) -> Result<()> {
    replay_on(cluster.node(0), steps).await
}

/// Like [`replay`], through any server.
async fn replay_on(node: &Node, steps: &[Value]) -> Result<()> {
    let mut clients = BTreeMap::new();
    for step in steps {
        let user = step["user"].as_str().context("no user")?;
        let client = match clients.entry(user) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(connect_to(node, user).await?),
        };
        let what = format!("{} {} {}", step["user"], step["subject"], step["payload"]);
        if step["repeat"] == true {
            wait_until(&what, PATIENCE, async || check(client, step).await.map(Some)).await?;
        } else {
            check(client, step).await.context(what)?;
        }
    }
    Ok(())
}

async fn connect(cluster: &Cluster, user: &str) -> Result<Raw> {
    connect_to(cluster.node(0), user).await
}

/// With the name of a command, so that it is admitted even if the account's clients have moved to another site.
async fn connect_to(node: &Node, user: &str) -> Result<Raw> {
    let mut raw = Raw::connect(node.address()).await?;
    raw.hello(&json!({ "user": user, "pass": user, "name": "levee test" })).await?;
    Ok(raw)
}

async fn check(client: &mut Raw, step: &Value) -> Result<()> {
    let text = |field: &str| step[field].as_str().unwrap_or_default();
    let message = client.request(text("subject"), text("header"), text("payload")).await?;
    let is_json = message.payload.starts_with('{');
    let body = if is_json { serde_json::from_str(&message.payload)? } else { Value::from(message.payload) };
    let answer = json!({ "reply": message.reply, "header": message.header, "body": body });
    ensure!(contains(&answer, &step["answer"]), "expected {}\n     got {answer}", step["answer"]);
    Ok(())
}

/// Whether `actual` has everything that was recorded. Objects may have more fields.
fn contains(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => recorded
            .iter()
            .all(|(key, recorded)| actual.get(key).is_some_and(|actual| contains(actual, recorded))),
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len() && actual.iter().zip(recorded).all(|(a, r)| contains(a, r))
        }
        (Value::String(actual), Value::String(recorded)) if actual.len() > TEXT_MAX => {
            *recorded == format!("{} bytes, adler32 {}", actual.len(), adler32(actual.as_bytes()))
        }
        _ => actual == recorded,
    }
}

fn adler32(bytes: &[u8]) -> u32 {
    const MODULUS: u32 = 65_521;
    let (low, high) = bytes.iter().fold((1, 0), |(low, high), byte| {
        let low = (low + u32::from(*byte)) % MODULUS;
        (low, (high + low) % MODULUS)
    });
    high << 16 | low
}

/// The client checks the object's SHA-256 digest.
async fn read_object(cluster: &Cluster) -> Result<()> {
    let bucket = async_nats::jetstream::new(cluster.client(0).await?).get_object_store("files").await?;
    let mut content = Vec::new();
    bucket.get("report").await?.read_to_end(&mut content).await?;
    assert_eq!(content.len(), 300_000);
    Ok(())
}
