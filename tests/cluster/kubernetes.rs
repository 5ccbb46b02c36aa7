//! The NATS Helm chart, played with processes: its configuration, probes, reloader, `preStop` hook and rolling update.
//!
//! The pods share 127.0.0.1, so each has ports of its own.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use levee_tests::checker::check;
use levee_tests::client::{api_ok, http_request, read_all, read_replica, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::tools::output;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::{Publisher, fill};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::watch;

use crate::meta_voters::voters_are;
use crate::moving::is_levee;

const PODS: usize = 3;
const STARTUP_PROBE: &str = "/healthz";
const READINESS_PROBE: &str = "/healthz?js-server-only=true";
const LIVENESS_PROBE: &str = "/healthz?js-enabled-only=true";

#[derive(Clone, Copy, Eq, PartialEq)]
enum Storage {
    /// Each pod has a persistent volume.
    File,
    /// The store is in the container's temporary directory, and is lost with the container.
    Memory,
}

struct StatefulSet {
    cluster: Cluster,
    storage: Storage,
    /// Has the program under the name `nats-server`.
    _image: Dir,
}

impl StatefulSet {
    async fn install(storage: Storage) -> Result<Self> {
        let image = Dir::new("image")?;
        let entrypoint = image.path().join("nats-server");
        std::os::unix::fs::symlink(Program::subject()?.path().canonicalize()?, &entrypoint)?;
        let program = Some(Program::at(&entrypoint)?);
        let cluster = Cluster::with(Setup { nodes: PODS, started: 0, program, ..Setup::default() }).await?;
        let mut set = Self { cluster, storage, _image: image };
        for pod in 0..PODS {
            let config = set.file(pod, "conf");
            std::fs::write(&config, set.config(pod)?)?;
            output(set.nats_server().arg("--config").arg(config).arg("-t").env("SERVER_NAME", "any")).await?;
        }
        // The chart's pod management policy is `Parallel`.
        for pod in 0..PODS {
            set.start(pod)?;
        }
        for pod in 0..PODS {
            set.becomes_ready(pod).await?;
        }
        Ok(set)
    }

    /// The chart writes JSON, in which sizes and variables are not quoted.
    fn config(&self, pod: usize) -> Result<String> {
        let port = |address: &str| Ok::<_, anyhow::Error>(address.parse::<std::net::SocketAddr>()?.port());
        let node = self.cluster.node(pod);
        let routes: Vec<_> =
            self.cluster.nodes().iter().map(|other| format!("nats://{}", other.cluster_address())).collect();
        let jetstream = match self.storage {
            Storage::File => {
                json!({ "max_file_store": "<1Gi>", "max_memory_store": 0, "store_dir": node.store() })
            }
            Storage::Memory => json!({ "max_file_store": 0, "max_memory_store": "<1Gi>" }),
        };
        let config = json!({
            "server_name": "<$SERVER_NAME>",
            "host": "127.0.0.1",
            "port": port(node.address())?,
            "http_port": port(node.monitoring_address())?,
            "pid_file": self.file(pod, "pid"),
            "lame_duck_duration": "30s",
            "lame_duck_grace_period": "100ms",
            "jetstream": jetstream,
            "cluster": {
                "name": "nats", "host": "127.0.0.1", "port": port(node.cluster_address())?, "no_advertise": true, "routes": routes
            },
        });
        Ok(serde_json::to_string_pretty(&config)?.replace("\"<", "").replace(">\"", ""))
    }

    fn file(&self, pod: usize, extension: &str) -> PathBuf {
        self.cluster.dir().join(self.cluster.node(pod).name()).with_extension(extension)
    }

    fn nats_server(&self) -> Command {
        Command::new(self.cluster.program().path())
    }

    fn start(&mut self, pod: usize) -> Result<()> {
        let (name, temporary) = (self.cluster.node(pod).name().to_owned(), self.file(pod, "tmp"));
        if temporary.exists() {
            std::fs::remove_dir_all(&temporary)?;
        }
        std::fs::create_dir(&temporary)?;
        let temporary = temporary.to_str().context("a path")?;
        self.cluster
            .start_with(pod, &[("SERVER_NAME", &name), ("TMPDIR", temporary), ("XDG_STATE_HOME", temporary)])
    }

    /// Returns at the first success of the startup probe, which is sooner than a kubelet would notice it.
    async fn becomes_ready(&self, pod: usize) -> Result<()> {
        wait_until("the startup probe succeeds", PATIENCE, async || {
            self.probe(pod, STARTUP_PROBE).await.map(Some)
        })
        .await?;
        self.probe(pod, READINESS_PROBE).await?;
        self.probe(pod, LIVENESS_PROBE).await
    }

    async fn probe(&self, pod: usize, path: &str) -> Result<()> {
        let address = self.cluster.node(pod).monitoring_address().parse()?;
        let (status, body) = http_request(address, &format!("GET {path}"), "", "").await?;
        ensure!(status == 200, "{path} of pod {pod}: {status} {body}");
        Ok(())
    }

    /// Changes the config map. The reloader then signals the process that the pid file names.
    async fn reconfigure(&self, old: &str, new: &str) -> Result<()> {
        for pod in 0..PODS {
            let pid = std::fs::read_to_string(self.file(pod, "pid"))?;
            assert_eq!(Some(pid.parse()?), self.cluster.node(pod).pid());
            self.cluster.reload(pod, &[(old, new)], "Reloaded server configuration").await?;
        }
        Ok(())
    }

    /// Replaces the pods from the last to the first, each as soon as the one before is ready.
    async fn roll_out(&mut self) -> Result<()> {
        for pod in (0..PODS).rev() {
            output(self.nats_server().arg(format!("-sl=ldm={}", self.file(pod, "pid").display()))).await?;
            self.cluster.node(pod).logs("the hook works", PATIENCE, "Entering lame duck mode").await?;
            let status = self.cluster.stop(pod).await?;
            ensure!(status.success(), "pod {pod} ended with {status}");
            self.start(pod)?;
            self.becomes_ready(pod).await?;
            for other in 0..PODS {
                self.probe(other, LIVENESS_PROBE).await?;
            }
        }
        Ok(())
    }
}

/// Installs the chart, raises its size, and rolls it out under a publisher. Returns how many of its five messages a stream with
/// one replica has kept.
async fn upgrade(storage: Storage) -> Result<usize> {
    let mut set = StatefulSet::install(storage).await?;
    let client = set.cluster.any_client().await?;
    let (kind, limit) =
        if storage == Storage::File { ("file", "max_storage") } else { ("memory", "max_memory") };
    for (name, replicas) in [("ORDERS", 3), ("SINGLE", 1)] {
        let config = json!({ "name": name, "subjects": [format!("{name}.>")], "storage": kind, "num_replicas": replicas });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
    }
    fill(&client, "SINGLE.a", 5).await?;
    let mut publisher = Publisher::new(client.clone(), "ORDERS.a".to_owned());
    let mut publish =
        async || publisher.publish(std::time::Instant::now() + PATIENCE).await.map(|ack| ack.message);
    let mut acknowledged = vec![publish().await?];
    let config =
        json!({ "stream_name": "ORDERS", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    api_ok(&client, "CONSUMER.CREATE.ORDERS.c", &config).await?;
    let consumer = jetstream::new(client.clone()).get_consumer_from_stream("c", "ORDERS").await?;
    for message in take_within(&consumer, 1, PATIENCE).await? {
        message.double_ack().await.map_err(|error| anyhow::anyhow!(error))?;
    }

    set.reconfigure("1Gi", "2Gi").await?;
    assert_eq!(set.cluster.node(0).monitoring("/jsz").await?["config"][limit], 2_u64 << 30);
    let (finish, finished) = watch::channel(false);
    let rolling = async {
        set.roll_out().await?;
        Ok(finish.send(true)?)
    };
    let publishing = async {
        while !*finished.borrow() {
            acknowledged.push(publish().await?);
            // A pace that leaves the machine to other tests.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(rolling, publishing)?;

    voters_are(&set.cluster, 0, &["n1", "n2", "n3"]).await?;
    let client = set.cluster.client(0).await?;
    for node in set.cluster.nodes() {
        check(&acknowledged, &read_replica(&client, "ORDERS", node.name()).await?)?;
    }
    let consumer = api_ok(&client, "CONSUMER.INFO.ORDERS.c", &Value::Null).await?;
    assert_eq!(consumer["ack_floor"]["stream_seq"], 1, "{consumer}");
    fill(&client, "SINGLE.a", 1).await?;
    Ok(read_all(&client, "SINGLE").await?.len() - 1)
}

#[tokio::test]
async fn a_rollout_with_persistent_volumes_keeps_every_message() -> Result<()> {
    if is_levee("the Helm chart")? {
        assert_eq!(upgrade(Storage::File).await?, 5);
    }
    Ok(())
}

#[tokio::test]
async fn a_rollout_without_volumes_keeps_replicated_streams_and_empties_the_others() -> Result<()> {
    if is_levee("the Helm chart")? {
        assert_eq!(upgrade(Storage::Memory).await?, 0);
    }
    Ok(())
}
