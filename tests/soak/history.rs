//! What the clients and the operator saw. The load only records it, and the checker only reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use levee_tests::sites::Side;

#[derive(Default)]
pub(crate) struct History {
    /// By id, which is unique in the run.
    pub(crate) writes: BTreeMap<String, Write>,
    pub(crate) deliveries: Vec<Delivery>,
    /// When the server first confirmed the ack of each message.
    pub(crate) confirmed: BTreeMap<String, Moment>,
    pub(crate) reads: Vec<Read>,
    pub(crate) conflicts: Vec<Conflict>,
    /// By name, the consumers that a client has created under load and not begun to delete.
    pub(crate) durables: BTreeMap<String, Durable>,
    pub(crate) rollbacks: Vec<Rollback>,
    /// When a server was cut off or resumed. Its leaders may have been replaced without knowing it.
    pub(crate) stale_leaders: Vec<Moment>,
    /// The messages that `levee site rejoin` has set aside, by their former stream and their id.
    pub(crate) diverged: BTreeSet<(Name, String)>,
}

/// A stream of an account.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Name {
    pub(crate) account: &'static str,
    pub(crate) stream: &'static str,
}

/// The site that a client talked to, and the time since the start of the run.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) site: Side,
    pub(crate) at: Duration,
}

pub(crate) struct Write {
    pub(crate) stream: Name,
    pub(crate) subject: String,
    pub(crate) payload: Bytes,
    /// The ids of the atomic batch that it is a part of.
    pub(crate) batch: Vec<String>,
    pub(crate) sent: Moment,
    /// Empty if the outcome is unknown. QoS 2 has two acknowledgements.
    pub(crate) acks: Vec<Moment>,
    /// The sequence in its PubAck.
    pub(crate) seq: Option<u64>,
    pub(crate) removal: Option<Removal>,
}

/// A client's delete or purge.
#[derive(Clone, Copy)]
pub(crate) enum Removal {
    Requested,
    Confirmed(Moment),
}

pub(crate) struct Delivery {
    pub(crate) stream: Name,
    pub(crate) id: String,
    /// Webhooks and MQTT clients see none.
    pub(crate) seq: Option<u64>,
    pub(crate) payload: Bytes,
    pub(crate) received: Moment,
}

/// A get of a key by its only writer.
pub(crate) struct Read {
    pub(crate) stream: Name,
    /// The id of the last write before the get.
    pub(crate) written: String,
    pub(crate) found: Option<String>,
    pub(crate) received: Moment,
}

/// A response that contradicts an earlier one, such as a failed compare-and-set of a key's only writer.
pub(crate) struct Conflict {
    pub(crate) stream: Name,
    pub(crate) what: String,
    pub(crate) earlier: Moment,
    pub(crate) later: Moment,
}

pub(crate) struct Durable {
    pub(crate) stream: Name,
    pub(crate) created: Moment,
    /// The PubAck of the next message in its stream.
    pub(crate) followed: Moment,
}

/// An operation after which the manual allows the state of a site to be an earlier one.
#[derive(Clone, Copy)]
pub(crate) struct Rollback {
    pub(crate) cause: Cause,
    pub(crate) site: Side,
    /// The operator saw that all earlier writes had reached the standbys, the surviving server or the backup.
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Cause {
    PowerCut,
    ZeroLossPromotion,
    Promotion,
    Recovery,
    Restore,
}

/// What a client reads from the streams of a site.
pub(crate) type Contents = BTreeMap<Name, Snapshot>;

#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) messages: Vec<Stored>,
    pub(crate) last_seq: u64,
    /// The consumers, each with its number of pending and unacked messages.
    pub(crate) consumers: BTreeMap<String, u64>,
}

#[derive(Clone, Eq, PartialEq)]
pub(crate) struct Stored {
    pub(crate) seq: u64,
    pub(crate) subject: String,
    /// The id of the write that it is, or that it was derived from.
    pub(crate) id: String,
    pub(crate) payload: Bytes,
}

/// Whether the consumers with dead letters reject a message.
pub(crate) fn is_poison(id: &str) -> bool {
    id.ends_with(['3', '7'])
}

impl Write {
    pub(crate) fn new(stream: Name, subject: &str, payload: Bytes, sent: Moment) -> Self {
        let subject = subject.to_owned();
        Self { stream, subject, payload, batch: Vec::new(), sent, acks: Vec::new(), seq: None, removal: None }
    }
}

impl fmt::Display for Write {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "sent {:?}, acknowledged {:?}, sequence {:?}", self.sent, self.acks, self.seq)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} > {}", self.account, self.stream)
    }
}

impl fmt::Debug for Moment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "in {} at {:.3} s", self.site.name(), self.at.as_secs_f64())
    }
}
