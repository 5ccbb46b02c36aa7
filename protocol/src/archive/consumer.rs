//! A consumer in an archive: its configuration and its delivery and ack state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::api::ConsumerConfig;
use crate::api::message::{base64, from_base64};
use crate::ids::Seq;

/// The document of one consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ArchivedConsumer {
    /// Its configuration.
    pub config: ConsumerConfig,
    /// Its delivery and ack state.
    pub state: ConsumerState,
}

/// A consumer's delivery and ack state, in nats-server's format.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ConsumerState {
    /// The last delivery.
    pub delivered: SequencePair,
    /// Everything up to here is settled.
    pub ack_floor: SequencePair,
    /// Delivered and not settled, by stream sequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<BTreeMap<u64, Pending>>,
    /// How often messages were redelivered, by stream sequence. Those that are not pending any more were
    /// delivered as often as allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redelivered: Option<BTreeMap<u64, u64>>,
    /// Messages that were chosen when the consumer was created. nats-server has no such field and ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<Chosen>,
    /// The exact state of a consumer with lanes. A server that ignores it finds the consumer before its oldest undelivered message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lanes: Option<Box<Lanes>>,
}

/// The state of a consumer that has undelivered messages below its position.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Lanes {
    /// Everything but those messages.
    pub state: ConsumerState,
    /// Their sequences, packed as in the consumer's ledger.
    #[serde(serialize_with = "base64", deserialize_with = "from_base64")]
    pub deferred: Vec<u8>,
}

/// A consumer sequence and a stream sequence.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct SequencePair {
    /// Number of the delivery.
    pub consumer_seq: u64,
    /// Sequence of the message.
    pub stream_seq: Seq,
}

/// A delivery that is not settled.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// Number of the delivery.
    #[serde(rename = "Sequence")]
    pub sequence: u64,
    /// When, in nanoseconds.
    #[serde(rename = "Timestamp")]
    pub ts: i64,
}

/// Messages that were chosen when a consumer was created and are not delivered yet.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Chosen {
    /// Their sequences.
    pub seqs: Vec<Seq>,
    /// Normal delivery resumes after this sequence.
    pub resume: Seq,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_reads_as_nats_server_writes_it() {
        let text = r#"{"config":{"durable_name":"c","ack_policy":"explicit"},"state":{"delivered":{"consumer_seq":7,"stream_seq":5},"ack_floor":{"consumer_seq":2,"stream_seq":2},"pending":{"3":{"Sequence":3,"Timestamp":1700000000000000000}},"redelivered":{"3":1}}}"#;

        let read: ArchivedConsumer = serde_json::from_str(text).unwrap();

        assert_eq!(read.state.delivered, SequencePair { consumer_seq: 7, stream_seq: Seq(5) });
        let pending = Pending { sequence: 3, ts: 1_700_000_000_000_000_000 };
        assert_eq!(read.state.pending, Some(BTreeMap::from([(3, pending)])));
        let again = serde_json::to_string(&read).unwrap();
        assert_eq!(serde_json::from_str::<ArchivedConsumer>(&again).unwrap(), read);
        assert!(again.contains(r#""pending":{"3":{"Sequence":3"#), "{again}");
    }
}
