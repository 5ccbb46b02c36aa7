//! The test fixture: running nodes shared by the whole suite, and unique names for each test.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::Client;
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::context::PublishErrorKind;
use async_nats::jetstream::stream::{Config, Stream};
use async_nats::jetstream::{self, AckKind, Context, Message};
pub(crate) use levee_tests::client::take_within;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::wait::{PATIENCE, wait_until};
use tokio::sync::OnceCell;

use crate::variant::{Kind, Variant, Way};

/// Running nodes, and a client that is connected to the first of them.
pub(crate) struct Ground {
    pub(crate) cluster: &'static Cluster,
    pub(crate) client: Client,
    pub(crate) js: Context,
    /// Equal to the number of nodes.
    pub(crate) replicas: usize,
    variant: Variant,
    has_stream: AtomicBool,
}

/// A stream, and a client on a node that does not lead it.
pub(crate) struct Home {
    pub(crate) client: Client,
    pub(crate) js: Context,
    pub(crate) stream: Stream,
    pub(crate) name: String,
    /// Whether a consumer is reachable from every node as soon as its creation is confirmed. nats-server
    /// returns "no responders" for a moment.
    pub(crate) prompt: bool,
    pub(crate) variant: Variant,
}

impl Ground {
    pub(crate) async fn one() -> Result<Self> {
        static ONE: OnceCell<Cluster> = OnceCell::const_new();
        Self::on(ONE.get_or_try_init(Cluster::one).await?).await
    }

    pub(crate) async fn three() -> Result<Self> {
        static THREE: OnceCell<Cluster> = OnceCell::const_new();
        Self::on(THREE.get_or_try_init(Cluster::three_steady).await?).await
    }

    /// One node with a Kafka port.
    pub(crate) async fn varied(kind: Kind, way: Way) -> Result<Self> {
        static VARIED: OnceCell<(Cluster, Port)> = OnceCell::const_new();
        let start = || async {
            let port = Port::take()?;
            let extra = format!("levee {{ kafka {{ listen: '127.0.0.1:{}' }} }}", port.number());
            anyhow::Ok((Cluster::with(Setup { extra, ..Setup::default() }).await?, port))
        };
        let (cluster, port) = VARIED.get_or_try_init(start).await?;
        let mut ground = Self::on(cluster).await?;
        ground.variant = Variant { kind, way, kafka_port: port.number() };
        Ok(ground)
    }

    /// The variant of the next stream. Later streams of a claim hold its results, and are plain.
    pub(crate) fn next_variant(&self) -> Variant {
        if self.has_stream.swap(true, Ordering::Relaxed) { Variant::default() } else { self.variant }
    }

    async fn on(cluster: &'static Cluster) -> Result<Self> {
        let client = cluster.client(0).await?;
        let js = jetstream::new(client.clone());
        Ok(Self {
            cluster,
            client,
            js,
            replicas: cluster.nodes().len(),
            variant: Variant::default(),
            has_stream: AtomicBool::new(false),
        })
    }

    /// A name that no other test uses.
    pub(crate) fn name(&self, hint: &str) -> String {
        static COUNT: AtomicU64 = AtomicU64::new(1);
        format!("{hint}_{}", COUNT.fetch_add(1, Ordering::Relaxed))
    }

    /// Creates a stream with a unique name and a replica on each node. Its subjects default to `<name>.>`.
    pub(crate) async fn stream(&self, config: Config) -> Result<Home> {
        let name = self.name(&config.name);
        let subjects =
            if config.subjects.is_empty() { vec![format!("{name}.>")] } else { config.subjects.clone() };
        let mut config = Config { name, subjects, num_replicas: self.replicas, ..config };
        let variant = self.next_variant();
        config.metadata.extend(variant.metadata());
        let stream = self.js.create_stream(config).await.context("create a stream")?;
        let leader = stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.clone());
        let leader = leader.and_then(|leader| self.cluster.index_of(&leader).ok());
        let name = stream.cached_info().config.name.clone();
        let client = match leader {
            Some(leader) if self.replicas > 1 => self.cluster.client((leader + 1) % self.replicas).await?,
            _ => self.client.clone(),
        };
        let js = jetstream::new(client.clone());
        let stream = js.get_stream(&name).await.context("find the stream from another node")?;
        let prompt = self.replicas == 1 || self.cluster.program().is_levee();
        Ok(Home { client, js, stream, name, prompt, variant })
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        self.cluster.show_logs();
    }
}

impl Home {
    /// A subject of the stream.
    pub(crate) fn subject(&self, last: &str) -> String {
        format!("{}.{last}", self.name)
    }

    /// Publishes to one subject and returns the sequence from the ack. Retries on "no responders", which
    /// occurs while the stream changes leaders.
    pub(crate) async fn publish(&self, last: &str, body: &str) -> Result<u64> {
        if self.variant.way != Way::Nats {
            return Box::pin(self.variant.produce(&self.client, &self.name, last, body)).await;
        }
        let begin = Instant::now();
        loop {
            let ack = self.js.publish(self.subject(last), body.to_owned().into()).await?.await;
            let is_untaken =
                ack.as_ref().is_err_and(|error| error.kind() == PublishErrorKind::StreamNotFound);
            if !is_untaken || begin.elapsed() > PATIENCE {
                return Ok(ack?.sequence);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Publishes `count` messages with bodies `1`, `2`, .. to one subject.
    pub(crate) async fn publish_many(&self, last: &str, count: u64) -> Result<()> {
        for number in 1..=count {
            self.publish(last, &number.to_string()).await?;
        }
        Ok(())
    }

    /// A pull consumer of the stream.
    pub(crate) async fn pull(&self, config: pull::Config) -> Result<PullConsumer> {
        let consumer = self.stream.create_consumer(config).await.context("create a consumer")?;
        if !self.prompt {
            let next = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{}", self.name, consumer.cached_info().name);
            wait_until("the consumer can be asked", PATIENCE, async || {
                // A malformed request, so that it consumes no message.
                Ok(self.client.request(next.clone(), "{".into()).await.is_ok().then_some(()))
            })
            .await?;
        }
        Ok(consumer)
    }

    /// The stream's current message count.
    pub(crate) async fn messages(&self) -> Result<u64> {
        Ok(self.stream.get_info().await?.state.messages)
    }
}

/// The payload as text.
pub(crate) fn text(payload: &[u8]) -> String {
    String::from_utf8_lossy(payload).into_owned()
}

/// The longest delivery time on a slow machine. Shorter than the ack wait, so that redelivery can not mask a
/// lost message.
const SOON: Duration = Duration::from_secs(20);

/// Fetches messages from a consumer until there are `count`.
pub(crate) async fn take(consumer: &PullConsumer, count: usize) -> Result<Vec<Message>> {
    take_within(consumer, count, SOON).await
}

/// Settles a message.
pub(crate) async fn settle(message: &Message, kind: AckKind) -> Result<()> {
    message.ack_with(kind).await.map_err(anyhow::Error::from_boxed)
}

/// Settles a message and waits for the confirmation.
pub(crate) async fn settle_confirmed(message: &Message, kind: AckKind) -> Result<()> {
    message.double_ack_with(kind).await.map_err(anyhow::Error::from_boxed)
}

/// The message's delivery count.
pub(crate) fn attempt(message: &Message) -> Result<i64> {
    Ok(message.info().map_err(anyhow::Error::from_boxed)?.delivered)
}

/// The message's stream sequence.
pub(crate) fn sequence(message: &Message) -> Result<u64> {
    Ok(message.info().map_err(anyhow::Error::from_boxed)?.stream_sequence)
}

/// The payloads as text.
pub(crate) fn bodies(messages: &[Message]) -> Vec<String> {
    messages.iter().map(|message| text(&message.payload)).collect()
}
