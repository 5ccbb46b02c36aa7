//! What an origin and a mirror or source that reads through the client protocol tell each other, beyond what nats-server does.

use levee_broker_core::mirror::{server, terms};
use levee_broker_core::stream::StreamMachine;
use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::site::terms::TermReport;
use levee_protocol::api::stream_source::short_hash;
use levee_protocol::feed::Lineage;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

/// The metadata key of the origin's lineage. It is in the responses to such a reader, and is not stored.
const LINEAGE_KEY: &str = "_levee.origin.lineage";
/// Likewise, the key of its [`Extent`].
const EXTENT_KEY: &str = "_levee.origin.extent";
/// Likewise, the key of its [`TermReport`]. The value is `null` while a restore may yet change that.
const TERMS_KEY: &str = "_levee.origin.terms";
/// The key of a [`ReaderStart`] in a request. Levee does not store it.
const START_KEY: &str = "_levee.reader.start";

/// What a reader needs to know of an origin that is another stream than before.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub struct Extent {
    /// The last sequence that it has restored from an archive, or 0.
    pub restored_to: u64,
    /// See [`server::began_at`].
    pub began_at: u64,
    /// Its first sequence.
    pub first_seq: u64,
    /// Its last sequence.
    pub last_seq: u64,
}

/// Where a reader was told to begin, and the stream that it has read since.
#[derive(Deserialize, Serialize)]
pub struct ReaderStart {
    /// The identity of that stream.
    pub identity: String,
    /// The start sequence.
    pub seq: u64,
    /// The start time, if it was given one.
    pub time: Option<i64>,
}

impl ReaderStart {
    /// Adds it to a request.
    pub fn add_to(&self, config: &mut ConsumerConfig) {
        config.metadata.insert(START_KEY.to_owned(), serde_json::to_string(self).expect("it has no maps"));
    }

    /// Takes it out of a request. `None` if the reader has read another stream than this one.
    pub fn take(config: &mut ConsumerConfig, origin: &StreamMachine) -> Option<Self> {
        let start: Self = serde_json::from_str(&config.metadata.remove(START_KEY)?).ok()?;
        // A mirror knows the first, and a source the second.
        let identities = [origin.site().lineage().identity, incarnation_id(Timestamp(origin.site().born()))];
        identities.contains(&start.identity).then_some(start)
    }
}

/// Adds a page of the stream's terms to a response, if the stream offers any.
pub fn show_terms(config: &mut ConsumerConfig, machine: &StreamMachine, raft_term: u64, end: u64) {
    if !terms::are_offered(machine) {
        return;
    }
    let report = (!terms::are_pending(machine)).then(|| TermReport {
        terms: terms::page(machine.site().terms(), end),
        lineage: None,
        ..machine.site().term_report(raft_term)
    });
    config.metadata.insert(TERMS_KEY.to_owned(), serde_json::to_string(&report).expect("it has no maps"));
}

/// Whether an origin's response is about its terms too. Those of nats-server are not.
pub fn offers_terms(config: &ConsumerConfig) -> bool {
    config.metadata.contains_key(TERMS_KEY)
}

/// The page of terms in an origin's response.
pub fn shown_terms(config: &ConsumerConfig) -> Option<TermReport> {
    serde_json::from_str(config.metadata.get(TERMS_KEY)?).ok()
}

/// Adds the stream's lineage and its extent to the response that creates or resets a reader's consumer.
pub fn show_lineage(config: &mut ConsumerConfig, machine: &StreamMachine) {
    let lineage = serde_json::to_string(&machine.site().lineage()).expect("it has no maps");
    config.metadata.insert(LINEAGE_KEY.to_owned(), lineage);
    let extent = Extent {
        restored_to: machine.restored_to(),
        began_at: server::began_at(machine),
        first_seq: machine.first_seq().0,
        last_seq: machine.last_seq().0,
    };
    config.metadata.insert(EXTENT_KEY.to_owned(), serde_json::to_string(&extent).expect("it has no maps"));
}

/// The lineage in an origin's response. nats-server shows none.
pub fn shown_lineage(config: &ConsumerConfig) -> Option<Lineage> {
    serde_json::from_str(config.metadata.get(LINEAGE_KEY)?).ok()
}

/// The extent in an origin's response. nats-server shows none.
pub fn shown_extent(config: &ConsumerConfig) -> Option<Extent> {
    serde_json::from_str(config.metadata.get(EXTENT_KEY)?).ok()
}

/// The identity of a stream for a source that reads through the client protocol, as nats-server derives it.
pub fn incarnation_id(created: Timestamp) -> String {
    short_hash(&created.0.to_string())
}
