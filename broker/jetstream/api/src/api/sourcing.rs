//! The origin's side of a mirror or source that reads through the client protocol, as nats-server does across accounts
//! and leaf links. Its create request has `direct` or `sourcing` set, and becomes a push consumer.

use levee_broker_core::mirror::pushed::{PUSHED_KEY, is_pushed};
use levee_broker_core::mirror::{readers, terms, witness};
use levee_broker_core::stream::{ReadFailed, Reply};
use levee_meta::resources;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::stop_reason::REJOIN;
use levee_protocol::api::{
    AckPolicy, ApiError, ConsumerConfig, ConsumerInfo, DeliverPolicy, RetentionPolicy,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{AccountName, ConsumerName, Seq, StreamName};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_replica::consumer::sourcing::{ReaderStart, incarnation_id, show_lineage, show_terms};
use levee_replica::stream::LeaderHandle;
use levee_runtime::nuid;

use crate::JetStream;
use crate::api::context::Context;

/// Names the incarnation of a stream, so that a source notices when its origin was created anew.
const IDENTITY_HEADER: &str = "Nats-Stream-Identity";
const SUFFIX_CHARS: usize = 8;
/// nats-server's value.
const MAX_ACK_PENDING: i64 = 1000;

/// Takes a parameter of a reader's request out of the consumer's metadata.
pub(super) fn take_number(config: &mut ConsumerConfig, key: &str) -> Option<u64> {
    if config.sourcing { config.metadata.remove(key)?.parse().ok() } else { None }
}

/// The response to a request that only asks for earlier terms.
pub(super) fn earlier_terms(led: &LeaderHandle, page: Option<u64>) -> Option<ConsumerInfo> {
    page.filter(|end| *end != terms::LATEST).map(|end| term_page(led, end))
}

/// A page of terms, in the place of a consumer's info.
pub(super) fn term_page(led: &LeaderHandle, end: u64) -> ConsumerInfo {
    let raft_term = led.replica.group().leadership().borrow().raft_term;
    let mut config = ConsumerConfig { ack_policy: AckPolicy::FlowControl, ..ConsumerConfig::default() };
    led.replica.read(|machine, _| show_terms(&mut config, machine, raft_term, end));
    ConsumerInfo { config: Some(config), ..ConsumerInfo::default() }
}

/// Adds what a reader must know of the stream to the response that creates or resets its consumer.
pub(super) fn show_origin(config: &mut ConsumerConfig, led: &LeaderHandle, page: Option<u64>) {
    let raft_term = led.replica.group().leadership().borrow().raft_term;
    led.replica.read(|machine, _| {
        show_lineage(config, machine);
        if let Some(end) = page {
            show_terms(config, machine, raft_term, end);
        }
    });
}

/// Makes a reader's durable, new or existing, cover the messages that the reader needs.
pub(super) async fn place_durable(
    cx: &Context<'_>,
    led: &LeaderHandle,
    config: &mut ConsumerConfig,
    name: Option<&ConsumerName>,
) -> Result<(), ApiError> {
    let Some(name) = name else { return Ok(()) };
    if let Some(from) = take_number(config, terms::FROM_KEY) {
        rewind(cx, led, config, name, from).await?;
        choose_start(led, config, from).map_err(ApiError::stream_general)?;
    }
    allow_going_back(cx, led, config, name).await
}

/// Sets the start of a new durable for a reader that has read this stream before, up to `from`.
fn choose_start(led: &LeaderHandle, config: &mut ConsumerConfig, from: u64) -> Result<(), ReadFailed> {
    led.replica.read(|machine, view| {
        let Some(start) = ReaderStart::take(config, machine) else { return Ok(()) };
        match machine.config().map(|stream| stream.retention) {
            // No consumer can be moved back before its start.
            Some(RetentionPolicy::Interest) => config.opt_start_seq = config.opt_start_seq.min(1),
            // A source first takes a restored stream for a new one. It would acknowledge the jobs before its start.
            Some(RetentionPolicy::WorkQueue) if config.deliver_policy == DeliverPolicy::All => {
                let first = match start.time {
                    Some(time) if start.seq == 0 => machine.first_since(Timestamp(time), view)?.0,
                    Some(_) | None => start.seq,
                };
                if first.min(from) > 1 {
                    (config.deliver_policy, config.opt_start_seq) =
                        (DeliverPolicy::ByStartSequence, first.min(from));
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    })
}

/// Moves a reader's durable back if an interest stream still has acknowledged messages that the reader asks for. The reader has
/// then lost them, as on an older copy of its store.
async fn rewind(
    cx: &Context<'_>,
    led: &LeaderHandle,
    config: &ConsumerConfig,
    name: &ConsumerName,
    from: u64,
) -> Result<(), ApiError> {
    let lacking = led.replica.read_messages(|machine, view| -> Result<Option<Seq>, ReadFailed> {
        let is_interest =
            machine.config().is_some_and(|stream| stream.retention == RetentionPolicy::Interest);
        let own = machine.consumer(name).filter(|ledger| {
            is_interest
                && is_restarted(ledger.config())
                && readers::epoch_of(ledger.config()) <= readers::epoch_of(config)
        });
        let Some(ledger) = own else { return Ok(None) };
        let start = |config: &ConsumerConfig| match config.opt_start_time {
            Some(time) => machine.first_since(time, view),
            None => Ok(Seq(config.opt_start_seq.max(1))),
        };
        let next = machine.stored().first_from(Seq(from).max(start(config)?).max(start(ledger.config())?));
        Ok(next.filter(|next| *next <= ledger.ack_state().floor().stream))
    });
    match lacking.map_err(ApiError::stream_general)? {
        Some(seq) => restart(cx, led, name, seq).await,
        None => Ok(()),
    }
}

/// The response that creates a source's durable may send the source back before its start. A work queue then deletes the durable.
/// An interest stream would lose messages that way, so its durables [start at the beginning](choose_start).
async fn allow_going_back(
    cx: &Context<'_>,
    led: &LeaderHandle,
    config: &mut ConsumerConfig,
    name: &ConsumerName,
) -> Result<(), ApiError> {
    let Some(next) = take_number(config, terms::NEXT_KEY) else { return Ok(()) };
    let retention = led.replica.read(|machine, _| machine.config().map(|stream| stream.retention));
    let incarnation = led.replica.read(|machine, _| {
        let ledger = machine.consumer(name)?;
        let starts_too_late = ledger.config().opt_start_seq > next.max(1)
            && retention == Some(RetentionPolicy::WorkQueue)
            && is_pushed(ledger.config())
            && readers::epoch_of(ledger.config()) <= readers::epoch_of(config);
        starts_too_late.then(|| ledger.incarnation())
    });
    if incarnation.is_none() {
        return Ok(());
    }
    let now = cx.jetstream.server.clock().now();
    let command = StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation };
    led.replica.commit(&command).await.map(drop).map_err(|error| cx.failed(&error))
}

/// Rewrites a reader's request, and returns the consumer's name. Other requests are left alone.
///
/// A stream with limits gets an ephemeral consumer for each request. One that removes consumed messages gets a durable,
/// which keeps them until the reader's flow control responses say that it has stored them.
pub(super) fn adapt(
    led: &LeaderHandle,
    config: &mut ConsumerConfig,
    given: Option<ConsumerName>,
) -> Result<Option<ConsumerName>, ApiError> {
    if !config.direct && !config.sourcing {
        return Ok(given);
    }
    let retention = led.replica.read(|machine, _| machine.config().map(|stream| stream.retention));
    let keeps_messages = retention.ok_or_else(ApiError::not_available)? == RetentionPolicy::Limits;
    let is_named_reader = config.direct && config.sourcing && !config.is_durable();
    config.sourcing = true;
    config.metadata.insert(PUSHED_KEY.to_owned(), "true".to_owned());
    if let Some(time) = config.metadata.remove(witness::KEY).and_then(|time| time.parse().ok()) {
        let from = config.opt_start_seq;
        let start = led.replica.read_messages(|machine, view| witness::start(machine, view, from, time));
        config.opt_start_seq = start.map_err(ApiError::stream_general)?;
    }
    let Some(name) = given else { return Ok(None) };
    if is_named_reader && keeps_messages {
        config.name = format!("{name}-{}", nuid::generate(SUFFIX_CHARS));
        return ConsumerName::parse(&config.name)
            .map(Some)
            .map_err(|_| ApiError::consumer_name_too_long(255));
    }
    let existing =
        led.replica.read(|machine, _| machine.consumer(&name).map(|ledger| ledger.config().clone()));
    if existing.as_ref().is_some_and(|existing| !is_pushed(existing)) {
        return Err(ApiError::consumer_name_in_use());
    }
    if let Some(epoch) =
        existing.as_ref().map(readers::epoch_of).filter(|epoch| *epoch > readers::epoch_of(config))
    {
        return Err(ApiError::replication_refused(format_args!(
            "a copy of this stream was promoted in another site, at epoch {epoch}, and has taken over the origin's consumer \
             {name}; run `{REJOIN}`, or delete that consumer if the site is gone for good"
        )));
    }
    if is_named_reader {
        config.direct = false;
        config.durable_name = name.to_string();
        config.ack_policy = AckPolicy::FlowControl;
        (config.max_deliver, config.max_ack_pending) = (-1, MAX_ACK_PENDING);
        (config.ack_wait, config.inactive_threshold) = (Nanos::ZERO, Nanos::ZERO);
        if let Some(existing) = existing {
            // It resumes at its ack floor, wherever the reader asks to start.
            config.deliver_policy = existing.deliver_policy;
            (config.opt_start_seq, config.opt_start_time) = (existing.opt_start_seq, existing.opt_start_time);
        }
    }
    Ok(Some(name))
}

/// Whether a repeated request restarts this consumer, which then moves to the new deliver subject unconditionally.
pub(super) fn is_restarted(config: &ConsumerConfig) -> bool {
    is_pushed(config) && config.ack_policy == AckPolicy::FlowControl
}

/// Delivers again from `seq`, or after the ack floor for [`Seq::NONE`], beginning with consumer sequence 1.
pub(super) async fn restart(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    seq: Seq,
) -> Result<(), ApiError> {
    let command =
        StreamCommand::ResetConsumer { now: cx.jetstream.server.clock().now(), name: name.clone(), seq };
    match led.replica.commit(&command).await {
        Ok(Reply::Reset { .. }) => Ok(()),
        Ok(Reply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(cx.failed(&error)),
    }
}

/// The stream identity in a create request, compared with the stream's.
#[derive(Default)]
pub(super) struct IdentityCheck {
    /// The header block of the response; empty unless the request asked for the identity.
    pub(super) header: Vec<u8>,
    /// The response, if the reader knows another incarnation of the stream.
    pub(super) refusal: Option<Vec<u8>>,
}

impl IdentityCheck {
    pub(super) async fn of(
        jetstream: &JetStream,
        account: &AccountName,
        subject: &[u8],
        header: &[u8],
    ) -> Self {
        let compare = || Self::compare(jetstream, account, subject, HeaderBlock(header)).unwrap_or_default();
        let check = compare();
        if check.refusal.is_none() {
            return check;
        }
        // The reader will start over. It must not do so for a deleted stream, which a server that lags behind meta still knows.
        match Box::pin(resources::catch_up(&jetstream.nodes)).await {
            Ok(()) => compare(),
            Err(error) => {
                Self { header: Vec::new(), refusal: Some(Endpoint::ConsumerCreate.failure(&error)) }
            }
        }
    }

    fn compare(
        jetstream: &JetStream,
        account: &AccountName,
        subject: &[u8],
        header: HeaderBlock<'_>,
    ) -> Option<Self> {
        let presented = header.get_str(IDENTITY_HEADER)?;
        let request = super::parse(jetstream, subject)
            .filter(|request| request.endpoint == Endpoint::ConsumerCreate)?;
        let name = StreamName::parse(request.stream).ok()?;
        let created =
            jetstream.nodes.meta().read(|meta| meta.stream(account, &name).map(|stream| stream.created))?;
        let identity = incarnation_id(created);
        let is_outdated = !presented.is_empty() && presented != identity;
        let refusal =
            is_outdated.then(|| request.endpoint.failure(&ApiError::stream_identity_mismatch(&identity)));
        let mut header = HeaderBuilder::new();
        header.push(IDENTITY_HEADER, &identity);
        Some(Self { header: header.finish(), refusal })
    }
}
