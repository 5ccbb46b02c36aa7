//! Builds fetch responses on the leader of an origin.

use std::ops::ControlFlow;

use levee_protocol::api::{AckPolicy, ApiError, PublishIntent};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::record::{BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::Timestamp;

use super::position::stored_of;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// Maximum number of messages in a response: as many as fit into one of the reader's blocks.
pub(crate) const MESSAGES_MAX: Threshold<usize> = Threshold::new("mirror.messages", 2048, 4);
/// Approximate size limit of a response, the same as for a block of publishes.
pub(crate) const BYTES_MAX: u64 = 1 << 20;
/// A response for a standby grows to this size to complete an atomic batch.
pub(crate) const WHOLE_BATCH_BYTES_MAX: usize = 64 << 20;
/// Limits on the number and size of the messages skipped for one response, because the scan holds the
/// stream's lock.
const SKIPPED_MAX: Threshold<usize> = Threshold::new("mirror.skipped", 8192, 2);
const SKIPPED_BYTES_MAX: usize = 8 << 20;

/// Builds the response to a fetch. `through` is less than `from` if there is nothing new, and less than the
/// last sequence if there may be more; a scan can also end early without a match. Messages that have expired
/// at `now` are omitted. For these readers, the stream ends at its last stable sequence.
pub fn respond_at(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
    now: Timestamp,
) -> Result<FetchAnswer, ReadFailed> {
    respond_within(machine, view, request, machine.stable_seq(), now, 0)
}

/// Like [`respond_at`], for a standby. It also gets messages that have expired and are not removed yet, because a longer
/// `max_age` may still save them, and whole atomic batches, because it may be promoted after any response. The
/// records of open transactions are among them.
pub(crate) fn respond_to_standby(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
) -> Result<FetchAnswer, ReadFailed> {
    respond_within(machine, view, request, machine.last_seq(), Timestamp(0), WHOLE_BATCH_BYTES_MAX)
}

/// Whether a stored message is part of an atomic batch, and not its last.
pub(crate) fn continues_batch(record: &RecordRef<'_>) -> bool {
    let rare = PublishIntent::parse(record.header).ok().and_then(|intent| intent.rare);
    rare.is_some_and(|rare| rare.batch_id.is_some() && rare.batch_commit.is_none())
}

/// A full response grows up to `batch_bytes_max` to complete an atomic batch.
fn respond_within(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
    Seq(last_seq): Seq,
    now: Timestamp,
    batch_bytes_max: usize,
) -> Result<FetchAnswer, ReadFailed> {
    let filters: Filters = request.filters.iter().filter_map(|text| Filter::parse(text).ok()).collect();
    let mut answer = FetchAnswer { last_seq, through: last_seq, ..empty_response(machine, 0) };
    let from = first_wanted(machine, view, request, &answer.identity)?;
    answer.from = from.0;
    answer.lineage = request.follows_epochs.then(|| machine.site().lineage());
    if request.until > 0 {
        answer.through = answer.through.min(request.until);
    }
    // A standby has no filters, and gets purged messages too.
    let span = if batch_bytes_max > 0 {
        machine.stored().first_from(from).map(|first| (first, Seq(last_seq)))
    } else {
        machine.span_of(&filters, from, SKIPPED_MAX.get())
    };
    if let Some((first, last)) = span.filter(|(first, _)| first.0 <= answer.through) {
        let span = (first, last.min(Seq(answer.through)));
        fill(&mut answer, machine, view, &filters, span, request.bytes_max, batch_bytes_max, now)?;
    }
    if request.count {
        answer.pending = Some(pending(machine, view, &filters, Seq(answer.through).next())?);
    }
    Ok(answer)
}

/// A response that covers all sequences starting at `from`, and has no messages yet.
pub(crate) fn empty_response(machine: &StreamMachine, from: u64) -> FetchAnswer {
    let (lineage, last_seq) = (machine.site().lineage(), machine.last_seq().0);
    FetchAnswer {
        identity: lineage.identity,
        born: lineage.born,
        restored_to: machine.restored_to(),
        began_at: began_at(machine),
        first_seq: machine.first_seq().0,
        last_seq,
        from,
        through: last_seq,
        ..FetchAnswer::default()
    }
}

/// The sequence at which the stream was told to begin, or 0. Unlike its first sequence, removals do not move it.
#[must_use]
pub fn began_at(machine: &StreamMachine) -> u64 {
    machine.config().map_or(0, |config| config.first_seq.min(machine.first_seq().0))
}

/// [`respond_at`] the time of the stream's last command.
pub fn respond(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
) -> Result<FetchAnswer, ReadFailed> {
    respond_at(machine, view, request, machine.clock())
}

/// Validates the consumer that a reader wants to attach to, and returns its name. The caller then resets it.
pub fn attachable(machine: &StreamMachine, request: &FetchRequest) -> Result<ConsumerName, ApiError> {
    let reader = request.reader.clone().unwrap_or_default();
    let name = ConsumerName::parse(&request.consumer).map_err(|_| ApiError::consumer_not_found())?;
    let ledger = machine.consumer(&name).ok_or_else(ApiError::consumer_not_found)?;
    if ledger.config().ack_policy != AckPolicy::FlowControl {
        return Err(if reader.mirrors {
            ApiError::mirror_consumer_requires_flow_control()
        } else {
            ApiError::source_consumer_requires_flow_control()
        });
    }
    check_floor(&reader, &identity(machine), machine.restored_to(), ledger.ack_state().floor().stream)?;
    Ok(name)
}

/// Fails if a mirror would skip the messages after a consumer's ack floor, and ack them, because its origin is another stream now.
pub fn check_floor(reader: &Reader, identity: &str, restored_to: u64, floor: Seq) -> Result<(), ApiError> {
    let skips = stored_of(reader, identity, restored_to) < reader.stored && floor < Seq(reader.stored);
    if reader.mirrors && skips {
        return Err(ApiError::stream_general(format_args!(
            "the origin was created again and the mirror has messages of the one before: let the consumer begin at {}",
            reader.stored + 1
        )));
    }
    Ok(())
}

/// The response to an attach request, after the consumer was reset to deliver starting at `from`.
pub fn attached(
    machine: &StreamMachine,
    view: &dyn MessageView,
    name: &ConsumerName,
    from: Seq,
) -> Result<FetchAnswer, ReadFailed> {
    let ledger = machine.consumer(name);
    let from = from.max(Seq(1));
    let filters = ledger.map(|ledger| ledger.filters.clone()).unwrap_or_default();
    Ok(FetchAnswer {
        through: from.0 - 1,
        pending: Some(pending(machine, view, &filters, from)?),
        attached: ledger.is_some(),
        ..empty_response(machine, from.0)
    })
}

/// Identifies the stream's incarnation. A standby shares its origin's, so readers continue after a promotion.
#[must_use]
pub fn identity(machine: &StreamMachine) -> String {
    machine.site().lineage().identity
}

/// The sequence at which the reader starts.
pub(super) fn first_wanted(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
    identity: &str,
) -> Result<Seq, ReadFailed> {
    let is_same = request.identity.is_empty() || request.identity == identity;
    if is_same && request.from > 0 {
        return Ok(Seq(request.from));
    }
    if request.from > 0 && machine.restored_to() > 0 {
        return Ok(Seq(request.from.min(machine.restored_to() + 1)));
    }
    let first = machine.first_seq().max(Seq(1));
    let Some(time) = request.start_time.filter(|_| request.start_seq == 0) else {
        return Ok(first.max(Seq(request.start_seq)));
    };
    machine.first_since(Timestamp(time), view)
}

/// Counts the matching messages starting at `from`. Returns an estimate if the count exceeds the scan budget,
/// because it is requested repeatedly while a reader catches up.
fn pending(
    machine: &StreamMachine,
    view: &dyn MessageView,
    filters: &Filters,
    from: Seq,
) -> Result<u64, ReadFailed> {
    let portion = view.budgeted(0);
    // Removals move the end of a response, so a tally for `from` would be outdated before it is complete.
    let count = if machine.count_needs_split(filters, from) {
        machine.count_read(filters, (from, machine.last_seq()), &portion)
    } else {
        machine.count_matching(filters, from, &portion)
    };
    if portion.resume_at().is_none() {
        return count;
    }
    // Assumes that matches are evenly distributed. These totals need no reads.
    let wanted = machine.count_all_matching(filters, view)?;
    let left = machine.count_matching(&Filters::default(), from, view)?;
    let all = machine.count_matching(&Filters::default(), Seq::NONE, view)?;
    let about = u128::from(wanted) * u128::from(left) / u128::from(all.max(1));
    Ok(u64::try_from(about).unwrap_or(wanted).max(1))
}

fn fill(
    answer: &mut FetchAnswer,
    machine: &StreamMachine,
    view: &dyn MessageView,
    filters: &Filters,
    (first, last): (Seq, Seq),
    bytes_max: u64,
    batch_bytes_max: usize,
    now: Timestamp,
) -> Result<(), ReadFailed> {
    let mut block = BlockBuilder::timed(0);
    let (mut stepped_over, mut stepped_over_bytes) = (0, 0);
    // A standby gets aborted, expired and purged records too, and later their removal.
    let is_for_standby = batch_bytes_max > 0;
    let visible = machine.visible(now);
    let scanned = view.scan(first, &mut |seq, record| {
        if seq > last {
            return ControlFlow::Break(());
        }
        let is_wanted = filters.is_empty() || filters.matches(record.subject);
        let is_sent =
            if is_for_standby { machine.stored().contains(seq) } else { visible.shows(seq, &record) };
        if is_wanted && is_sent {
            answer.seqs.push(seq.0);
            block.push_timed(RecordFlags::COPIED, &record);
        } else {
            stepped_over += 1;
            stepped_over_bytes += record.subject.len() + record.header.len() + record.payload.len();
        }
        let is_full = answer.seqs.len() >= MESSAGES_MAX.get()
            || block.bytes() as u64 >= bytes_max
            || stepped_over >= SKIPPED_MAX.get()
            || stepped_over_bytes >= SKIPPED_BYTES_MAX;
        if is_full && !(block.bytes() < batch_bytes_max && continues_batch(&record)) {
            answer.through = seq.0;
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    match scanned {
        Err(ReadFailed::Tiered(seq)) if seq > last => {}
        // The messages before one that has to be fetched are sent first.
        Err(ReadFailed::Tiered(seq)) if !answer.seqs.is_empty() || stepped_over > 0 => {
            answer.through = seq.0 - 1
        }
        scanned => scanned?,
    }
    if !answer.seqs.is_empty() {
        answer.block = block.finish(machine.clock()).as_bytes().clone();
    } else if filters.is_empty() && stepped_over == 0 {
        // A message that is live in the state machine must be readable.
        return Err(ReadFailed::missing(first));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;

    use super::*;
    use crate::testing::Bench;

    /// A stream with a message on each of these subjects.
    fn origin<'a>(subjects: impl Iterator<Item = &'a str>) -> Bench {
        let mut bench = Bench::default();
        let now = Timestamp(1);
        let config = Box::new(StreamConfig { subjects: vec!["o.*".into()], ..StreamConfig::default() });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        let mut block = BlockBuilder::default();
        subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        bench
    }

    #[test]
    fn no_message_is_compared_with_each_of_thousands_of_filters() {
        let bench = origin(std::iter::repeat_n("o.other", 8000).chain(["o.7"]));
        let filters = (0..100_000).map(|number| format!("o.{number}")).collect();
        let request = FetchRequest { from: 1, filters, bytes_max: BYTES_MAX, ..FetchRequest::default() };

        // Comparing every message with every filter would take 800 million comparisons.
        let answer = respond(&bench.machine, &bench.view, &request).unwrap();

        assert_eq!(answer.seqs, [8001]);
    }

    #[test]
    fn the_pending_count_of_a_filtered_reader_needs_no_long_scan() {
        let bench = origin(std::iter::repeat_n(["o.a", "o.b"], 10_000).flatten());
        let filters = Filters::from_iter(Filter::parse("o.a"));

        for (from, expected) in [(1, 10_000), (10_001, 5000), (19_001, 500), (20_001, 0)] {
            bench.view.reads.set(0);
            let pending = pending(&bench.machine, &bench.view, &filters, Seq(from)).unwrap();

            assert_eq!(pending, expected, "from {from} on");
            assert!(bench.view.reads.get() < 5000, "{} messages were read", bench.view.reads.get());
        }
    }
}
