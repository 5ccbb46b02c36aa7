//! Clients of consumers: they fetch messages, process them and ack them in various ways, or fail to. When a
//! run closes they send only positive acks, and continue until nothing is left.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_jetstream::consumer::driver::{Request, RequestKind};
use levee_protocol::api::{AckPolicy, AckReply, ConsumerConfig};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::{Inbound, MessageRef};
use serde_json::json;

use crate::client_network::ClientMessage;
use crate::consumers;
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

/// One client of one consumer.
struct Subscriber {
    world: Arc<World>,
    consumer: ConsumerName,
    policy: AckPolicy,
    label: String,
    rng: Rng,
    inboxes: u64,
    work: tokio::task::JoinSet<()>,
}

/// Consumes messages until the run is over.
pub(crate) async fn subscriber(world: Arc<World>, config: ConsumerConfig, number: u64) {
    let label = format!("{} {number}", config.name);
    let subscriber = Subscriber {
        rng: Rng::new(world.seed, &label),
        consumer: consumers::name(&config),
        policy: config.ack_policy,
        label,
        inboxes: 0,
        work: tokio::task::JoinSet::new(),
        world,
    };
    if config.is_push() { subscriber.listen(&config).await } else { subscriber.pull().await }
}

impl Subscriber {
    async fn pull(mut self) {
        while !self.world.is_over() {
            let closing = self.world.is_closing();
            if !closing {
                let pause = self.rng.millis(0, 300);
                tokio::time::sleep(pause).await;
            }
            let (inbox, mut messages) = self.open();
            let batch = if closing { 200 } else { self.rng.pick(&[1, 5, 40]) };
            let expires_ms = self.rng.pick(&[200, 1000, 3000]);
            let (expires, no_wait) = (Nanos::from_millis(expires_ms).0, self.rng.percent(10));
            let body = json!({ "batch": batch, "expires": expires, "no_wait": no_wait }).to_string();
            let pull = MessageRef { reply: &inbox, payload: body.as_bytes(), ..MessageRef::default() };
            send(&self.world, &self.consumer, RequestKind::Pull, pull, &mut self.rng);
            let timeout = Duration::from_millis(u64::try_from(expires_ms).unwrap_or(0) + 300);
            let deadline = tokio::time::Instant::now() + timeout;
            let mut left = batch;
            while left > 0 {
                match tokio::time::timeout_at(deadline, messages.recv()).await {
                    Ok(Some(ClientMessage::Message(message))) => {
                        left -= 1;
                        self.work_on(message.reply).await;
                    }
                    Ok(Some(ClientMessage::Confirmed | ClientMessage::Fast(_))) => {}
                    Ok(Some(ClientMessage::Status { .. }) | None) | Err(_) => break,
                }
            }
            self.world.client_network.close(&inbox);
        }
    }

    async fn listen(mut self, config: &ConsumerConfig) {
        let subject = Bytes::copy_from_slice(config.deliver_subject.as_bytes());
        while !self.world.is_over() {
            let mut messages = self.world.client_network.open(&subject);
            let stays = self.rng.millis(500, 8000);
            let until = tokio::time::Instant::now() + stays;
            loop {
                match tokio::time::timeout_at(until, messages.recv()).await {
                    Ok(Some(ClientMessage::Message(message))) => self.work_on(message.reply).await,
                    Ok(Some(ClientMessage::Status { header, reply })) => {
                        let stalled = HeaderBlock(&header).get("Nats-Consumer-Stalled").map(<[u8]>::to_vec);
                        if let Some(subject) = reply.map(|reply| reply.to_vec()).or(stalled) {
                            let answer = MessageRef { subject: &subject, ..MessageRef::default() };
                            send(&self.world, &self.consumer, RequestKind::Ack, answer, &mut self.rng);
                        }
                    }
                    Ok(Some(ClientMessage::Confirmed | ClientMessage::Fast(_))) => {}
                    Ok(None) | Err(_) => break,
                }
                if self.world.is_over() {
                    break;
                }
            }
            if !self.world.is_closing() {
                self.world.client_network.close(&subject);
                let away = self.rng.millis(0, 1500);
                tokio::time::sleep(away).await;
            }
        }
    }

    fn open(&mut self) -> (Bytes, tokio::sync::mpsc::UnboundedReceiver<ClientMessage>) {
        self.inboxes += 1;
        let inbox = Bytes::from(format!("_INBOX.{}.{}", self.label.replace(' ', "."), self.inboxes));
        let messages = self.world.client_network.open(&inbox);
        (inbox, messages)
    }

    /// Starts processing a message.
    async fn work_on(&mut self, ack: Bytes) {
        if self.policy == AckPolicy::None {
            return;
        }
        let at_once = if self.world.is_closing() { AT_ONCE_CLOSING } else { AT_ONCE };
        while self.work.len() >= at_once {
            let _ = self.work.join_next().await;
        }
        let (confirm_to, confirmed) = self.open();
        let job = Job {
            world: Arc::clone(&self.world),
            consumer: self.consumer.clone(),
            rng: Rng::new(self.rng.draw(), "job"),
            ack,
            confirm_to,
            confirmed,
        };
        self.work.spawn(job.run());
    }
}

/// The work on one message.
struct Job {
    world: Arc<World>,
    consumer: ConsumerName,
    rng: Rng,
    ack: Bytes,
    confirm_to: Bytes,
    confirmed: tokio::sync::mpsc::UnboundedReceiver<ClientMessage>,
}

impl Job {
    async fn run(mut self) {
        if self.world.is_closing() {
            self.say(b"+ACK", true).await;
            return self.world.client_network.close(&self.confirm_to);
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
        self.world.client_network.close(&self.confirm_to);
    }

    /// Sends an ack. With `confirm`, retries while no confirmation arrives.
    async fn say(&mut self, body: &[u8], confirm: bool) {
        let seq = AckReply::parse(&self.ack).map_or(Seq::NONE, |ack| ack.stream_seq);
        self.world.oracle.acks(&self.consumer, seq, body);
        for _ in 0..if confirm { ACK_ATTEMPTS } else { 1 } {
            let reply = if confirm { &self.confirm_to[..] } else { &[] };
            let ack = MessageRef { subject: &self.ack, reply, header: &[], payload: body };
            send(&self.world, &self.consumer, RequestKind::Ack, ack, &mut self.rng);
            if !confirm {
                return;
            }
            let timeout = self.rng.millis(200, 1500);
            if tokio::time::timeout(timeout, self.confirmed.recv()).await.is_ok() {
                return;
            }
        }
    }
}

/// Sends a request to the consumer, usually on a node that claims to lead. On any other node it is lost.
pub(crate) fn send(
    world: &Arc<World>,
    consumer: &ConsumerName,
    kind: RequestKind,
    message: MessageRef<'_>,
    rng: &mut Rng,
) {
    let Some((_, process)) = world.target(rng) else { return };
    let Some(late) = world.client_network.draw_latency() else { return };
    let (consumer, request) = (consumer.clone(), Request { kind, batch: Inbound::one(message) });
    tokio::spawn(async move {
        tokio::time::sleep(late).await;
        if let Some(leader) = process.stream(StreamKind::Origin).replica.leader() {
            // A request that is not handled is lost, and its client times out.
            let _ = leader.consumers.take(&consumer, request);
        }
    });
}
