//! `$JS.API.DIRECT.GET.*`: raw messages with their origin in headers, for streams that allow it.
//!
//! Answered by the stream's leader once a quorum has confirmed it ([`read_queue`]), so gets are linearizable; nats-server lets
//! any replica answer. Mirrors that may answer for a stream do so only when it has no quorum or is elsewhere.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use levee_broker_core::consumer::PendingScan;
use levee_broker_core::meta::MetaMachine;
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_meta::permits::Permits;
use levee_protocol::api::message::{DirectGet, DirectStatus, UpTo};
use levee_protocol::api::{GetRequest, MessageSelector};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, Seq, StreamName};
use levee_protocol::record::Record;
use levee_protocol::subject::{Filter, Filters, InvalidSubject};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_raft::Confirmation;
use levee_replica::stream::members::has_quorum;
use levee_replica::stream::read_queue::{Full, Load};
use levee_replica::stream::reads::{
    Lookup, LookupFailed, check_not_fenced, filters, find_with_expired, is_expired, replace_expired,
};
use levee_replica::stream::{LeaderHandle, Replica};
use levee_router::{Inbound, InboundItem, MessageRef, RouteBatch};
use levee_runtime::blocking::run_blocking;
use levee_runtime::{clock, tasks};
use tokio::sync::Semaphore;

use crate::JetStream;
use crate::api::get_pacing::{Pace, Pacing, Reader};
use crate::api::read_queue::Quorum;
use crate::api::tiered_get::{Collected, TierWait, WaitFailed};
use crate::api::{catch_up, no_responders, parse, read_queue, waiting_get};

/// The most subjects a multi-last request may match.
const MULTI_LAST_MAX: usize = 1024;
/// Most bytes that a batch sends, because they are buffered in memory for the client.
const SENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Messages of a batch that are read before the stream's lock is released.
const READ_MAX: usize = 512;
/// Approximate bytes of a batch that are read before the stream's lock is released.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// Approximate overhead per message beyond what `max_bytes` counts: its control line and origin headers.
const ENVELOPE_BYTES: usize = 512;

/// Whether the stream or one of its mirrors serves direct gets.
pub(super) fn is_readable(jetstream: &JetStream, account: &AccountName, stream: &str) -> bool {
    let Ok(name) = StreamName::parse(stream) else { return false };
    jetstream.nodes.meta().read(|machine| {
        own(machine, account, &name).is_some() || mirrors(machine, account, &name).next().is_some()
    })
}

/// The group that serves a stream's direct gets, preferably one with a leader. The stream's own group wins
/// over its mirrors' even while it elects one, because it has the latest writes.
pub(super) fn read_from(jetstream: &JetStream, account: &AccountName, stream: &str) -> Option<GroupId> {
    let name = StreamName::parse(stream).ok()?;
    let is_led = |group: GroupId| jetstream.server.directory().leader(group).is_some();
    let own = jetstream.nodes.meta().read(|machine| own(machine, account, &name));
    let is_led_soon = || {
        let stream = jetstream.nodes.meta().read(|machine| machine.stream(account, &name).cloned());
        stream.is_some_and(|stream| has_quorum(&jetstream.nodes, &stream))
    };
    if let Some(own) = own.filter(|own| is_led(*own) || is_led_soon()) {
        return Some(own);
    }
    let mirrors: Vec<GroupId> =
        jetstream.nodes.meta().read(|machine| mirrors(machine, account, &name).collect());
    mirrors.iter().copied().find(|mirror| is_led(*mirror)).or(own).or_else(|| mirrors.first().copied())
}

fn own(machine: &MetaMachine, account: &AccountName, name: &StreamName) -> Option<GroupId> {
    let own = machine.stream(account, name).filter(|own| !own.restoring);
    own.filter(|own| own.config.allow_direct).map(|own| own.group)
}

/// Mirrors that may answer for a stream.
fn mirrors(
    machine: &MetaMachine,
    account: &AccountName,
    origin: &StreamName,
) -> impl Iterator<Item = GroupId> {
    // A local stream of that name has nothing to do with the origin of an external mirror.
    let external = machine.external_mirrors_of(account, origin);
    let external = external
        .filter(|mirror| !mirror.restoring && machine.whole_config(account, origin.as_str()).is_none());
    // Group ids ascend. A mirror that is older than its origin may hold the messages of a deleted stream of that name.
    let own = own(machine, account, origin);
    let local = known_mirrors(machine, account, origin)
        .filter(move |mirror| own.is_some_and(|own| own < mirror.group));
    let mirrors = local.chain(external);
    mirrors.filter(|mirror| mirror.config.mirror_direct).map(|mirror| mirror.group)
}

/// The mirrors of a stream, except those being restored, which clients can't see yet.
pub(super) fn known_mirrors<'a>(
    machine: &'a MetaMachine,
    account: &AccountName,
    origin: &StreamName,
) -> impl Iterator<Item = &'a StreamAssignment> {
    machine.mirrors_of(account, origin).filter(|mirror| !mirror.restoring)
}

/// Takes a get on the node that leads its stream. The answer follows at once, or after the next quorum round.
pub(super) fn take(
    jetstream: &Arc<JetStream>,
    led: &LeaderHandle,
    batch: &Inbound,
    item: &InboundItem,
    confirmation: Option<Confirmation>,
) -> Load {
    let (subject, reply, payload) = (batch.subject(item), batch.reply(item), batch.payload(item));
    if reply.is_empty() {
        return Load::Low;
    }
    let quorum = Quorum::of(led, confirmation);
    if read_queue::may_bypass(led, quorum) {
        let now = led.replica.now(jetstream.server.clock());
        match serve(jetstream, &led.replica, &mut jetstream.server.router().batch(), batch, item, now) {
            Served::Done => return Load::Low,
            Served::NeedsRepair => {
                waiting_get::wait(
                    jetstream,
                    &led.replica.assignment().account,
                    batch,
                    item,
                    clock::monotonic(),
                );
                return Load::Low;
            }
            Served::NeedsTick => {}
        }
    }
    // Copied, because the chunk that it arrived in may be much larger.
    let get = Inbound::one(MessageRef { subject, reply, payload, ..MessageRef::default() });
    read_queue::push_get(jetstream, led, get, quorum).unwrap_or_else(|Full| {
        no_responders(jetstream.server.router(), &led.replica.assignment().account, reply, subject);
        Load::High
    })
}

/// The result of an attempt to serve a get. Unless it is done, nothing was sent.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Served {
    Done,
    NeedsRepair,
    /// It has met an expired message, and can be repeated with the same time after [`catch_up::commit_expiry`].
    NeedsTick,
}

/// Answers a get from this replica's state, without messages that have expired at `now`. The caller has passed the read barrier.
#[must_use]
pub(super) fn serve(
    jetstream: &Arc<JetStream>,
    replica: &Arc<Replica>,
    route: &mut RouteBatch,
    batch: &Inbound,
    item: &InboundItem,
    now: Timestamp,
) -> Served {
    let Some(request) = parse(jetstream, batch.subject(item)) else { return Served::Done };
    let to = batch.reply(item);
    let wanted = GetRequest::parse(batch.payload(item), request.rest);
    // A batch also counts the messages that it does not send.
    let is_batch = wanted.as_ref().is_ok_and(|wanted| wanted.batch > 0 || !wanted.multi_last.is_empty());
    if is_batch && replica.ticked() < now && replica.read(|machine, _| machine.has_overdue(now)) {
        return Served::NeedsTick;
    }
    if wanted.as_ref().is_ok_and(may_take_long)
        && let Ok(turn) = Arc::clone(&jetstream.server.permits().long_reads).try_acquire_owned()
    {
        let (jetstream, replica, to) = (Arc::clone(jetstream), Arc::clone(replica), to.to_vec());
        // Responses to earlier gets are not to be overtaken.
        route.flush();
        tasks::spawn_blocking("answer a long direct get", move || {
            answer_or_wait(
                &jetstream,
                &replica,
                &mut jetstream.server.router().batch(),
                wanted,
                replica.ticked(),
                &to,
            );
            drop(turn);
        });
        Served::Done
    } else {
        answer_or_wait(jetstream, replica, route, wanted, now, to)
    }
}

/// Whether the get may search for older messages of a subject, or send many messages.
fn may_take_long(wanted: &GetRequest) -> bool {
    let looks_back = !wanted.multi_last.is_empty() && (wanted.up_to_seq > 0 || wanted.up_to_time.is_some());
    looks_back || usize::try_from(wanted.batch).is_ok_and(|batch| batch > READ_MAX)
}

/// Answers a get, on a task of its own once it has to wait for the object store or for its client.
fn answer_or_wait(
    jetstream: &Arc<JetStream>,
    replica: &Arc<Replica>,
    route: &mut RouteBatch,
    wanted: Result<GetRequest, DirectStatus>,
    now: Timestamp,
    to: &[u8],
) -> Served {
    let mut progress = Progress::default();
    let mut wait = match answer(jetstream, replica, route, &wanted, &mut progress, now, to) {
        Ok(()) => return Served::Done,
        Err(Wait::Repair(_)) => return Served::NeedsRepair,
        Err(Wait::Tick) => return Served::NeedsTick,
        Err(wait) => wait,
    };
    let (jetstream, replica, to) = (Arc::clone(jetstream), Arc::clone(replica), to.to_vec());
    // The task's messages must follow those of this attempt.
    route.flush();
    tasks::spawn("direct get that waits", async move {
        let failure: Result<_, WaitFailed> = async {
            let (assignment, mut tier) = (replica.assignment(), None);
            loop {
                match wait {
                    Wait::Tier(missed) => {
                        let begin = || TierWait::begin(&jetstream.server.permits().tiered_direct_gets);
                        let begun = tier.take().map_or_else(begin, Ok)?;
                        tier.insert(begun).fetch(&replica, missed).await?;
                    }
                    Wait::Client => progress.pacing.wait(reader(&jetstream, &assignment.account, &to)).await,
                    Wait::Repair(error) => return Ok(Some(error.to_string())),
                    Wait::Tick => {
                        if !catch_up::commit_expiry(&replica, now).await {
                            return Ok(Some("the message's expiry could not be committed".to_owned()));
                        }
                    }
                }
                let mut attempt = || {
                    answer(
                        &jetstream,
                        &replica,
                        &mut jetstream.server.router().batch(),
                        &wanted,
                        &mut progress,
                        now,
                        &to,
                    )
                };
                match if wanted.as_ref().is_ok_and(may_take_long) { run_blocking(attempt) } else { attempt() }
                {
                    Ok(()) => return Ok(None),
                    Err(next) => wait = next,
                }
            }
        }
        .await;
        if let Some(why) = failure.unwrap_or_else(|error| Some(error.to_string())) {
            let header = HeaderBuilder::status(500, &why).finish();
            let message = MessageRef { subject: &to, header: &header, ..MessageRef::default() };
            jetstream.server.router().batch().send(&replica.assignment().account, &to, message);
        }
    });
    Served::Done
}

/// What a get has done before it had to wait.
#[derive(Default)]
struct Progress {
    batch: Option<Batch>,
    collected: Collected,
    pacing: Pacing,
}

/// What a get waits for.
enum Wait {
    /// This message, from the object store.
    Tier(Seq),
    /// Capacity in its client's outbound buffer.
    Client,
    /// A repair. Only gets of a single message wait for one.
    Repair(ReadFailed),
    /// A tick that commits the expiry of its single message.
    Tick,
}

fn reader<'a>(jetstream: &'a JetStream, account: &'a AccountName, inbox: &'a [u8]) -> Reader<'a> {
    Reader {
        router: jetstream.server.router(),
        account,
        inbox,
        pending_bytes_max: jetstream.server.limits().pending_bytes_max(),
    }
}

/// One attempt. Fails without a final response if the get must wait.
fn answer(
    jetstream: &JetStream,
    replica: &Replica,
    route: &mut RouteBatch,
    wanted: &Result<GetRequest, DirectStatus>,
    progress: &mut Progress,
    now: Timestamp,
    to: &[u8],
) -> Result<(), Wait> {
    let assignment = replica.assignment();
    let (account, stream) = (&assignment.account, &assignment.config.name);
    let (permits, reader) = (jetstream.server.permits(), reader(jetstream, account, to));
    let mut answer = GetResponder { permits, route, reader, stream, now };
    if let Err(error) = check_not_fenced(replica) {
        answer.header(HeaderBuilder::status(error.code, &error.description));
        return Ok(());
    }
    let mut is_single = false;
    let outcome = wanted.as_ref().map_err(|status| Refused::Status(*status)).and_then(|wanted| {
        let resolved = wanted.resolve()?;
        is_single = matches!(resolved, DirectGet::One(_));
        answer.send(replica, &resolved, progress, wanted.no_hdr)
    });
    match outcome {
        Ok(()) => {}
        Err(Refused::Status(status)) => answer.status(status),
        Err(Refused::Expired) => return Err(Wait::Tick),
        Err(Refused::Congested) => return Err(Wait::Client),
        Err(Refused::Read(ReadFailed::Tiered(seq))) => return Err(Wait::Tier(seq)),
        Err(Refused::Read(error @ (ReadFailed::Repairing(..) | ReadFailed::Rebuilding))) if is_single => {
            return Err(Wait::Repair(error));
        }
        Err(Refused::Read(error)) => {
            if let ReadFailed::Other(_) | ReadFailed::Uncached = error {
                tracing::error!("stream '{stream}': {error}");
            }
            answer.header(HeaderBuilder::status(500, &error.to_string()));
        }
    }
    Ok(())
}

/// Why there is no message to send.
enum Refused {
    Status(DirectStatus),
    Read(ReadFailed),
    /// The client has no capacity for it yet.
    Congested,
    /// It has expired since the last tick.
    Expired,
}

impl From<DirectStatus> for Refused {
    fn from(status: DirectStatus) -> Self {
        Self::Status(status)
    }
}

impl From<ReadFailed> for Refused {
    fn from(error: ReadFailed) -> Self {
        Self::Read(error)
    }
}

impl From<InvalidSubject> for Refused {
    fn from(_: InvalidSubject) -> Self {
        Self::Status(DirectStatus::BadRequest)
    }
}

impl From<LookupFailed> for Refused {
    fn from(error: LookupFailed) -> Self {
        match error {
            LookupFailed::Filter(error) => error.into(),
            LookupFailed::Read(error) => error.into(),
        }
    }
}

struct GetResponder<'a> {
    permits: &'a Permits,
    route: &'a mut RouteBatch,
    reader: Reader<'a>,
    stream: &'a str,
    /// A single message that has expired at this time is not sent.
    now: Timestamp,
}

impl GetResponder<'_> {
    fn send(
        &mut self,
        replica: &Replica,
        wanted: &DirectGet<'_>,
        progress: &mut Progress,
        no_header: bool,
    ) -> Result<(), Refused> {
        let Progress { batch: begun, collected, pacing } = progress;
        let long_reads = &*self.permits.long_reads;
        let sent_bytes_max = SENT_BYTES_MAX.min(self.reader.pending_bytes_max);
        let batch = match (wanted, begun.take()) {
            (_, Some(batch)) => batch,
            (DirectGet::One(selector), None) => {
                let Found { record, is_expired } =
                    look_up(long_reads, replica, selector, self.now)?.ok_or(DirectStatus::NotFound)?;
                if is_expired {
                    return Err(Refused::Expired);
                }
                if no_header {
                    self.deliver(&[], &record.payload);
                } else {
                    self.message(&record, None);
                }
                return Ok(());
            }
            (DirectGet::Batch { from, batch, max_bytes }, None) => {
                let filters = Filters::from_iter(filters(from)?);
                let bounds = Bounds::new(*batch, *max_bytes, sent_bytes_max);
                let first =
                    look_up(long_reads, replica, from, self.now)?.ok_or(DirectStatus::NotFound)?.record.seq;
                let (pending, last) = count(long_reads, replica, &filters, first)?;
                Batch { pending, ..Batch::new(filters, bounds, first..=last, replica.ticked()) }
            }
            (DirectGet::MultiLast { filters, from, up_to, batch, max_bytes }, None) => {
                let filters: Vec<Filter> = filters.iter().map(Filter::parse).collect::<Result<_, _>>()?;
                let bounds = Bounds::new(*batch, *max_bytes, sent_bytes_max);
                self.multi_last(replica, &filters, *from, *up_to, bounds, collected)?
            }
        };
        let no_header = no_header && batch.up_to.is_none();
        self.run(replica, begun.insert(batch), pacing, no_header)
    }

    fn run(
        &mut self,
        replica: &Replica,
        batch: &mut Batch,
        pacing: &mut Pacing,
        no_header: bool,
    ) -> Result<(), Refused> {
        while batch.next.is_some() || !batch.unsent.is_empty() {
            match pacing.next(self.reader, self.route, &self.permits.paced_gets) {
                Pace::Send => {}
                Pace::Wait => return Err(Refused::Congested),
                Pace::End => break,
            }
            let Some(record) = batch.unsent.pop_front() else {
                batch.unsent = batch.read(&self.permits.long_reads, replica)?.into();
                batch.pending = batch.pending.saturating_sub(std::mem::take(&mut batch.expired));
                continue;
            };
            let is_heard = if no_header {
                // As in nats-server, a message without a pending header does not decrement the count.
                self.deliver(&[], &record.payload)
            } else {
                batch.pending = batch.pending.saturating_sub(1);
                self.message(&record, Some((batch.pending, batch.last_sent)))
            };
            if !is_heard {
                return Ok(());
            }
            batch.last_sent = record.seq;
            pacing.sent(size(&record) + ENVELOPE_BYTES);
        }
        self.end(batch.pending, batch.last_sent, batch.up_to);
        Ok(())
    }

    /// The stream's lock is released between reads. If a message was removed meanwhile, its subject has a
    /// newer one, and all are read again under one lock: a key that is being written must not appear absent.
    /// An expired message also causes a second read, because an older one may replace it.
    fn multi_last(
        &self,
        replica: &Replica,
        filters: &[Filter],
        from: Seq,
        up_to: UpTo,
        bounds: Bounds,
        collected: &Collected,
    ) -> Result<Batch, Refused> {
        let is_now = up_to == UpTo::Now;
        let (mut up_to, mut search) = replica.try_read_messages(|machine, view| -> Result<_, Refused> {
            let up_to = match up_to {
                UpTo::Now => machine.last_seq(),
                UpTo::Seq(seq) => machine.last_seq().min(seq),
                UpTo::Time(at) => machine.first_since(at, view)?.previous(),
            };
            let up_to = up_to.min(machine.stable_seq());
            let search = machine.try_last_up_to(filters, up_to, MULTI_LAST_MAX, view)?;
            Ok((up_to, search.ok_or(DirectStatus::TooManyResults)?))
        })?;
        while !search.is_complete() {
            replica.try_read_messages(|machine, view| search.scan_step(machine, view))?;
        }
        let mut seqs = search.into_found();
        if seqs.is_empty() {
            return Err(DirectStatus::NoResults.into());
        }
        seqs.retain(|seq| *seq >= from);
        let (now, needs_second_read) = (replica.ticked(), Cell::new(false));
        let read = |seq| {
            collected.read(replica, |machine, view| {
                let record = find_with_expired(machine, view, &MessageSelector::Seq(seq))?;
                let has_expired = |record: &Record| is_expired(machine, record, now);
                needs_second_read.update(|needs| needs || record.as_ref().map_or(is_now, has_expired));
                Ok(record)
            })
        };
        let mut records = bounds.read(&seqs, read).inspect_err(|error| {
            if let LookupFailed::Read(ReadFailed::Tiered(missed)) = error {
                collected
                    .prefetch(replica, seqs.iter().copied().take(bounds.messages).filter(|seq| seq > missed));
            }
        })?;
        if needs_second_read.get() {
            records = collected.read(replica, |machine, view| -> Result<_, Refused> {
                if is_now {
                    (up_to, seqs) = (machine.stable_seq(), machine.last_stable_per_subject(filters, view)?);
                }
                let mut unexpired = replace_expired(machine, view, &seqs, now)?;
                if unexpired.is_empty() {
                    return Err(DirectStatus::NoResults.into());
                }
                unexpired.retain(|seq| *seq >= from);
                let records = bounds
                    .read(&unexpired, |seq| find_with_expired(machine, view, &MessageSelector::Seq(seq)))?;
                seqs = unexpired;
                Ok(records)
            })?;
        }
        let unread = seqs.len() - records.len();
        let unsent: VecDeque<Record> = records.into_iter().flatten().collect();
        let (pending, cursor) =
            ((unread + unsent.len()) as u64, Batch::new(Filters::default(), bounds, from..=up_to, now));
        Ok(Batch { next: None, pending, unsent, up_to: Some(up_to), ..cursor })
    }

    /// Sends one message. False if the reply subject has no subscriber.
    fn message(&mut self, record: &Record, position: Option<(u64, Seq)>) -> bool {
        let mut header = HeaderBuilder::from_block(&record.header);
        header
            .push("Nats-Stream", self.stream)
            .push("Nats-Subject", &record.subject)
            .push_number("Nats-Sequence", record.seq.0)
            .push("Nats-Time-Stamp", record.timestamp.to_string());
        if let Some((pending, last)) = position {
            header.push_number("Nats-Num-Pending", pending).push_number("Nats-Last-Sequence", last.0);
        }
        self.deliver(&header.finish(), &record.payload)
    }

    fn end(&mut self, pending: u64, last: Seq, up_to: Option<Seq>) {
        let mut header = HeaderBuilder::status(204, "EOB");
        header.push_number("Nats-Num-Pending", pending).push_number("Nats-Last-Sequence", last.0);
        if let Some(up_to) = up_to {
            header.push_number("Nats-UpTo-Sequence", up_to.0);
        }
        self.header(header);
    }

    fn status(&mut self, status: DirectStatus) {
        let (code, text) = status.as_str().split_once(' ').expect("a code and words");
        self.header(HeaderBuilder::status(code.parse().expect("a number"), text));
    }

    fn header(&mut self, header: HeaderBuilder) {
        self.deliver(&header.finish(), &[]);
    }

    fn deliver(&mut self, header: &[u8], payload: &[u8]) -> bool {
        let message = MessageRef { subject: self.reader.inbox, header, payload, ..MessageRef::default() };
        self.route.send(self.reader.account, self.reader.inbox, message) > 0
    }
}

/// The message that a lookup has found.
pub(super) struct Found {
    pub(super) record: Record,
    /// Whether it has expired by the time of the request, so that the lookup is to be repeated after a tick.
    pub(super) is_expired: bool,
}

/// Finds a message that had not expired at the last tick. A long search releases the stream's lock between steps.
pub(super) fn look_up(
    permits: &Semaphore,
    replica: &Replica,
    selector: &MessageSelector<'_>,
    now: Timestamp,
) -> Result<Option<Found>, LookupFailed> {
    let ticked = replica.ticked();
    let mut lookup = Lookup::new(*selector, ticked);
    run_in_steps(permits, || {
        replica.try_read_messages(|machine, view| {
            let found = |record: Record| Found {
                is_expired: ticked < now && is_expired(machine, &record, now),
                record,
            };
            Ok(lookup.step(machine, view)?.map_break(|record| record.map(found)))
        })
    })
}

/// The number of matching messages from a sequence on, and the stream's last sequence.
fn count(
    permits: &Semaphore,
    replica: &Replica,
    filters: &Filters,
    from: Seq,
) -> Result<(u64, Seq), ReadFailed> {
    let mut survey: Option<PendingScan> = None;
    run_in_steps(permits, || {
        replica.try_read_messages(|machine, view| {
            if !survey.as_mut().map_or(Ok(true), |survey| survey.advance(machine, view))? {
                return Ok(ControlFlow::Continue(()));
            }
            Ok(match machine.count_or_scan(filters, from, survey.as_ref(), view)? {
                Ok(count) => ControlFlow::Break((count, machine.last_seq())),
                Err(unread) => {
                    survey = Some(unread);
                    ControlFlow::Continue(())
                }
            })
        })
    })
}

/// Runs `portion` until it is done. If one step is not enough, this thread's other tasks move to another
/// thread.
fn run_in_steps<T, E>(
    permits: &Semaphore,
    mut portion: impl FnMut() -> Result<ControlFlow<T>, E>,
) -> Result<T, E> {
    if let ControlFlow::Break(done) = portion()? {
        return Ok(done);
    }
    let mut rest = || -> Result<T, E> {
        loop {
            if let ControlFlow::Break(done) = portion()? {
                return Ok(done);
            }
        }
    };
    match permits.try_acquire() {
        Ok(_turn) => run_blocking(rest),
        Err(_) => rest(),
    }
}

/// The cursor of a batch get.
struct Batch {
    filters: Filters,
    bounds: Bounds,
    /// The next sequence to read; `None` at the end.
    next: Option<Seq>,
    /// The stream's last sequence when the request began. Later messages are excluded.
    last: Seq,
    /// Messages and bytes that were read.
    messages: usize,
    bytes: usize,
    now: Timestamp,
    /// Messages that were skipped because they had expired at `now`, and that still count as pending.
    expired: u64,
    /// The matching messages that were not sent yet.
    pending: u64,
    last_sent: Seq,
    /// Messages that were read and wait for the client.
    unsent: VecDeque<Record>,
    /// The point in the stream's history that a multi-last get has read.
    up_to: Option<Seq>,
}

impl Batch {
    fn new(filters: Filters, bounds: Bounds, seqs: RangeInclusive<Seq>, now: Timestamp) -> Self {
        let (first, last) = seqs.into_inner();
        Self {
            filters,
            bounds,
            next: Some(first),
            last,
            messages: 0,
            bytes: 0,
            now,
            expired: 0,
            pending: 0,
            last_sent: Seq::NONE,
            unsent: VecDeque::new(),
            up_to: None,
        }
    }

    /// The next messages; empty at the end of the batch.
    fn read(&mut self, permits: &Semaphore, replica: &Replica) -> Result<Vec<Record>, ReadFailed> {
        run_in_steps(permits, || {
            match replica.try_read_messages(|machine, view| self.read_step(machine, view)) {
                Ok(records) if records.is_empty() && self.next.is_some() => Ok(ControlFlow::Continue(())),
                read => read.map(ControlFlow::Break),
            }
        })
    }

    /// Reads as many messages as is possible without stalling the stream.
    fn read_step(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<Vec<Record>, ReadFailed> {
        let (portion, bytes_max) = (view.budgeted(0), self.bytes + READ_BYTES_MAX);
        let (mut records, mut skipped) = (Vec::new(), 0);
        while records.len() + skipped < READ_MAX
            && self.bytes < bytes_max
            && let Some(from) = self.next.take()
        {
            let found = machine.visible_with_expired().next_match(&self.filters, from, &portion);
            if let Some(next) = portion.resume_at() {
                self.next = Some(next);
                break;
            }
            let found = match found {
                Err(ReadFailed::Tiered(seq)) if seq > self.last => break,
                Err(ReadFailed::Tiered(seq)) => {
                    self.next = Some(seq);
                    return if records.is_empty() { Err(ReadFailed::Tiered(seq)) } else { Ok(records) };
                }
                Err(error) if error.is_uncached() => {
                    self.next = Some(from);
                    return if records.is_empty() { Err(error) } else { Ok(records) };
                }
                found => found?,
            };
            let Some(record) = found.filter(|record| record.seq <= self.last) else { break };
            if is_expired(machine, &record, self.now) {
                skipped += 1;
                self.expired += 1;
                self.next = Some(record.seq.next());
                continue;
            }
            self.messages += 1;
            self.bytes += size(&record);
            let is_over = self.bounds.are_reached(self.messages, self.bytes);
            self.next = (!is_over).then(|| record.seq.next());
            records.push(record);
        }
        Ok(records)
    }
}

/// The limits of a batch.
#[derive(Clone, Copy)]
struct Bounds {
    messages: usize,
    /// Bytes as `max_bytes` counts them.
    bytes: usize,
    /// Bytes including the overhead per message.
    sent_bytes: usize,
}

impl Bounds {
    /// Takes the requested limits, where 0 is unlimited, and the server's limit on bytes sent.
    fn new(messages: u64, bytes: u64, sent_bytes: usize) -> Self {
        let bound =
            |bound: u64| if bound == 0 { usize::MAX } else { usize::try_from(bound).unwrap_or(usize::MAX) };
        Self { messages: bound(messages), bytes: bound(bytes), sent_bytes }
    }

    /// Whether a batch with this many messages and bytes is complete.
    fn are_reached(self, messages: usize, bytes: usize) -> bool {
        messages >= self.messages
            || bytes >= self.bytes
            || bytes + messages * ENVELOPE_BYTES >= self.sent_bytes
    }

    /// Reads messages until a limit is reached. `None` stands for a deleted message.
    fn read(
        self,
        seqs: &[Seq],
        read: impl Fn(Seq) -> Result<Option<Record>, LookupFailed>,
    ) -> Result<Vec<Option<Record>>, LookupFailed> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        for seq in seqs {
            let record = read(*seq)?;
            bytes += record.as_ref().map_or(0, size);
            records.push(record);
            if self.are_reached(records.len(), bytes) {
                break;
            }
        }
        Ok(records)
    }
}

/// A message's size as `max_bytes` counts it.
fn size(record: &Record) -> usize {
    record.subject.len() + record.header.len() + record.payload.len()
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AccountLimits, StreamConfig, StreamSource};
    use levee_protocol::command::meta::NodeRegistration;
    use levee_protocol::command::{MetaCommand, StreamCommand};
    use levee_protocol::ids::NodeId;
    use levee_protocol::record::BlockBuilder;
    use levee_replica::stream::testing::Logged;

    use super::*;

    #[test]
    fn a_stream_that_is_being_restored_is_not_read_itself_or_for_another() {
        let mut machine = MetaMachine::new();
        let (now, account, alive) = (Timestamp(1), AccountName::global(), vec![NodeId(1)]);
        let node = NodeRegistration {
            id: NodeId(1),
            name: "n1".into(),
            cluster_address: "127.0.0.1:1".into(),
            tags: Vec::new(),
            unique_tag: String::new(),
        };
        machine.apply(1, &MetaCommand::RegisterNode { now, node });
        let origin = StreamConfig {
            name: "O".into(),
            subjects: vec!["o".into()],
            num_replicas: 1,
            allow_direct: true,
            ..StreamConfig::default()
        };
        let mirror = StreamConfig {
            name: "M".into(),
            subjects: Vec::new(),
            mirror: Some(StreamSource { name: "O".into(), ..StreamSource::default() }),
            mirror_direct: true,
            ..origin.clone()
        };
        let name = |text| StreamName::parse(text).unwrap();
        for config in [origin, mirror] {
            let (account, config, alive) = (account.clone(), Box::new(config), alive.clone());
            let limits = AccountLimits::default();
            let create = MetaCommand::CreateStream {
                now,
                account,
                config,
                alive,
                limits,
                restoring: true,
                has_default_replicas: false,
            };
            machine.apply(2, &create);
        }
        let readable = |machine: &MetaMachine| {
            let itself = own(machine, &account, &name("O")).is_some();
            (itself, mirrors(machine, &account, &name("O")).count())
        };
        assert_eq!(readable(&machine), (false, 0));

        let groups: Vec<GroupId> = machine.all_streams().map(|stream| stream.group).collect();
        for group in groups {
            machine.apply(3, &MetaCommand::EndRestore { now, group, complete: true });
        }

        assert_eq!(readable(&machine), (true, 1));
    }

    #[test]
    fn large_batches_are_served_on_a_blocking_thread() {
        let check = |body: &str, expected: bool| {
            let wanted = GetRequest::parse(body.as_bytes(), "").unwrap();
            assert_eq!(may_take_long(&wanted), expected, "{body}");
        };

        check(r#"{"seq": 1}"#, false);
        check(r#"{"seq": 1, "batch": 512}"#, false);
        check(r#"{"seq": 1, "batch": 513}"#, true);
        check(r#"{"multi_last": ["a"]}"#, false);
        check(r#"{"multi_last": ["a"], "up_to_seq": 1}"#, true);
    }

    #[test]
    fn a_batch_ends_at_the_requested_limits_and_before_too_much_is_pending() {
        let check = |(messages, bytes, sent_bytes): (u64, u64, usize), size: usize, expected: usize| {
            let bounds = Bounds::new(messages, bytes, sent_bytes);
            let ends = (1_usize..).find(|count| bounds.are_reached(*count, *count * size));
            assert_eq!(ends, Some(expected), "{messages} messages, {bytes} and {sent_bytes} bytes of {size}");
        };

        check((3, 0, 1 << 20), 10, 3);
        check((0, 25, 1 << 20), 10, 3);
        check((0, 0, 1 << 20), 1 << 18, 4);
        // Small messages are mostly envelope.
        check((0, 0, 1 << 20), 0, 2048);
        check((0, 1 << 30, 1 << 20), 1 << 18, 4);
    }

    #[test]
    fn messages_behind_many_others_are_found_and_counted_in_portions() {
        let subjects = vec!["*".into()];
        let mut stream = Logged::new(StreamConfig { subjects, ..StreamConfig::default() });
        let mut publish = |subject: &[u8], count: usize| {
            let mut block = BlockBuilder::default();
            (0..count).for_each(|_| block.push(subject, b"", b"x"));
            stream.apply(&StreamCommand::Publish(block.finish(Timestamp(2))));
        };
        publish(b"a", 1);
        (0..70).for_each(|_| publish(b"b", 1000));
        publish(b"a", 2);
        let (replica, filters) = (&stream.replica, Filters::from_iter(Filter::parse("a")));
        let permits = Semaphore::new(1);

        let found =
            look_up(&permits, replica, &MessageSelector::NextFrom(Seq(2), "a"), Timestamp(2)).unwrap();
        assert_eq!(found.map(|found| found.record.seq), Some(Seq(70_002)));
        assert_eq!(count(&permits, replica, &filters, Seq(35_000)), Ok((2, Seq(70_003))));

        let bounds = Bounds::new(10, 0, SENT_BYTES_MAX);
        let mut batch = Batch::new(filters, bounds, Seq(1)..=Seq(70_002), Timestamp(2));
        let mut seqs = Vec::new();
        while batch.next.is_some() {
            seqs.extend(batch.read(&permits, replica).unwrap().iter().map(|record| record.seq.0));
        }
        assert_eq!(seqs, [1, 70_002], "what came later is not of it");
    }
}
