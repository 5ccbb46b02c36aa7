//! Clients of consumers: they fetch messages, process them and ack them in various ways, or fail to. When a
//! run closes they send only positive acks, and continue until nothing is left.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::{AckPolicy, AckReply, ConsumerConfig, Endpoint, PullRequest};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connection::Client;
use crate::consumers;
use crate::fetch::Fetch;
use crate::injected_bug::InjectedBug;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;

/// Maximum attempts for an ack that gets no confirmation.
const ACK_ATTEMPTS: u32 = 4;
/// Messages that a client processes concurrently; the others wait.
const AT_ONCE: usize = 8;
/// Concurrency while a run closes. A client slower than its ack wait gets endless redeliveries and never
/// finishes.
const AT_ONCE_CLOSING: usize = 128;

const IDLE: Duration = Duration::from_millis(500);

/// One client of one consumer.
struct Subscriber {
    world: Arc<World>,
    client: Arc<Client>,
    config: ConsumerConfig,
    rng: Rng,
    work: JoinSet<()>,
}

/// Starts the clients of all consumers, which run until they are aborted.
pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    let subscriber = |config: &ConsumerConfig, number: u64| Subscriber {
        world: Arc::clone(world),
        client: Arc::new(Client::new(world)),
        config: config.clone(),
        rng: Rng::new(world.seed, &format!("{} {number}", config.name)),
        work: JoinSet::new(),
    };
    for config in &world.plan.consumers {
        if config.is_push() {
            tasks.spawn(subscriber(config, 0).listen());
        } else {
            for number in 0..world.plan.subscribers {
                tasks.spawn(subscriber(config, number).pull());
            }
        }
    }
    if world.plan.injected_bug == InjectedBug::AnswersAreEarly {
        tasks.spawn(subscriber(&world.plan.attached[0].1, 0).answer_early());
    }
}

impl Subscriber {
    async fn pull(mut self) {
        let subject =
            Endpoint::ConsumerNext.target(&[StreamKind::Origin.name(), &self.config.name]).subject();
        loop {
            let closing = self.world.is_closing();
            tokio::time::sleep(self.rng.millis(5, if closing { 50 } else { 300 })).await;
            let batch = if closing { 200 } else { self.rng.pick(&[1, 5, 40]) };
            let expires = Nanos::from_millis(self.rng.pick(&[200, 1000, 3000]));
            let request =
                PullRequest { batch, expires, no_wait: self.rng.percent(10), ..PullRequest::default() };
            let mut fetch = Fetch::send(&self.client, &subject, &request);
            while let Some(message) = fetch.next(expires.to_std() + IDLE).await {
                self.work_on(message.reply).await;
            }
            if self.rng.percent(10) {
                self.client.disconnect();
            }
        }
    }

    async fn listen(mut self) {
        while self.config.name == consumers::ABSENT && !self.world.is_closing() {
            let _monitor = self.client.subscribe(&format!("{}.*", consumers::ABSENT));
            tokio::time::sleep(IDLE).await;
        }
        loop {
            let mut messages = self.client.subscribe(&self.config.deliver_subject);
            let until = Instant::now() + self.rng.millis(500, 8000);
            while !messages.has_ended() && (Instant::now() < until || self.world.is_closing()) {
                let Some(message) = messages.next(IDLE).await else { continue };
                let flow_control =
                    HeaderBlock(&message.header).get("Nats-Consumer-Stalled").unwrap_or(&message.reply);
                if AckReply::parse(&message.reply).is_some() {
                    self.work_on(message.reply).await;
                } else if !flow_control.is_empty() && !self.world.client_drops(&mut self.rng) {
                    self.client.publish(flow_control, "", "", b"");
                }
            }
            drop(messages);
            self.client.disconnect();
            tokio::time::sleep(self.rng.millis(5, 1500)).await;
        }
    }

    /// Replies to the flow control of a copy's consumer, whatever the copy has stored.
    async fn answer_early(self) {
        let (mut messages, mut headers) =
            (self.client.subscribe(&self.config.deliver_subject), String::new());
        while let Some(message) = messages.next(self.world.plan.fault_phase).await {
            if let Some(ack) = AckReply::parse(&message.reply) {
                headers = format!(
                    "Nats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
                    ack.consumer_seq, ack.stream_seq
                );
            } else if !message.reply.is_empty() {
                self.client.publish(&message.reply, "", &headers, b"");
            }
        }
    }

    /// Starts processing a message.
    async fn work_on(&mut self, ack: Bytes) {
        if self.config.ack_policy == AckPolicy::None || self.world.client_drops(&mut self.rng) {
            return;
        }
        let at_once = if self.world.is_closing() { AT_ONCE_CLOSING } else { AT_ONCE };
        while self.work.len() >= at_once {
            let _ = self.work.join_next().await;
        }
        let job = Job {
            world: Arc::clone(&self.world),
            client: Arc::clone(&self.client),
            consumer: consumers::name(&self.config),
            rng: Rng::new(self.rng.draw(), "job"),
            ack,
        };
        self.work.spawn(job.run());
    }
}

/// The work on one message.
struct Job {
    world: Arc<World>,
    client: Arc<Client>,
    consumer: ConsumerName,
    rng: Rng,
    ack: Bytes,
}

impl Job {
    async fn run(mut self) {
        if self.world.is_closing() {
            return self.say(b"+ACK", true).await;
        }
        let takes = self.rng.pick(&[0, 0, 20, 200, 900]);
        let takes = self.rng.millis(0, takes);
        tokio::time::sleep(takes).await;
        match self.rng.below(100) {
            0..30 => self.say(b"+ACK", true).await,
            30..58 => self.say(b"+ACK", false).await,
            58..66 => self.say(b"-NAK", false).await,
            66..76 => {
                let delay = self.rng.pick(&[50, 400, 2000]);
                self.say(format!("-NAK {delay}ms").as_bytes(), false).await;
            }
            76..80 => self.say(b"+TERM no use", true).await,
            80..86 => {
                self.say(b"+WPI", false).await;
                let takes = self.rng.millis(0, 400);
                tokio::time::sleep(takes).await;
                self.say(b"+ACK", true).await;
            }
            // Send no ack.
            _ => {}
        }
    }

    /// Sends an ack. With `confirm`, retries while no confirmation arrives.
    async fn say(&mut self, body: &[u8], confirm: bool) {
        let seq = AckReply::parse(&self.ack).map_or(Seq::NONE, |ack| ack.stream_seq);
        self.world.oracle.acks(&self.consumer, seq, body);
        if !confirm {
            return self.client.publish(&self.ack, "", "", body);
        }
        for _ in 0..ACK_ATTEMPTS {
            let response = self.client.request(&self.ack, "", body, self.rng.millis(200, 1500)).await;
            if response.is_some_and(|response| response.header.is_empty())
                && !self.world.client_drops(&mut self.rng)
            {
                return;
            }
        }
    }
}
