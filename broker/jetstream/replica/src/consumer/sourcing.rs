//! What an origin tells a mirror or source that reads through the client protocol about itself.

use levee_broker_core::mirror::terms;
use levee_broker_core::stream::StreamMachine;
use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::site::terms::{TermReport, Terms};
use levee_protocol::api::stream_source::short_hash;
use levee_protocol::feed::Lineage;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::stream::Replica;

/// The metadata key of the origin's lineage. It is in the responses to such a reader, and is not stored.
const LINEAGE_KEY: &str = "_levee.origin.lineage";
/// Likewise, the key of its [`Extent`].
const EXTENT_KEY: &str = "_levee.origin.extent";
/// Likewise, the key of its [`TermReport`]. The value is empty while a restore may yet change that.
const TERMS_KEY: &str = "_levee.origin.terms";

/// What a reader needs to know of an origin that is another stream than before.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub struct Extent {
    /// The last sequence that it has restored from an archive, or 0.
    pub restored_to: u64,
    /// Its first sequence.
    pub first_seq: u64,
    /// Its last sequence.
    pub last_seq: u64,
}

/// How many terms a reader asks for. A response above its server's `max_payload` would close a leaf link.
#[doc(hidden)]
pub fn terms_within(max_payload: u64) -> u64 {
    const TERM_BYTES: u64 = 64;
    // Besides half of the rest, for the consumer's info and the lineage.
    const RESERVED_BYTES: u64 = 2048;
    max_payload.saturating_sub(RESERVED_BYTES) / 2 / TERM_BYTES
}

/// Adds the stream's lineage, its extent and its latest `count` terms to the response that creates or resets a reader's consumer.
#[doc(hidden)]
pub fn show_origin(config: &mut ConsumerConfig, replica: &Replica, count: Option<usize>) {
    let raft_term = replica.group().leadership().borrow().raft_term;
    let answer = replica.read(|machine, _| {
        show_lineage(config, machine);
        terms::respond(machine, &FetchRequest::default(), raft_term)
    });
    let Some((answer, count)) = answer.zip(count) else { return };
    let shown = terms::report_in(&answer).map(|report| {
        let (all, mut latest) = (report.terms.as_slice(), Terms::default());
        all[all.len().saturating_sub(count)..].iter().for_each(|term| latest.begin(*term));
        serde_json::to_string(&TermReport { terms: latest, lineage: None, ..report }).expect("it has no maps")
    });
    config.metadata.insert(TERMS_KEY.to_owned(), shown.unwrap_or_default());
}

/// The response to a request for the origin's terms, if it shows any. `lineage` has the identity by which the reader knows it.
#[doc(hidden)]
pub fn shown_terms(config: &ConsumerConfig, lineage: Option<Lineage>) -> Option<FetchAnswer> {
    let shown = config.metadata.get(TERMS_KEY)?;
    if shown.is_empty() {
        return Some(FetchAnswer { elsewhere: true, ..FetchAnswer::default() });
    }
    let report = TermReport { lineage: Some(lineage?), ..serde_json::from_str::<TermReport>(shown).ok()? };
    Some(FetchAnswer { block: serde_json::to_vec(&report).ok()?.into(), ..FetchAnswer::default() })
}

/// Adds only the lineage and the extent.
pub fn show_lineage(config: &mut ConsumerConfig, machine: &StreamMachine) {
    let lineage = serde_json::to_string(&machine.lineage()).expect("it has no maps");
    config.metadata.insert(LINEAGE_KEY.to_owned(), lineage);
    let extent = Extent {
        restored_to: machine.restored_to(),
        first_seq: machine.first_seq().0,
        last_seq: machine.last_seq().0,
    };
    config.metadata.insert(EXTENT_KEY.to_owned(), serde_json::to_string(&extent).expect("it has no maps"));
}

/// The lineage in an origin's response. nats-server and earlier releases show none.
pub fn shown_lineage(config: &ConsumerConfig) -> Option<Lineage> {
    serde_json::from_str(config.metadata.get(LINEAGE_KEY)?).ok()
}

/// The extent in an origin's response. nats-server and releases up to the third show none.
pub fn shown_extent(config: &ConsumerConfig) -> Option<Extent> {
    serde_json::from_str(config.metadata.get(EXTENT_KEY)?).ok()
}

/// The identity of a stream for a source that reads through the client protocol, as nats-server derives it.
pub fn incarnation_id(created: Timestamp) -> String {
    short_hash(&created.0.to_string())
}
