//! The result of a command: message store changes, a reply, and events for the leader.

use levee_protocol::api::erasure::Selection;
use levee_protocol::api::{ApiError, ConsumerConfig};
use levee_protocol::command::tier::ObjectId;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::summary::page::SummaryPage;
use levee_protocol::time::Timestamp;
use levee_protocol::transaction::Ended;

use super::messages::Removals;

/// The result of one command.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Changes to apply to the message store, in order.
    pub changes: Vec<Change>,
    /// The reply to the proposer.
    pub reply: Reply,
    /// Events for the leader's consumers and advisories.
    pub events: Vec<Event>,
    /// The removed messages whose bytes the store must overwrite, ascending.
    pub erased: Vec<Seq>,
    /// The store must also overwrite all selected messages that are removed by now, however long ago.
    pub overwritten: Vec<Selection>,
}

impl Outcome {
    /// An outcome with only a reply.
    pub(super) fn reply(reply: Reply) -> Self {
        Self { changes: Vec::new(), reply, events: Vec::new(), erased: Vec::new(), overwritten: Vec::new() }
    }

    /// An outcome for an adopted configuration and the removals it caused.
    pub(super) fn configured(removals: Removals) -> Self {
        let mut outcome = Self::removed(removals, Reply::Configured);
        outcome.events.insert(0, Event::Configured);
        outcome
    }

    /// An outcome with removals and a reply.
    pub(super) fn removed(removals: Removals, reply: Reply) -> Self {
        let mut outcome = Self::reply(reply);
        outcome.remove(removals);
        outcome
    }

    /// An outcome with the accepted records of a block of `count` records, removals and a reply.
    pub(super) fn stored(
        first_seq: Seq,
        count: u32,
        accepted: &[u32],
        removals: Removals,
        reply: Reply,
    ) -> Self {
        let mut outcome = Self::reply(reply);
        if !accepted.is_empty() {
            let holes = if accepted.len() == count as usize { Vec::new() } else { holes(count, accepted) };
            outcome.changes.push(Change::Stored { first_seq, holes });
            let last = Seq(first_seq.0 + accepted.len() as u64 - 1);
            outcome.events.push(Event::Appended { first: first_seq, last });
        }
        outcome.remove(removals);
        outcome
    }

    pub(super) fn remove(&mut self, removals: Removals) {
        for (first, last) in removals.runs {
            let (first, last) = (Seq(first), Seq(last));
            self.changes.push(Change::Removed { first, last });
            self.events.push(Event::Removed { first, last });
        }
    }
}

fn holes(count: u32, accepted: &[u32]) -> Vec<u32> {
    let mut accepted = accepted.iter().copied().peekable();
    (0..count).filter(|position| accepted.next_if_eq(position).is_none()).collect()
}

/// A change of the message store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Change {
    /// The records of the command's block at positions `0..count` except `holes`, in order, got consecutive
    /// sequences from `first_seq`. Sequences before it that were never stored stay empty.
    Stored {
        /// Sequence of the first accepted record.
        first_seq: Seq,
        /// Positions of records that were not accepted, ascending.
        holes: Vec<u32>,
    },
    /// This inclusive range of sequences, all previously live, was removed.
    Removed {
        /// First sequence.
        first: Seq,
        /// Last sequence.
        last: Seq,
    },
    /// The messages of this inclusive range are in the tier, and the store keeps only this summary of them.
    Tiered {
        /// First sequence.
        first: Seq,
        /// Last sequence.
        last: Seq,
        /// Replaces the range's earlier summary. Empty if no message is left.
        summary: Vec<SummaryPage>,
    },
}

/// The reply to a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// No reply is expected.
    None,
    /// One reply per record of the block, in order.
    Publish(Vec<PublishReply>),
    /// The number of messages purged.
    Purged(u64),
    /// The message was removed.
    Deleted,
    /// The consumer exists as requested.
    Consumer(Box<ConsumerCreated>),
    /// The consumer was removed.
    ConsumerDeleted,
    /// The consumer is paused, or resumed if `until` is `Timestamp::ZERO`.
    Paused {
        /// The end of the pause.
        until: Timestamp,
    },
    /// The consumer was reset.
    Reset {
        /// The next sequence it considers for delivery.
        seq: Seq,
    },
    /// The configuration was adopted.
    Configured,
    /// The tier's epoch that has begun.
    TierEpoch(u64),
    /// The transaction has ended, now or before.
    TransactionEnded(Ended),
    /// The command was rejected; nothing changed.
    Rejected(ApiError),
}

/// The reply to one publish.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PublishReply {
    /// Stored under this sequence.
    Stored {
        /// Its sequence.
        seq: Seq,
        /// The subject's previous last sequence, or 0 if it had none. `None` if the message was not retained
        /// because no consumer is interested in it.
        before: Option<Seq>,
    },
    /// A message with this id was stored within the duplicate window.
    Duplicate {
        /// Sequence of that message.
        seq: Seq,
    },
    /// Not evaluated, because an earlier message of its chain was rejected.
    Skipped,
    /// Not stored, because the record that the leader wrote no longer matches the state.
    Outdated,
    /// The message was rejected.
    Rejected(ApiError),
}

/// The result of creating or updating a consumer.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsumerCreated {
    /// Its name.
    pub name: ConsumerName,
    /// Whether it was created rather than updated.
    pub created: bool,
}

/// A change to the stream. Events are emitted in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Messages were stored.
    Appended {
        /// First sequence.
        first: Seq,
        /// Last sequence.
        last: Seq,
    },
    /// Messages were removed, or a mirror skipped sequences that its origin does not have.
    Removed {
        /// First sequence.
        first: Seq,
        /// Last sequence.
        last: Seq,
    },
    /// A consumer was created.
    ConsumerCreated {
        /// The consumer's name.
        name: ConsumerName,
    },
    /// A consumer was reconfigured, paused, resumed or reset.
    ConsumerUpdated {
        /// The consumer's name.
        name: ConsumerName,
    },
    /// A consumer was deleted.
    ConsumerDeleted {
        /// The consumer's name.
        name: ConsumerName,
        /// Its last configuration.
        config: Box<ConsumerConfig>,
    },
    /// The stream's configuration changed.
    Configured,
    /// An object left the manifest, and may be deleted from the tier.
    ObjectDropped(ObjectId),
    /// An open transaction was committed or aborted.
    TransactionEnded,
    /// The last stable sequence has passed messages that were held back.
    Released,
    /// The limits wait for triggers from another sequence on, so a tick may be due.
    TriggersMoved,
}
