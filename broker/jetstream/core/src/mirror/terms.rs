//! Notices that an origin has returned from an older copy of its store to the messages that it had lost, through a restore or on its
//! former disk (broker/design/mirrors.md). Feature level 5.
//!
//! Those messages are earlier than the reader's [witness](super::witness). So a reader asks for the origin's terms when it attaches,
//! and records each before it stores a message of it. It goes back if the origin has an earlier term in the place of one of them.

use levee_protocol::api::site::IMPORT_SITE;
pub use levee_protocol::api::site::terms::{LATEST, PAGE_KEY};
use levee_protocol::api::site::terms::{TERMS_MAX, Term, TermReport, Terms};
use levee_protocol::command::OriginClaim;
use levee_protocol::history::Fork;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::record::{Block, BlockBuilder};
use levee_protocol::time::Timestamp;

use super::Ancestry;
use super::server::empty_response;
use crate::stream::StreamMachine;
use crate::stream::mirror::{ORIGIN_CLAIM, Origin};

/// The [`FetchRequest::until`] that asks for the terms. An origin that has none to offer takes it for no bound, and sends messages.
pub const REQUEST: u64 = u64::MAX;

/// The consumer metadata in which a source says which sequence it needs next, so that the origin lets it go back before the start of
/// its consumer. Levee does not store it.
pub const NEXT_KEY: &str = "_levee.reader.next";

/// The consumer metadata in which a reader names the first sequence that it lacks, or 0, so that the origin can move its durable
/// back. The consumer's start may be earlier than that. Levee does not store it.
pub const FROM_KEY: &str = "_levee.reader.from";

/// How many terms a full page has. Pages are small, because a response above any `max_payload` on its way would close a leaf
/// link. The latest shares its response with the consumer's info and the lineage.
#[must_use]
pub const fn page_size(end: u64) -> usize {
    if end == LATEST { 3 } else { 16 }
}

/// The last terms whose [`Term::after_seq`] is at most `end`.
#[must_use]
pub fn page(terms: &Terms, end: u64) -> Terms {
    let all = terms.as_slice();
    let earlier = &all[..all.partition_point(|term| term.after_seq <= end)];
    earlier[earlier.len().saturating_sub(page_size(end))..].iter().copied().collect()
}

/// A reader stores the terms like the positions of further sources, under its key with one of these prefixes. The second serves
/// when the origin is created again, because a restore may bring the former stream back.
const PREFIXES: [&str; 2] = [" t ", " u "];

/// How many terms a stream records of all its origins, unless that leaves fewer than [`RECORDED_MIN`] for each.
const RECORDED_MAX: usize = 4096;
const RECORDED_MIN: usize = 16;
/// The size limit of a record: an identity, and as many terms as an origin has.
pub(crate) const RECORD_BYTES_MAX: usize = 17 << 10;

/// The keys of a reader's recorded terms.
pub(crate) fn keys(source: &str) -> [String; 2] {
    PREFIXES.map(|prefix| format!("{prefix}{source}"))
}

/// The terms that a reader has recorded of one stream. A position has no room for so many forks, so they follow its identity.
struct Record {
    key: String,
    identity: String,
    /// The `epoch` of each is the reader's position when it learned of the term. Up to there it has the messages that the term
    /// replaced.
    terms: Vec<Fork>,
    /// The nonce of the origin's history. The terms say nothing of a position in another one.
    history: i64,
}

impl Record {
    fn read(reader: &StreamMachine, key: String) -> Self {
        let stored = reader.source(&key);
        let mut words = stored.identity.split(' ');
        let identity = words.next().unwrap_or_default().to_owned();
        let terms = words.filter_map(|word| word.parse::<Fork>().ok()).collect();
        Self { key, identity, terms, history: stored.witness }
    }

    fn into_block(self, now: Timestamp) -> Block {
        let words: Vec<String> =
            std::iter::once(self.identity).chain(self.terms.iter().map(Fork::to_string)).collect();
        let identity = Ancestry::Whole(Vec::new()).label(&words.join(" "));
        let claim =
            OriginClaim { source: self.key, identity, witness: self.history, ..OriginClaim::default() };
        let mut block = BlockBuilder::default();
        block.push_flagged(ORIGIN_CLAIM, b"", b"", &claim.encode());
        block.finish(now)
    }
}

/// Whether a key is that of recorded terms.
pub(crate) fn is_key(key: &str) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether an origin offers its terms. A mirror does not, because on any store it gives a sequence to the same message.
#[must_use]
pub fn are_offered(origin: &StreamMachine) -> bool {
    origin.site().origin_config().is_some_and(|config| config.mirror.is_none())
}

/// Whether a restore may yet bring the sequences in question, so that a reader must ask again.
#[must_use]
pub fn are_pending(origin: &StreamMachine) -> bool {
    origin.config().is_some_and(|config| config.standby_of() == Some(IMPORT_SITE))
        && origin.site().lineage().promotions.last().is_some_and(|mark| mark.is_rollback)
}

/// On the origin: the response to a request for its terms, if it offers any.
#[must_use]
pub fn respond(origin: &StreamMachine, request: &FetchRequest, raft_term: u64) -> Option<FetchAnswer> {
    if !are_offered(origin) {
        return None;
    }
    if are_pending(origin) {
        return Some(FetchAnswer { elsewhere: true, ..FetchAnswer::default() });
    }
    let block = serde_json::to_vec(&origin.site().term_report(raft_term)).ok()?.into();
    Some(FetchAnswer {
        block,
        through: request.from.saturating_sub(1),
        ..empty_response(origin, request.from)
    })
}

/// On the reader: the report, if that is what the origin has responded with.
#[must_use]
pub fn report_in(answer: &FetchAnswer) -> Option<TermReport> {
    let is_report = answer.seqs.is_empty() && !answer.block.is_empty();
    is_report.then(|| serde_json::from_slice(&answer.block).ok()).flatten()
}

/// What a reader does about a report, in this order.
#[derive(Debug, Default)]
pub struct Comparison {
    /// If its position is void: the arguments for [`Copier::reposition`](super::Copier::reposition).
    pub reposition: Option<(Origin, u64)>,
    /// The block that records the terms, if they have changed.
    pub record: Option<Block>,
    /// Whether the origin has had so many leaders that a fork may precede the terms that both sides still know.
    pub is_inconclusive: bool,
}

/// On the reader: compares the report of the origin that has this key with the recorded terms.
#[must_use]
pub fn compare(reader: &StreamMachine, key: &str, report: &TermReport, now: Timestamp) -> Comparison {
    let Some(lineage) = &report.lineage else { return Comparison::default() };
    let has = reader.source(key);
    let [first, second] = keys(key).map(|key| Record::read(reader, key));
    let is_of_origin = |known: &Origin| known.identity == lineage.identity;
    let is_first_in_use = !has.identity.is_empty() && first.identity == has.identity && !is_of_origin(&has);
    let recorded = if second.identity == lineage.identity || is_first_in_use { second } else { first };
    let seen: &[Fork] = if recorded.identity == lineage.identity { recorded.terms.as_slice() } else { &[] };
    let origins = reader.config().map_or(1, |config| config.sources.len().max(1));
    let count = (RECORDED_MAX / origins).max(RECORDED_MIN);

    let known = std::iter::once(has.clone()).chain(reader.earlier_positions(key)).find(is_of_origin);
    let (mut seq, mut reposition, mut is_inconclusive) = (0, None, false);
    if let Some(known) = known
        && let Some(history) = known.ancestry.history_in(lineage)
    {
        let is_comparable = history.last_fork().nonce == recorded.history;
        seq = lineage.locate(&history.at(known.seq)).resume_after(known.seq);
        is_inconclusive = is_comparable && seq > 0 && are_apart(seen, count, &report.terms);
        if let Some(lost) = replaced(seen, report, seq).filter(|_| is_comparable) {
            seq = lost.after_seq.max(lost.epoch).min(report.last_seq);
            let known = Origin { witness: lost.nonce.saturating_sub(1), ..known };
            // A claim for another stream takes over nothing of the present position.
            let entered = Origin { seq: 0, created: has.created.saturating_add(1), ..known.clone() };
            reposition = Some((if is_of_origin(&has) { known } else { entered }, seq));
        }
    }

    let terms = report.terms.as_slice();
    let terms = &terms[..terms.partition_point(|term| term.after_seq < report.last_seq)];
    let forks = terms[terms.len().saturating_sub(count)..].iter().map(|&Term { after_seq, at }| {
        let earlier = seen.iter().find(|one| (one.after_seq, one.nonce) == (after_seq, at));
        Fork { epoch: earlier.map_or(seq, |one| one.epoch), nonce: at, after_seq, removed: 0 }
    });
    let (terms, history): (Vec<Fork>, i64) = (forks.collect(), lineage.history().last_fork().nonce);
    let has_changed = terms != seen || (history != recorded.history && !terms.is_empty());
    let next = Record { key: recorded.key, identity: lineage.identity.clone(), terms, history };
    let record = has_changed.then(|| next.into_block(now));
    Comparison { reposition, record, is_inconclusive }
}

/// Whether a record of at most `count` terms shares none with the origin, and either has had to forget some.
fn are_apart(seen: &[Fork], count: usize, terms: &Terms) -> bool {
    let is_shared =
        |term: &Fork| terms.as_slice().contains(&Term { after_seq: term.after_seq, at: term.nonce });
    let has_forgotten = seen.len() >= count.min(TERMS_MAX) || terms.as_slice().len() >= TERMS_MAX;
    has_forgotten && !seen.is_empty() && !seen.iter().any(is_shared)
}

/// The first term before `seq` in whose place the origin has an earlier one. The witness deals with a later one.
fn replaced(seen: &[Fork], report: &TermReport, seq: u64) -> Option<Fork> {
    let mut read = seen.iter().copied().filter(|term| term.after_seq < seq.min(report.last_seq));
    read.find(|term| report.terms.of(term.after_seq + 1).is_some_and(|other| other.at < term.nonce))
}
