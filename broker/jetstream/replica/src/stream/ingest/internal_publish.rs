//! Internal publishes: stores one message in a stream, on whichever node leads it, and waits for the outcome.
//!
//! Clients' publishes arrive in bulk through the ingest and are acked on their reply subjects. This is for
//! the few messages that the server itself sends and whose outcome it needs, such as dead letters. In zero-loss mode such a
//! message counts as stored only when the stream's standby has it.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{Composition, PublishReply, StreamMachine};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Body, Malformed, Rpc};
use levee_meta::server::Server;
use levee_protocol::api::{ApiError, PublishIntent, RetentionPolicy, fsync};
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::record::{BlockBuilder, RecordFlags};
use levee_protocol::topic::{GROUPS_STREAM, groups};
use levee_router::{Inbound, InboundItem, MessageRef};
use levee_runtime::clock::monotonic;
use levee_runtime::rng::Rng;

pub use crate::consumer::host::Published;
use crate::log::unless_replaced;
use crate::stream::content::{Candidate, Checked, Rewrite, Rules, Verdict};
use crate::stream::ingest::zero_loss::CONFIRM_TIMEOUT;
use crate::stream::write::{Cost, Writer};
use crate::stream::{LeaderHandle, Replica, StreamHost, forward};

/// How long to wait for the outcome. After that it is unknown whether the message is stored.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

const STORED: &[u8] = b"stored";
const DUPLICATE: &[u8] = b"duplicate";

/// Why a message is not known to be stored.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct NotStored(String);

impl NotStored {
    /// The error for a node that is shutting down.
    pub(crate) fn stopping() -> Self {
        Self::because("this server stops")
    }

    fn because(why: impl Into<String>) -> Self {
        Self(why.into())
    }
}

/// Stores a message in the stream that captures its subject.
pub async fn publish(
    server: &Server,
    account: &AccountName,
    message: MessageRef<'_>,
) -> Result<Published, NotStored> {
    let Some(group) = server.directory().storing(account, message.subject, message.header) else {
        return Err(NotStored::because("no stream captures the subject"));
    };
    let Some(leader) = server.directory().leader(group) else {
        return Err(NotStored::because("the stream has no leader now"));
    };
    let request = Request { account: account.clone(), group, batch: Inbound::one(message) };
    let call = server.nodes.peers().call(leader, PublishRpc, request, CALL_TIMEOUT);
    match unless_replaced(server.directory(), group, leader, call).await.unwrap_or(Ok(None)) {
        Ok(Some(Outcome(outcome))) => outcome,
        Ok(None) | Err(_) => Err(NotStored::because("the stream's leader does not answer")),
    }
}

/// Stores one message on a stream's leader. The response is `None` if the peer can't handle the request.
struct PublishRpc;

impl Rpc for PublishRpc {
    const CALL: Call = Call::Publish;
    type Request = Request;
    type Response = Option<Outcome>;
}

/// Encoded like forwarded publishes; see [`forward`].
struct Request {
    account: AccountName,
    group: GroupId,
    batch: Inbound,
}

impl Body for Request {
    fn into_wire(self) -> Bytes {
        forward::encode(&self.account, self.group, &self.batch)
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        let (account, group, batch) = forward::decode(bytes).map_err(Malformed::because)?;
        Ok(Self { account, group, batch })
    }
}

/// [`STORED`], [`DUPLICATE`], or the text of the error.
#[derive(Clone, Debug, PartialEq)]
struct Outcome(Result<Published, NotStored>);

impl Body for Outcome {
    fn into_wire(self) -> Bytes {
        match self.0 {
            Ok(Published::Stored) => Bytes::from_static(STORED),
            Ok(Published::Duplicate) => Bytes::from_static(DUPLICATE),
            Err(NotStored(why)) => why.into(),
        }
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(Self(match &bytes[..] {
            STORED => Ok(Published::Stored),
            DUPLICATE => Ok(Published::Duplicate),
            why => Err(NotStored::because(String::from_utf8_lossy(why))),
        }))
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(PublishRpc, host, answer);
}

async fn answer(host: Arc<StreamHost>, Request { group, batch, .. }: Request) -> Option<Outcome> {
    Some(Outcome(store(&host, group, &batch).await))
}

async fn store(host: &StreamHost, group: GroupId, batch: &Inbound) -> Result<Published, NotStored> {
    let led = host.local_leader(group);
    let LeaderHandle { replica, leader } =
        led.ok_or_else(|| NotStored::because("the stream is led by another server now"))?;
    let [item] = batch.items[..] else { return Err(NotStored::because("not one message")) };
    let (ingest, deadline) = (&leader.ingest, monotonic() + CONFIRM_TIMEOUT);
    let refused = |error: ApiError| NotStored(error.to_string());
    if replica.assignment().config.name == GROUPS_STREAM {
        return Err(refused(groups::refusal()));
    }
    let last_seq = replica
        .read(|machine, _| machine.role_error().map_or_else(|| Ok(machine.last_seq()), Err))
        .map_err(refused)?;
    // Otherwise a standby that is stuck would get the message again each time its id leaves the duplicate window.
    ingest.until_confirmed(&replica, last_seq.0, deadline).await.map_err(refused)?;
    let (writer, mut rng) = (Writer::Internal(ingest, deadline), Rng::new());
    let (batch, checked) = apply_rules(host, &replica, batch, &item).await?;
    let (batch, item) = (&batch, batch.items[0]);
    let admitted = writer
        .admit_checked(host, &replica, Cost::Messages(&mut std::iter::once(batch)), checked)
        .map_err(refused)?;
    let composition = replica.read(|machine, _| writer.composition(machine)).map_err(refused)?;
    let now = replica.now(host.server.clock());
    let block = block(composition.as_deref(), batch, &item, &mut rng).finish(now);
    if replica.read(|machine, _| would_drop(machine, block.record(0).subject)) {
        return Err(NotStored::because("no consumer waits for it, and its stream keeps nothing else"));
    }
    let outcome = admitted.write(&block, &mut host.server.router().batch(), &mut rng).await;
    let replies = outcome
        .map_err(|error| error.map_or_else(|| NotStored::because("the outcome is unknown"), refused))?;
    match replies.into_iter().next() {
        Some(PublishReply::Stored { .. }) => Ok(Published::Stored),
        Some(PublishReply::Duplicate { .. }) => Ok(Published::Duplicate),
        Some(PublishReply::Rejected(error)) => Err(NotStored(error.to_string())),
        Some(PublishReply::Outdated | PublishReply::Skipped) | None => {
            Err(NotStored::because("the stream was reconfigured meanwhile"))
        }
    }
}

/// What the stream's rules make of the only message of a batch.
async fn apply_rules(
    host: &StreamHost,
    replica: &Replica,
    batch: &Inbound,
    item: &InboundItem,
) -> Result<(Inbound, Option<Checked>), NotStored> {
    let Some(rules) = Rules::of(host, replica) else { return Ok((batch.clone(), None)) };
    let composition = replica.read(|machine, _| machine.composition().cloned());
    let candidate = Candidate::of(batch, item, composition.as_deref());
    let (mut verdicts, checked) = rules.apply(vec![candidate], Rewrite::Allowed).await;
    let kept = match verdicts.remove(0) {
        Verdict::Unchanged => batch.clone(),
        Verdict::Changed { header, payload } => Inbound::one(MessageRef {
            subject: batch.subject(item),
            reply: b"",
            header: &header,
            payload: &payload,
        }),
        // The sender would settle the original, of which no copy is left.
        Verdict::Dropped => return Err(NotStored::because("the transform of its bus drops it")),
        Verdict::Refused(error) => {
            replica.note_refused(1, error.reportable());
            return Err(NotStored::because(error.reportable()));
        }
    };
    Ok((kept, Some(checked)))
}

/// Whether an interest stream would drop a message on this subject. It would still record the message id, and
/// treat a retry as a duplicate.
fn would_drop(machine: &StreamMachine, subject: &[u8]) -> bool {
    machine.config().is_some_and(|config| config.retention == RetentionPolicy::Interest)
        && !machine.has_interest(subject)
}

/// The message as this stream stores it.
fn block(
    composition: Option<&Composition>,
    batch: &Inbound,
    item: &InboundItem,
    rng: &mut Rng,
) -> BlockBuilder {
    let (subject, mut header, payload) =
        (batch.subject(item), Cow::from(batch.header(item)), batch.payload(item));
    // The original of a dead letter may have been stored with it. An internal publish is synced in any case.
    fsync::take_request(&mut header);
    let mut block = BlockBuilder::with_capacity(batch.chunk.len());
    match composition {
        None => block.push(subject, &header, payload),
        Some(composition) => {
            let intent = PublishIntent::parse(&header).unwrap_or_default();
            let subject = composition.subject(subject, &mut || rng.draw());
            let header = composition.header(Cow::Borrowed(&header), &intent);
            block.push_flagged(RecordFlags::PUBLISHED, &subject, &header, payload);
        }
    }
    block
}

#[cfg(test)]
mod tests {
    use levee_cluster::rpc::assert_encoding;
    use levee_protocol::api::{AckPolicy, ConsumerConfig, StreamConfig};
    use levee_protocol::ids::ConsumerName;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::testing::{Logged, create_consumer};

    #[test]
    fn a_stream_that_keeps_what_consumers_wait_for_is_given_nothing_else() {
        let now = Timestamp(1);
        for (retention, drops_other) in [(RetentionPolicy::Interest, true), (RetentionPolicy::Limits, false)]
        {
            let config = StreamConfig {
                name: "DEAD".into(),
                subjects: vec!["dead.*".into()],
                retention,
                max_consumers: -1,
                num_replicas: 1,
                ..StreamConfig::default()
            };
            let mut stream = Logged::new(config);
            let worker = ConsumerConfig {
                durable_name: "C".into(),
                ack_policy: AckPolicy::Explicit,
                filter_subject: "dead.a".into(),
                ..ConsumerConfig::default()
            };
            let create = create_consumer(now, &ConsumerName::parse("C").unwrap(), worker);
            stream.apply(&create);

            let drops = |subject: &[u8]| stream.replica.read(|machine, _| would_drop(machine, subject));

            assert_eq!([drops(b"dead.a"), drops(b"dead.b")], [false, drops_other], "{retention:?}");
        }
    }

    #[test]
    fn outcomes_are_pinned() {
        assert_encoding(Outcome(Ok(Published::Stored)), b"stored");
        assert_encoding(Outcome(Ok(Published::Duplicate)), b"duplicate");
        assert_encoding(Outcome(Err(NotStored::because("a reason"))), b"a reason");
    }
}
