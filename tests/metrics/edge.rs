//! An MQTT client, a leaf remote and a connector, so that their metrics exist.

use std::process::{Child, Command};

use anyhow::Result;
use levee_tests::cluster::Cluster;
use levee_tests::ports::Port;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{mqtt, spawn};

/// These fire if a test takes minutes.
pub(crate) const ALERTS: [&str; 2] = ["LeveeLeafLinkDown", "LeveeConnectorFailing"];

pub(crate) struct Edge {
    mqtt: Port,
    /// Nothing listens here, so the leaf remote and the connector fail.
    unused: Port,
    connector: Port,
}

/// A process of `levee connect`.
pub(crate) struct Connector {
    child: Child,
    pub(crate) address: String,
}

impl Edge {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self { mqtt: Port::take()?, unused: Port::take()?, connector: Port::take()? })
    }

    /// Gives the first server, which has not started yet, an MQTT port and a leaf remote.
    pub(crate) fn configure(&self, cluster: &Cluster) -> Result<()> {
        let blocks = format!(
            "mqtt {{ listen: \"127.0.0.1:{}\" }}\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{}\" }}] }}\nserver_name",
            self.mqtt.number(),
            self.unused.number()
        );
        cluster.reword(0, &[("server_name", &blocks)])
    }

    /// Connects and disconnects an MQTT client, and starts a connector.
    pub(crate) async fn exercise(&self, cluster: &Cluster) -> Result<Connector> {
        let server = ([127, 0, 0, 1], self.mqtt.number()).into();
        wait_until("an MQTT client connects", PATIENCE, async || {
            mqtt::Connection::open(server, "meter").await.map(Some)
        })
        .await?;

        let (file, address) =
            (cluster.dir().join("connect.yaml"), format!("127.0.0.1:{}", self.connector.number()));
        let source = format!("{{url: \"redis://127.0.0.1:{}\", key: jobs}}", self.unused.number());
        std::fs::write(
            &file,
            format!("connectors:\n  jobs:\n    redis_stream: {source}\n    subject: ORDERS.job\n"),
        )?;
        let mut command = Command::new(cluster.program().path());
        command.args(["connect", "--http", &address, "-s", &cluster.node(0).url(), "-c"]).arg(file);
        let log = std::fs::File::create(cluster.dir().join("connect.log"))?;
        Ok(Connector { child: spawn::start(&command, Some(log))?, address })
    }
}

impl Drop for Connector {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
