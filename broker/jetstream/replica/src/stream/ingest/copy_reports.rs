//! What a destination reports on one source's copies: those that it has rejected for their own size, headers or content, and
//! whether the streams into which it republishes them in turn have stored them (broker/design/streams.md).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::join_all;
use levee_protocol::api::ApiError;
use levee_protocol::ids::GroupId;
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::clock::monotonic;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stream::ingest::Ingest;
use crate::stream::ingest::barrier::{Copies, Report};
use crate::stream::ingest::republishing::{COPY_LIFETIME, REFUSAL_MEMORY};
use crate::stream::{Replica, StreamHost};

/// Far more than the copies that arrive between one and its barrier.
const RECENT_MAX: usize = 65_536;
/// No stream has a longer name, but a client can forge the header.
const NAME_BYTES_MAX: usize = 512;

/// The stream and the sequence of a message that was republished.
type Original = (String, u64);

/// One leader's recent copies from other streams.
#[derive(Default)]
pub(super) struct CopyReports {
    /// Why a copy was rejected.
    rejected: Recent<String>,
    /// The stream into which a copy was republished in turn, and its sequence here.
    relayed: Recent<(GroupId, u64)>,
}

/// A fact about each of the latest copies.
struct Recent<T>(Mutex<Facts<T>>);

struct Facts<T> {
    by_original: BTreeMap<Original, (Instant, T)>,
    by_age: VecDeque<(Instant, Original)>,
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Mutex::new(Facts { by_original: BTreeMap::new(), by_age: VecDeque::new() }))
    }
}

impl<T: Clone> Recent<T> {
    fn insert(&self, original: Original, fact: T) {
        let (now, Facts { by_original, by_age }) = (monotonic(), &mut *self.0.lock());
        let mut is_full = by_age.len() >= RECENT_MAX;
        while let Some((at, old)) =
            by_age.pop_front_if(|(at, _)| std::mem::take(&mut is_full) || *at + COPY_LIFETIME < now)
        {
            // A retry may have replaced the fact.
            if by_original.get(&old).is_some_and(|(latest, _)| *latest == at) {
                by_original.remove(&old);
            }
        }
        by_age.push_back((now, original.clone()));
        by_original.insert(original, (now, fact));
    }

    /// The facts about the copies that a barrier follows, by the sequences of their originals.
    fn of(&self, copies: &Copies, asked_at: Instant) -> BTreeMap<u64, T> {
        let Some(source) = copies.sources.last().filter(|_| copies.first <= copies.last) else {
            return BTreeMap::new();
        };
        let facts = self.0.lock();
        let range = facts.by_original.range((source.clone(), copies.first)..=(source.clone(), copies.last));
        let recent = range.filter(|(_, (at, _))| *at + REFUSAL_MEMORY >= asked_at);
        recent.map(|((_, seq), (_, fact))| (*seq, fact.clone())).collect()
    }
}

impl CopyReports {
    /// Takes the header block of a copy that this stream has rejected.
    pub(super) fn note_rejected(&self, header: &[u8], why: &str) {
        if let [_, Some(original)] = last_originals(header) {
            self.rejected.insert(owned(original), why.to_owned());
        }
    }

    /// Takes the header block of any copy that this stream sends to another.
    pub(super) fn note_sent(&self, header: &[u8], destination: GroupId) {
        if let [Some(original), Some((_, own))] = last_originals(header) {
            self.relayed.insert(owned(original), (destination, own));
        }
    }
}

/// The last two messages that a copy was made of, because each stream of a chain appends its name and sequence.
fn last_originals(header: &[u8]) -> [Option<(&[u8], u64)>; 2] {
    let (mut stream, mut last) = (None, [None, None]);
    for (name, value) in HeaderBlock(header).iter() {
        match name {
            b"Nats-Stream" => stream = Some(value).filter(|name| name.len() <= NAME_BYTES_MAX),
            b"Nats-Sequence" => {
                let seq = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                last = [last[1], stream.take().zip(seq)];
            }
            _ => {}
        }
    }
    last
}

fn owned((stream, seq): (&[u8], u64)) -> Original {
    (String::from_utf8_lossy(stream).into_owned(), seq)
}

impl Ingest {
    /// Reports on copies that this stream has answered. The barrier for them arrived at `asked_at`.
    pub(super) async fn report_on_copies(
        &self,
        host: &Arc<StreamHost>,
        replica: &Replica,
        copies: &Copies,
        asked_at: Instant,
    ) -> Report {
        let (stream, mut rejected) = (replica.assignment(), self.copy_reports.rejected.of(copies, asked_at));
        // In a cycle of streams, the barrier ends where it has been before.
        if !stream.config.confirms_copies() || copies.sources.contains(&stream.config.name) {
            return Ok(rejected);
        }
        let mut relayed = BTreeMap::<GroupId, BTreeMap<u64, u64>>::new();
        for (original, (destination, own)) in self.copy_reports.relayed.of(copies, asked_at) {
            relayed.entry(destination).or_default().insert(own, original);
        }
        let onward = relayed.into_iter().map(|(destination, originals)| {
            let sources = [&copies.sources[..], std::slice::from_ref(&stream.config.name)].concat();
            self.confirm_relayed(host, destination, sources, originals)
        });
        for report in join_all(onward).await {
            rejected.extend(report?);
        }
        Ok(rejected)
    }

    /// Asks the next stream of a chain. `originals` maps this stream's sequences to those of its source.
    async fn confirm_relayed(
        &self,
        host: &Arc<StreamHost>,
        destination: GroupId,
        sources: Vec<String>,
        originals: BTreeMap<u64, u64>,
    ) -> Report {
        let range = originals.keys().next().zip(originals.keys().next_back());
        // Nothing is missing from a stream that is gone.
        let Some((name, (&first, &last))) = host.server.directory().name(destination).zip(range) else {
            return Ok(BTreeMap::new());
        };
        let explain = |why: &str| format!("it republishes into stream '{name}': {why}");
        let stored =
            self.republishing.copies_stored(host, destination, true, Copies { sources, first, last });
        // The source times out first, and this stream must still learn that the retries need their copies.
        let stored = tasks::spawn("confirm relayed copies", stored).await.ok().flatten();
        let stored = stored.ok_or_else(ApiError::not_available)?;
        let rejected =
            stored.map_err(|error| ApiError { description: explain(&error.description), ..error })?;
        let rejected = rejected.unwrap_or_default().into_iter();
        Ok(rejected.filter_map(|(own, why)| Some((*originals.get(&own)?, explain(&why)))).collect())
    }
}
