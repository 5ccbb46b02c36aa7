//! Stages a catch-up by difference: a leader is cut off with blocks that never commit, and the others go on and purge their
//! logs. The suite supplies the faults.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, ConnectOptions, HeaderMap};
use serde_json::{Value, json};

use crate::client::{api_ok, lead, leader, read_replica, replicas_current};
use crate::cluster::{Cluster, Node};
use crate::wait::{PATIENCE, wait_until};

const STREAM: &str = "CATCH_UP";
const MESSAGE_BYTES: usize = 100_000;
/// The messages that all replicas have, and those that one misses.
const COMMON: usize = 80;
const MISSED: usize = 200;
/// Messages of this size fill at least half as many blocks, and that many may be proposed at once.
const UNCOMMITTED_BYTES: usize = 600_000;
const UNCOMMITTED: u64 = 10;
const WRITTEN_BYTES: &str = "levee_storage_written_bytes_total";
const LEVEE_BLOCK: &str = "levee {";
const THROTTLED_BLOCK: &str = "levee { catch_up_snapshot_rate: 1MB\n";

/// A stream with three replicas, of which one falls behind.
pub struct CatchUp {
    /// Also the user and the password.
    account: Option<&'static str>,
    follower: usize,
    others: Vec<usize>,
    /// The length of the follower's log at the start.
    log_start: usize,
    /// The index of its last entry before it was cut off.
    last_index: u64,
    /// What its store had written by then.
    written_bytes: f64,
}

impl CatchUp {
    /// Creates and fills the stream in a cluster of three running nodes, with `follower` as its leader.
    pub async fn prepare(cluster: &Cluster, follower: usize, account: Option<&'static str>) -> Result<Self> {
        let node = cluster.node(follower);
        let others = cluster.running().filter(|other| *other != follower).collect();
        let mut this = Self {
            account,
            follower,
            others,
            log_start: node.log().len(),
            last_index: 0,
            written_bytes: 0.0,
        };
        let client = this.client(node).await?;
        let config = json!({ "name": STREAM, "subjects": [STREAM], "num_replicas": 3 });
        api_ok(&client, &format!("STREAM.CREATE.{STREAM}"), &config).await?;
        publish(&client, 0..COMMON).await?;
        lead(&client, STREAM, node.name()).await?;
        replicas_current(&client, STREAM, 3).await?;
        this.last_index = this.log_bound(node, "last_seq").await?;
        this.written_bytes = node.metric(WRITTEN_BYTES).await?;
        Ok(this)
    }

    /// The other two nodes.
    #[must_use]
    pub fn others(&self) -> &[usize] {
        &self.others
    }

    /// Connects to the follower.
    pub async fn connect_to_follower(&self, cluster: &Cluster) -> Result<Client> {
        self.client(cluster.node(self.follower)).await
    }

    /// Has the follower, which was just cut off and still leads, append blocks. Kill it before it reaches the others again.
    pub async fn diverge(&self, cluster: &Cluster, client: &Client) -> Result<()> {
        let node = cluster.node(self.follower);
        for _ in 0..UNCOMMITTED {
            client.publish(STREAM, vec![b'x'; UNCOMMITTED_BYTES].into()).await?;
        }
        // Otherwise the client would send the rest after it has reconnected.
        client.flush().await?;
        // The last ones may still be on their way when the leader finds that it has no quorum.
        let enough = self.written_bytes + (UNCOMMITTED - 2) as f64 * UNCOMMITTED_BYTES as f64;
        wait_until("the leader writes blocks alone", PATIENCE, async || {
            Ok((node.metric(WRITTEN_BYTES).await? >= enough).then_some(()))
        })
        .await
    }

    /// Publishes through the others, has them purge their logs, and makes the follower's next start receive slowly.
    pub async fn leave_behind(&self, cluster: &Cluster) -> Result<()> {
        let client = self.client(cluster.node(self.others[0])).await?;
        publish(&client, COMMON..COMMON + MISSED + 1).await?;
        // A secure delete purges the log up to its message.
        api_ok(&client, &format!("STREAM.MSG.DELETE.{STREAM}"), &json!({ "seq": COMMON + MISSED + 1 }))
            .await?;
        for node in self.others.iter().map(|other| cluster.node(*other)) {
            wait_until("the log is purged", PATIENCE, async || {
                Ok((self.log_bound(node, "first_seq").await? > self.last_index + MISSED as u64).then_some(()))
            })
            .await?;
        }
        cluster.reword(self.follower, &[(LEVEE_BLOCK, THROTTLED_BLOCK)])
    }

    /// Waits until the leader reports that the follower has this much of the snapshot, and returns the leader. The follower's
    /// own messages are 29%, and it receives 4% a second.
    pub async fn wait_for_percent(&self, cluster: &Cluster, percent: u64) -> Result<usize> {
        let client = self.client(cluster.node(self.others[0])).await?;
        wait_until("the snapshot advances", PATIENCE, async || {
            let leader = cluster.index_of(&leader(&client, STREAM).await?)?;
            let problemz = cluster.node(leader).monitoring("/problemz").await?;
            let problems = problemz["problems"].as_array().into_iter().flatten().map(Value::to_string);
            let reached = problems.filter(|problem| problem.contains(STREAM)).find_map(|problem| {
                problem.split_once("% of a snapshot")?.0.rsplit(' ').next()?.parse::<u64>().ok()
            });
            ensure!(reached >= Some(percent), "{problemz}");
            Ok(Some(leader))
        })
        .await
    }

    /// Makes the follower's next start receive at the default rate.
    pub fn unthrottle(&self, cluster: &Cluster) -> Result<()> {
        cluster.reword(self.follower, &[(THROTTLED_BLOCK, LEVEE_BLOCK)])
    }

    /// Checks that the follower ends exact, by a transfer that resumed after it had reached 45%. Deletes the stream.
    pub async fn check(self, cluster: &Cluster) -> Result<()> {
        let node = cluster.node(self.follower);
        let logged = |field: &str| -> Option<usize> {
            let log = node.log();
            let line =
                log[self.log_start..].lines().rfind(|line| line.contains(STREAM) && line.contains(field))?;
            line.split_once(field)?.1.split(' ').next()?.parse().ok()
        };
        let received =
            wait_until("a snapshot is installed", PATIENCE, async || Ok(logged("received_bytes="))).await?;
        let resumed = logged("resumed_bytes=").context("no resumed bytes")?;
        println!(
            "the last transfer received {received} bytes of {}, and resumed {resumed}",
            MISSED * MESSAGE_BYTES
        );
        ensure!(
            received < (MISSED - 10) * MESSAGE_BYTES && resumed > (COMMON + 10) * MESSAGE_BYTES,
            "it did not resume"
        );
        ensure!(logged("diverged_blocks=") > Some(0), "the follower had not diverged");

        let client = self.client(node).await?;
        replicas_current(&client, STREAM, 3).await?;
        let bodies = read_replica(&client, STREAM, node.name()).await?.into_iter().map(|stored| stored.body);
        ensure!(
            bodies.eq((0..COMMON + MISSED).map(body)),
            "the follower has other messages than were acknowledged"
        );
        api_ok(&client, &format!("STREAM.DELETE.{STREAM}"), &Value::Null).await.map(drop)
    }

    async fn client(&self, node: &Node) -> Result<Client> {
        wait_until("the server accepts clients", PATIENCE, async || {
            let options = self.account.map_or_else(ConnectOptions::new, |account| {
                ConnectOptions::with_user_and_password(account.to_owned(), account.to_owned())
            });
            Ok(Some(options.ignore_discovered_servers().connect(node.url()).await?))
        })
        .await
    }

    /// The `first_seq` or `last_seq` of the stream's Raft log.
    async fn log_bound(&self, node: &Node, bound: &str) -> Result<u64> {
        let account = self.account.unwrap_or("$G");
        let raftz = node.monitoring(&format!("/raftz?acc={account}")).await?;
        let mut groups = raftz[account].as_object().into_iter().flat_map(|groups| groups.values());
        let group = groups.find(|group| group["stream"] == STREAM);
        group.and_then(|group| group["wal"][bound].as_u64()).with_context(|| raftz.to_string())
    }
}

fn body(number: usize) -> String {
    format!("{number:010}").repeat(MESSAGE_BYTES / 10)
}

/// Publishes each message once, in a block of its own.
async fn publish(client: &Client, numbers: std::ops::Range<usize>) -> Result<()> {
    let jetstream = async_nats::jetstream::new(client.clone());
    for number in numbers {
        wait_until("a message is acknowledged", PATIENCE, async || {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", number.to_string());
            jetstream.publish_with_headers(STREAM, headers, body(number).into()).await?.await?;
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}
