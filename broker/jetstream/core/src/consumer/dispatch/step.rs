//! The actions that a dispatcher requests from its driver.

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::{Nanos, Timestamp};

use crate::consumer::notice::Notice;

/// The next action to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send a message.
    Deliver(Delivery),
    /// Send a status.
    Notify(Notice),
    /// Publish an advisory.
    Advisory(Advisory),
    /// The consumer was unused for its `inactive_threshold`: propose its deletion.
    Inactive,
    /// Nothing to do before this time, unless new input arrives; `None` means no timer.
    Sleep(Option<Timestamp>),
}

/// A message for a client.
#[derive(Clone, Debug, PartialEq)]
pub struct Delivery {
    /// The inbox of a pull request, or the deliver subject. The message itself carries the record's subject.
    pub to: Bytes,
    /// The record to send. With `headers_only`, its payload is already removed.
    pub record: Record,
    /// 1 for the first time this message is sent.
    pub attempt: u64,
    /// The consumer sequence of the delivery.
    pub consumer_seq: u64,
    /// Whether the ack subject has the consumer sequence, and not 0.
    pub is_numbered: bool,
    /// Matching messages not delivered yet, after this one.
    pub pending: u64,
}

/// An event about one message, or about a priority group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Advisory {
    /// The consumer was paused or resumed.
    Paused {
        /// Whether it is paused now.
        paused: bool,
        /// The end of the pause.
        until: Timestamp,
    },
    /// A message reached `max_deliver`.
    MaxDeliveries {
        /// The stream sequence of the message.
        stream_seq: Seq,
        /// The delivery count.
        deliveries: u64,
    },
    /// A client sent a nak.
    Naked {
        /// The consumer sequence of the delivery.
        consumer_seq: u64,
        /// The stream sequence of the message.
        stream_seq: Seq,
        /// The delivery count.
        deliveries: u64,
    },
    /// A message will not be redelivered although it was not acked.
    Terminated {
        /// The consumer sequence of the delivery.
        consumer_seq: u64,
        /// The stream sequence of the message.
        stream_seq: Seq,
        /// The delivery count.
        deliveries: u64,
        /// The reason given by the client, or by the stream that removed the message.
        reason: String,
    },
    /// An ack was sampled.
    Sampled {
        /// The consumer sequence of the delivery.
        consumer_seq: u64,
        /// The stream sequence of the message.
        stream_seq: Seq,
        /// The delivery count.
        deliveries: u64,
        /// The time from delivery to ack.
        ack_time: Nanos,
    },
    /// A client was pinned in a priority group.
    Pinned {
        /// The group.
        group: String,
        /// The pin id that the client sends from now on.
        id: String,
    },
    /// A client was unpinned from a priority group.
    Unpinned {
        /// The group.
        group: String,
        /// The reason for the unpin.
        reason: UnpinReason,
    },
}

/// The reason why a pin ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UnpinReason {
    /// An unpin request, or an update that removed the pin's policy or group.
    Admin,
    /// No request arrived within the consumer's `priority_timeout`.
    Timeout,
}

/// Whether and when to reply to an ack that has a reply subject.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Confirm {
    /// Do not reply.
    #[default]
    No,
    /// Reply with "no responders", because the consumer takes no acks.
    NoResponders,
    /// Reply immediately, because nothing needs to be persisted.
    Now,
    /// Reply when all progress up to and including the next `take_progress` is applied.
    AfterProgress,
}

/// The actions that result from an ack.
#[derive(Debug, Default, PartialEq)]
pub struct AckOutcome {
    /// Whether and when to reply with an empty message.
    pub confirm: Confirm,
    /// Advisories to publish.
    pub advisories: Vec<Advisory>,
    /// For `+NXT`, the body of a pull request whose inbox is the ack's reply subject. There is no other
    /// reply.
    pub next: Option<Bytes>,
}
