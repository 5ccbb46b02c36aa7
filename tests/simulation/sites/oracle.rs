//! The invariant of a standby, checked after each of its log entries on a copy that is promoted there.
//!
//! Up to the promotion point, the promoted stream must have every message that the standby has confirmed or ever held, unless the
//! origin has removed it for a reason that holds in the promoted stream too. With keys, that goes for every message. The oracle knows only what the origin's commands did, and nothing of the feed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use levee_broker_core::feed::standby;
use levee_broker_core::stream::{Change, Outcome, PublishReply, StreamMachine};
use levee_protocol::api::{DiscardPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use super::site::Site;

/// No message of the simulation counts for more against `max_bytes`.
const MESSAGE_BYTES_MAX: u64 = 200;
/// The one TTL that clients use.
const TTL: Nanos = Nanos::from_secs(1);

/// What an origin has stored and removed since it last equaled its standby.
#[derive(Default)]
pub(super) struct History {
    messages: BTreeMap<u64, Message>,
    /// The tightest limits of that time.
    per_subject: Option<i64>,
    max_msgs: Option<i64>,
    max_bytes: Option<i64>,
    max_age: Option<Nanos>,
    pub(super) erased: BTreeSet<u64>,
}

struct Message {
    subject: Bytes,
    at: Timestamp,
    has_ttl: bool,
    rollup: Option<String>,
    removal: Option<Removal>,
}

#[derive(Clone, Copy, Debug)]
enum Removal {
    Acked,
    Erased,
    /// Deleted or purged when this was the origin's last sequence.
    Deleted(u64),
    /// The origin's last sequence then, which is usually the message that replaced or evicted it.
    After(u64),
}

impl History {
    pub(super) fn beginning_with(messages: BTreeMap<u64, Record>, config: &StreamConfig) -> Self {
        let mut history = Self::default();
        messages.into_values().for_each(|record| history.add(record));
        history.configured(config);
        history
    }

    pub(super) fn record(&mut self, command: &StreamCommand, outcome: &Outcome, last_seq: u64) {
        self.erased.extend(outcome.erased.iter().map(|seq| seq.0));
        let removal = match command {
            StreamCommand::Progress(_) => Removal::Acked,
            StreamCommand::EraseMessage { .. } => Removal::Erased,
            StreamCommand::DeleteMessage { .. } | StreamCommand::Purge { .. } => Removal::Deleted(last_seq),
            _ => Removal::After(last_seq),
        };
        for change in &outcome.changes {
            match (change, command) {
                (Change::Stored { first_seq, .. }, StreamCommand::Publish(block)) => {
                    self.add(block.record_owned(0, *first_seq));
                }
                (Change::Removed { first, last }, _) => {
                    self.messages
                        .range_mut(first.0..=last.0)
                        .for_each(|(_, gone)| gone.removal = Some(removal));
                }
                _ => {}
            }
        }
        if let StreamCommand::Configure { config, .. } = command {
            self.configured(config);
        }
    }

    fn add(&mut self, Record { seq, subject, timestamp, header, .. }: Record) {
        let has_ttl = HeaderBlock(&header).get_str("Nats-TTL").is_some();
        let rollup = HeaderBlock(&header).get_str("Nats-Rollup").map(str::to_owned);
        self.messages.insert(seq.0, Message { subject, at: timestamp, has_ttl, rollup, removal: None });
    }

    fn configured(&mut self, config: &StreamConfig) {
        fn tighten<T: Copy + Default + Ord>(known: &mut Option<T>, limit: T) {
            *known = known.iter().copied().chain((limit > T::default()).then_some(limit)).min();
        }
        tighten(&mut self.per_subject, config.max_msgs_per_subject);
        tighten(&mut self.max_age, config.max_age);
        if config.discard == DiscardPolicy::Old {
            tighten(&mut self.max_msgs, config.max_msgs);
            tighten(&mut self.max_bytes, config.max_bytes);
        }
    }

    fn is_subject_full(&self, stream: &StreamMachine, subject: &Bytes) -> bool {
        let limit = stream.config().and_then(|config| usize::try_from(config.max_msgs_per_subject).ok());
        let live = self
            .messages
            .iter()
            .filter(|(seq, other)| other.subject == subject && stream.stored().contains(Seq(**seq)));
        limit.is_some_and(|limit| limit > 0 && live.count() >= limit)
    }

    fn has_expired(&self, message: &Message, now: Timestamp) -> bool {
        self.max_age.into_iter().chain(message.has_ttl.then_some(TTL)).any(|age| message.at.plus(age) <= now)
    }
}

/// Watches one standby.
#[derive(Default)]
pub(super) struct Oracle {
    /// The sequences that it has ever had a message for.
    held: BTreeSet<u64>,
    /// Promotions of a standby that was between two cuts.
    pub(super) between_cuts: u64,
    /// Confirms all that is stored, as a standby that knows no cuts does.
    confirms_gaps: bool,
}

impl Oracle {
    pub(super) fn new(confirms_gaps: bool) -> Self {
        Self { confirms_gaps, ..Self::default() }
    }

    pub(super) fn has_held(&self, seq: u64) -> bool {
        self.held.contains(&seq)
    }

    pub(super) fn check(
        &mut self,
        origin: &Site,
        standby: &Site,
        ids: &BTreeMap<u64, u64>,
    ) -> Result<(), String> {
        let (machine, last) = (standby.machine(), standby.machine().last_seq().0);
        self.held.extend(machine.stored().runs(1, last).flat_map(|(first, last)| first..=last));
        let confirmed = standby::confirmed_seq(machine).ok_or("the standby confirms nothing")?;
        self.between_cuts += u64::from(confirmed < last);
        let confirmed = if self.confirms_gaps { last } else { confirmed };
        let Some(mut promoted) = standby.promoted_copy()? else { return Ok(()) };
        let point = standby.promotion_point();
        if point < confirmed {
            return Err(format!("a promotion at {point} loses the confirmed sequence {confirmed}"));
        }
        // Not the per-subject limit, which clients may set after the point has passed a gap.
        let has_keys = |config: &StreamConfig| config.allow_rollup_hdrs || config.allow_msg_counter;
        let complete = if machine.site().origin_config().is_some_and(has_keys) { point } else { confirmed };
        self.check_messages(&origin.history, promoted.machine(), complete, point)?;
        // A client retries what was not confirmed. A duplicate would tell it that the message is safe.
        for (seq, id) in ids.range(point + 1..).take_while(|(seq, _)| **seq <= last) {
            if promoted.retry(*id) == (PublishReply::Duplicate { seq: Seq(*seq) }) {
                return Err(format!("the retry of {seq}, which the promotion did not keep, is a duplicate"));
            }
        }
        Ok(())
    }

    /// Checks the messages up to `last`.
    fn check_messages(
        &self,
        history: &History,
        stream: &StreamMachine,
        confirmed: u64,
        last: u64,
    ) -> Result<(), String> {
        let state = stream.state();
        let is_full = stream.config().is_some_and(|config| {
            config.discard == DiscardPolicy::Old
                && ((config.max_msgs > 0 && state.messages >= config.max_msgs.unsigned_abs())
                    || (config.max_bytes > 0
                        && state.bytes + MESSAGE_BYTES_MAX > config.max_bytes.unsigned_abs()))
        });
        // The messages that the stream has, or lacks for a good reason. Newest first, because reasons lie ahead.
        let mut accounted = BTreeSet::new();
        let (mut newer, mut newer_on) = (0, BTreeMap::<&[u8], i64>::new());
        let (mut rolled_up, mut is_all_rolled_up) = (BTreeSet::new(), false);
        for (seq, message) in history.messages.range(..=last).rev() {
            let newer_on = newer_on.entry(&message.subject).or_default();
            // Without keys, a point that has passed a gap is the beginning of a later state.
            let is_displaced = is_full
                || (confirmed < last && *seq < state.first_seq.0)
                || is_all_rolled_up
                || rolled_up.contains(&message.subject)
                || history.per_subject.is_some_and(|limit| *newer_on >= limit)
                || history.max_msgs.is_some_and(|limit| newer >= limit)
                || history
                    .max_bytes
                    .is_some_and(|limit| newer.unsigned_abs() * MESSAGE_BYTES_MAX >= limit.unsigned_abs());
            let is_accounted = stream.stored().contains(Seq(*seq))
                || history.has_expired(message, stream.clock())
                || match message.removal {
                    None => false,
                    Some(Removal::Acked | Removal::Erased) => true,
                    Some(Removal::Deleted(_)) if history.is_subject_full(stream, &message.subject) => true,
                    Some(Removal::After(cause) | Removal::Deleted(cause)) => {
                        let has_cause = cause == *seq
                            || accounted.contains(&cause)
                            || !history.messages.contains_key(&cause);
                        (cause <= last && has_cause) || is_displaced || is_settled(stream, *seq, message)
                    }
                };
            let was_held = self.held.contains(seq);
            if is_accounted {
                accounted.insert(*seq);
            } else if was_held || *seq <= confirmed {
                let Message { subject, removal, .. } = message;
                return Err(format!(
                    "a promotion at sequence {last}, with {confirmed} confirmed, loses message {seq} on {subject:?}; its removal at the origin: {removal:?}"
                ));
            }
            match message.rollup.as_deref().filter(|_| was_held) {
                Some("all") => is_all_rolled_up = true,
                Some(_) => drop(rolled_up.insert(&message.subject)),
                None => {}
            }
            newer += i64::from(was_held);
            *newer_on += i64::from(was_held);
        }
        Ok(())
    }
}

/// Whether the consumers that a promotion has restored in a work queue or interest stream are done with a message.
fn is_settled(stream: &StreamMachine, seq: u64, message: &Message) -> bool {
    let mut consumers = stream.consumers().filter(|(_, ledger)| ledger.wants(&message.subject)).peekable();
    stream.acks_remove()
        && consumers.peek().is_some()
        && consumers.all(|(_, ledger)| !ledger.needs(Seq(seq), &message.subject))
}
