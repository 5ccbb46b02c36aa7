//! What a destination reports on one source's copies: those that it has rejected for their own size, headers or content, and
//! whether the streams into which it republishes them in turn have stored them (broker/design/streams.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use levee_protocol::api::ApiError;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::clock::monotonic;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stream::ingest::Ingest;
use crate::stream::ingest::barrier::{Copies, Report};
use crate::stream::ingest::republishing::{COPY_LIFETIME, REFUSAL_MEMORY};
use crate::stream::{Replica, StreamHost};

/// More than a source has in flight. Further rejections are only counted.
const REJECTED_MAX: usize = 32_768;
/// No stream has a longer name, but a client can forge the header.
const NAME_BYTES_MAX: usize = 512;

/// One leader's recent copies from other streams.
#[derive(Default)]
pub(super) struct CopyReports(Mutex<State>);

#[derive(Default)]
struct State {
    /// When and why a copy was rejected, by the stream and sequence of its original.
    rejected: BTreeMap<(String, Seq), (Instant, String)>,
    /// By destination, when copies were last republished to it, and the range of their sequences here.
    relayed: BTreeMap<GroupId, (Instant, Seq, Seq)>,
}

impl CopyReports {
    /// Takes the header block of each rejected copy, and the reason.
    pub(super) fn note_rejected<'a>(&self, copies: impl IntoIterator<Item = (&'a [u8], &'a str)>) {
        let (now, rejected) = (monotonic(), &mut self.0.lock().rejected);
        if rejected.len() >= REJECTED_MAX {
            rejected.retain(|_, (at, _)| now < *at + COPY_LIFETIME);
        }
        let room = REJECTED_MAX.saturating_sub(rejected.len());
        let copies =
            copies.into_iter().filter_map(|(header, why)| Some((original(header)?, (now, why.to_owned()))));
        rejected.extend(copies.take(room));
    }

    /// Records that a block with copies was republished into these streams.
    pub(super) fn note_relayed(&self, destinations: &BTreeSet<GroupId>, (first, last): (Seq, Seq)) {
        let (now, relayed) = (monotonic(), &mut self.0.lock().relayed);
        relayed.retain(|_, (at, ..)| now < *at + COPY_LIFETIME);
        for destination in destinations {
            let known = relayed.entry(*destination).or_insert((now, first, last));
            *known = (now, known.1.min(first), known.2.max(last));
        }
    }

    fn relayed_since(&self, since: Instant) -> Vec<(GroupId, Seq, Seq)> {
        let state = self.0.lock();
        let recent = state.relayed.iter().filter(|(_, (at, ..))| *at + REFUSAL_MEMORY >= since);
        recent.map(|(destination, (_, first, last))| (*destination, *first, *last)).collect()
    }

    fn rejected_since(&self, copies: &Copies, since: Instant) -> BTreeMap<u64, String> {
        let Some(source) = copies.sources.last().filter(|_| copies.first <= copies.last) else {
            return BTreeMap::new();
        };
        let state = self.0.lock();
        let range =
            state.rejected.range((source.clone(), Seq(copies.first))..=(source.clone(), Seq(copies.last)));
        let recent = range.filter(|(_, (at, _))| *at + REFUSAL_MEMORY >= since);
        recent.map(|((_, seq), (_, why))| (seq.0, why.clone())).collect()
    }
}

/// The stream and sequence that a copy was made of. Each stream of a chain appends its own.
fn original(header: &[u8]) -> Option<(String, Seq)> {
    let last = |wanted: &str| {
        let values = HeaderBlock(header).iter().filter(|(name, _)| *name == wanted.as_bytes());
        str::from_utf8(values.last()?.1).ok()
    };
    let stream = last("Nats-Stream").filter(|name| name.len() <= NAME_BYTES_MAX)?;
    Some((stream.to_owned(), Seq(last("Nats-Sequence")?.parse().ok()?)))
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
        let stream = replica.assignment();
        // In a cycle of streams, the barrier ends where it has been before.
        let is_passed_on = !copies.sources.is_empty()
            && stream.config.confirms_copies()
            && !copies.sources.contains(&stream.config.name);
        let relayed = if is_passed_on { self.copy_reports.relayed_since(asked_at) } else { Vec::new() };
        let onward = relayed.into_iter().map(|(destination, first, last)| {
            let sources = [&copies.sources[..], std::slice::from_ref(&stream.config.name)].concat();
            self.confirm_relayed(host, replica, destination, Copies { sources, first: first.0, last: last.0 })
        });
        join_all(onward).await.into_iter().collect::<Result<(), _>>()?;
        Ok(self.copy_reports.rejected_since(copies, asked_at))
    }

    /// Waits for the next stream of a chain. A copy that it rejects counts as rejected here.
    async fn confirm_relayed(
        &self,
        host: &Arc<StreamHost>,
        replica: &Replica,
        destination: GroupId,
        copies: Copies,
    ) -> Result<(), ApiError> {
        // Nothing is missing from a stream that is gone.
        let Some(name) = host.server.directory().name(destination) else { return Ok(()) };
        let explain = |why: &str| format!("it republishes into stream '{name}': {why}");
        // The source times out first, and this stream must still learn that the retries need their copies.
        let stored = self.republishing.copies_stored(host, destination, true, copies);
        let stored = tasks::spawn("confirm relayed copies", stored).await.ok().flatten();
        let stored = stored.ok_or_else(ApiError::not_available)?;
        let rejected =
            stored.map_err(|error| ApiError { description: explain(&error.description), ..error })?;
        for (seq, why) in rejected.unwrap_or_default() {
            let why = explain(&why);
            // Only the stored message names its original. Without it, all publishes of this barrier fail.
            let Ok(Some(record)) = replica.read_messages(|_, view| view.record(Seq(seq))) else {
                return Err(ApiError::stream_store_failed(why));
            };
            self.copy_reports.note_rejected([(&record.header[..], why.as_str())]);
        }
        Ok(())
    }
}
