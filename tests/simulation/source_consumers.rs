//! Mirrors and sourcing streams that read their origin through a user-created consumer, acked by flow-control
//! replies. Models the broker's delivery path to the reader, around the real rules of both ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::mirror::{Attachment, Delivered, server};
use levee_broker_core::stream::Reply;
use levee_jetstream::consumer::driver::RequestKind;
use levee_protocol::api::{AckPolicy, AckReply, ConsumerConfig, SourceConsumer};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::MessageRef;
use tokio::time::Instant;

use crate::client_network::{ClientMessage, Subscription};
use crate::clients::{ProposalOutcome, propose};
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::subscribers;
use crate::world::{Host, World};

/// Minimum interval between resets of the consumer.
const ATTACH_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the reset.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Configuration of a consumer on the origin stream that delivers to this copy.
pub(crate) fn config(copy: StreamKind, rng: &mut Rng) -> ConsumerConfig {
    let name = format!("to-{}", copy.name());
    ConsumerConfig {
        deliver_subject: format!("deliver.{name}"),
        durable_name: name.clone(),
        name,
        ack_policy: AckPolicy::FlowControl,
        flow_control: true,
        idle_heartbeat: Nanos::from_secs(1),
        max_deliver: -1,
        max_ack_pending: rng.pick(&[1, 5, 20, 50]),
        ..ConsumerConfig::default()
    }
}

/// The reader's end, on the leader of the copy.
pub(crate) struct Attached {
    world: Arc<World>,
    host: Arc<Host>,
    consumer: ConsumerName,
    deliver_subject: Bytes,
    rng: Rng,
    inbox: Option<Subscription>,
    attachment: Option<Attachment>,
    attached_at: Option<Instant>,
    /// Number of deliveries passed on since the reset, and the last one's sequence. Used only by a reader
    /// that ignores gaps.
    taken: (u64, Seq),
}

impl Attached {
    pub(crate) fn new(world: &Arc<World>, host: &Arc<Host>, consumer: &SourceConsumer) -> Self {
        let name = ConsumerName::parse(&consumer.name).expect("the names of a run are valid");
        Self {
            rng: Rng::new(world.seed, &format!("{name} on {}", host.id)),
            world: Arc::clone(world),
            host: Arc::clone(host),
            consumer: name,
            deliver_subject: Bytes::copy_from_slice(consumer.deliver_subject.as_bytes()),
            inbox: None,
            attachment: None,
            attached_at: None,
            taken: (0, Seq::NONE),
        }
    }

    /// Returns deliveries as soon as there are any, or when the wait expires.
    pub(crate) async fn fetch(&mut self, request: FetchRequest) -> FetchAnswer {
        let reader = request.reader.clone().expect("who asks is known");
        let attachment = self.attachment.take().filter(|known| known.continues(request.from));
        let Some(mut attachment) = attachment else { return self.attach(reader).await };
        let Some(mut inbox) = self.inbox.take() else { return self.attach(reader).await };
        let until = Instant::now() + Duration::from_millis(request.wait_ms);
        loop {
            if self.gather(&reader, &mut inbox, &mut attachment).is_none() {
                self.inbox = Some(inbox);
                return elsewhere();
            }
            if !attachment.is_empty() || Instant::now() >= until {
                let answer = attachment.take(self.world.now(&self.host));
                (self.inbox, self.attachment) = (Some(inbox), Some(attachment));
                return answer;
            }
            let _ = tokio::time::timeout_at(until, inbox.arrival()).await;
        }
    }

    /// Subscribes, then resets the consumer to its ack floor.
    async fn attach(&mut self, reader: Reader) -> FetchAnswer {
        if let Some(before) = self.attached_at {
            tokio::time::sleep_until(before + ATTACH_INTERVAL).await;
        }
        self.attached_at = Some(Instant::now());
        let mut inbox =
            self.inbox.take().unwrap_or_else(|| self.world.client_network.subscribe(&self.deliver_subject));
        while inbox.next().is_some() {}
        let request = FetchRequest {
            consumer: self.consumer.to_string(),
            reader: Some(reader),
            ..FetchRequest::default()
        };
        let answer = self.world.client_network.call(self.reset(request)).await.flatten();
        self.inbox = Some(inbox);
        let Some(answer) = answer.filter(|answer| answer.attached) else { return elsewhere() };
        let now = self.world.now(&self.host);
        self.taken = (0, Seq(answer.through));
        let (stream, consumer) = (StreamKind::Origin.name(), self.consumer.as_str());
        self.attachment.insert(Attachment::new(stream, consumer, answer, now)).take(now)
    }

    /// Resets the consumer as the origin's leader would.
    async fn reset(&self, request: FetchRequest) -> Option<FetchAnswer> {
        let (host, process) = self.world.leading(StreamKind::Origin)?;
        let stream = process.stream(StreamKind::Origin);
        stream.replica.leader()?;
        let name = stream.replica.read(|machine, _| server::attachable(machine, &request)).ok()?;
        let command = |now| StreamCommand::ResetConsumer { now, name: name.clone(), seq: Seq::NONE };
        let ProposalOutcome::Answer(reply) =
            propose(&self.world, &host, stream, command, ATTACH_TIMEOUT).await
        else {
            return None;
        };
        let Reply::Reset { seq } = *reply else { return None };
        stream.replica.read(|machine, view| server::attached(machine, view, &name, seq)).ok()
    }

    /// Collects as many received deliveries as fit in a response. `None` if the reader must attach again.
    fn gather(
        &mut self,
        reader: &Reader,
        inbox: &mut Subscription,
        attachment: &mut Attachment,
    ) -> Option<()> {
        let now = self.world.now(&self.host);
        loop {
            let known = match self.world.plan.injected_bug {
                InjectedBug::AnswersAreEarly => Reader { stored: u64::MAX, ..reader.clone() },
                _ => reader.clone(),
            };
            if let Some(answer) = attachment.flow_reply(&known) {
                let upto = HeaderBlock(&answer.header).get_str("Nats-Last-Stream");
                let upto = upto.and_then(|text| text.parse().ok()).map_or(Seq::NONE, Seq);
                self.world.trace.note(format_args!("{} is answered: {upto} is stored", self.consumer));
                self.world.oracle.acks(&self.consumer, upto, b"+ACK");
                let answer =
                    MessageRef { subject: &answer.to, header: &answer.header, ..MessageRef::default() };
                subscribers::send(&self.world, &self.consumer, RequestKind::Ack, answer, &mut self.rng);
            }
            if attachment.is_full() {
                return Some(());
            }
            let Some(incoming) = inbox.next() else { break };
            match incoming {
                ClientMessage::Message(message) => {
                    let ack = self.overlook(message.reply.to_vec());
                    let delivered = Delivered {
                        subject: &message.subject,
                        reply: &ack,
                        header: &message.header,
                        payload: &message.payload,
                    };
                    attachment.on_delivered(delivered, now).ok()?;
                }
                ClientMessage::Status { header, reply } => {
                    let reply = reply.unwrap_or_default();
                    if reply.is_empty() && self.world.plan.injected_bug == InjectedBug::GapsAreOverlooked {
                        continue;
                    }
                    let status = Delivered { header: &header, reply: &reply, ..Delivered::default() };
                    attachment.on_delivered(status, now).ok()?;
                }
                ClientMessage::Confirmed | ClientMessage::Fast(_) => {}
            }
        }
        (!attachment.has_timed_out(now)).then_some(())
    }

    /// Renumbers a delivery to the expected consumer sequence under `InjectedBug::GapsAreOverlooked`.
    fn overlook(&mut self, ack: Vec<u8>) -> Vec<u8> {
        match AckReply::parse(&ack) {
            Some(reply)
                if self.world.plan.injected_bug == InjectedBug::GapsAreOverlooked
                    && reply.stream_seq > self.taken.1 =>
            {
                self.taken = (self.taken.0 + 1, reply.stream_seq);
                let mut renumbered = Vec::new();
                AckReply { attempt: 1, consumer_seq: self.taken.0, ..reply }.encode(&mut renumbered);
                renumbered
            }
            _ => ack,
        }
    }
}

fn elsewhere() -> FetchAnswer {
    FetchAnswer { elsewhere: true, ..FetchAnswer::default() }
}
