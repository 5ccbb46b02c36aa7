//! One side of a link: a server or a cluster with a JetStream domain and a leaf port on each node.

use anyhow::{Context as _, Result};
use async_nats::Client;
use futures::StreamExt as _;
use levee_tests::client::interest_spread;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::tools;
use levee_tests::wait::PATIENCE;

/// The program of a side, and its number of nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Levee(usize),
    Nats(usize),
}

/// The configuration of a side besides its ports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    /// Lines for the top level.
    pub(crate) extra: String,
    /// Lines for `leafnodes {}`.
    pub(crate) leafnodes: String,
}

impl Options {
    /// One remote with these URLs and further keys.
    pub(crate) fn remote(urls: &[String], keys: &str) -> Self {
        let leafnodes = format!("reconnect: \"100ms\"\nremotes: [{{\nurls: {urls:?}\n{keys}\n}}]");
        Self { leafnodes, ..Self::default() }
    }

    pub(crate) fn extra(extra: &str) -> Self {
        Self { extra: extra.to_owned(), ..Self::default() }
    }
}

pub(crate) struct Side {
    /// The name of the cluster and of its domain. Its servers are `<name>1` and so on.
    pub(crate) name: &'static str,
    pub(crate) cluster: Cluster,
    /// One on each node.
    pub(crate) clients: Vec<Client>,
    ports: Vec<Port>,
}

impl Side {
    pub(crate) async fn start(name: &'static str, kind: Kind, options: Options) -> Result<Self> {
        let (Kind::Levee(nodes) | Kind::Nats(nodes)) = kind;
        Self::start_on(name, kind, options, (0..nodes).map(|_| Port::take()).collect::<Result<_>>()?).await
    }

    /// Like [`Self::start`], with leaf ports that the caller has reserved.
    pub(crate) async fn start_on(
        name: &'static str,
        kind: Kind,
        options: Options,
        ports: Vec<Port>,
    ) -> Result<Self> {
        let program = match kind {
            Kind::Levee(_) => None,
            Kind::Nats(_) => {
                Some(tools::nats_server().context("nats-server is missing; deploy/test installs it")?)
            }
        };
        let single = (1..).zip(&ports).map(|(number, port)| {
            let (port, keys) = (port.number(), &options.leafnodes);
            format!("server_name: {name}{number}\nleafnodes {{\nlisten: \"127.0.0.1:{port}\"\n{keys}\n}}")
        });
        let (single, jetstream) = (single.collect(), format!("domain: {name}"));
        let setup = Setup {
            nodes: ports.len(),
            name,
            single,
            jetstream,
            program,
            extra: options.extra,
            ..Setup::steady()
        };
        let cluster = Cluster::with(setup).await?;
        Ok(Self { name, clients: cluster.clients().await?, cluster, ports })
    }

    /// The leaf ports, as `host:port`.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.ports.iter().map(|port| format!("127.0.0.1:{}", port.number())).collect()
    }

    /// The leaf ports, each after `prefix`, such as `nats://user:password@`.
    pub(crate) fn urls(&self, prefix: &str) -> Vec<String> {
        self.addresses().iter().map(|address| format!("{prefix}{address}")).collect()
    }

    pub(crate) fn client(&self) -> &Client {
        &self.clients[0]
    }

    /// Waits until the first node has logged a match of the regular expression.
    pub(crate) async fn logs(&self, pattern: &str) -> Result<()> {
        self.cluster.node(0).logs(pattern, PATIENCE, pattern).await
    }
}

/// A hub and a leaf without authentication, once they are linked.
pub(crate) async fn linked(hub: Kind, leaf: Kind) -> Result<(Side, Side)> {
    let hub = Side::start("hub", hub, Options::default()).await?;
    let leaf = Side::start("edge", leaf, Options::remote(&hub.urls("nats://"), "")).await?;
    spread(&[&hub, &leaf]).await?;
    Ok((hub, leaf))
}

/// Waits until every node of these sides is linked, and knows the current subscriptions of all others.
pub(crate) async fn spread(sides: &[&Side]) -> Result<()> {
    interest_spread(&sides.iter().flat_map(|side| side.clients.clone()).collect::<Vec<_>>()).await
}

/// The next message of a subscription.
pub(crate) async fn next(subscriber: &mut async_nats::Subscriber) -> Result<async_nats::Message> {
    tokio::time::timeout(PATIENCE, subscriber.next()).await.context("no message")?.context("unsubscribed")
}
