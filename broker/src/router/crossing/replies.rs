//! Hot path: the reply subjects of one account's imported requests. A request and its last response each take
//! the table's lock once more than a lookup does.
//!
//! The responder sees `_R_.<node>.<table>.<number>.<secret>` in place of the requester's reply subject. The
//! subject is valid only in the account that received the request, and only until the last response or the
//! export's threshold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::wire::encode::decimal;
use parking_lot::Mutex;

use super::latency::{self, Outcome, Sample};
use crate::router::AccountTable;
use crate::runtime::clock;

/// The start of the reply subjects that servers generate. Clients may not use it for their own.
pub(crate) const REPLY_PREFIX: &[u8] = b"_R_.";
/// The memory for one account's pending replies on one node. Beyond it the oldest are evicted.
const TABLE_BYTES_MAX: usize = if cfg!(test) { 4096 } else { 64 << 20 };
/// The memory of an entry, without its subject.
const ENTRY_BYTES: usize = 160;
/// The deadline of a reply subject that has ended.
const ENDED: u64 = 0;

/// The pending replies of one requesting account.
pub(crate) struct ReplyTable {
    /// The requesting account.
    pub(crate) table: Arc<AccountTable>,
    prefix: String,
    pub(crate) measurements: Arc<latency::Queue>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By number, which is the order of creation.
    pending: BTreeMap<u64, Arc<PendingReply>>,
    created: u64,
    bytes: usize,
    /// The shortest threshold of any entry so far. No younger entry can have expired.
    threshold_min: Option<u64>,
    evicted: u64,
}

/// The terms on which an account may respond to a request.
pub(crate) struct ReplyTerms<'a> {
    pub(crate) responder: &'a AccountName,
    pub(crate) is_singleton: bool,
    pub(crate) threshold: Duration,
}

/// A request that waits for responses. Times are in [`clock::ticks`].
pub(crate) struct PendingReply {
    /// The requester's reply subject.
    pub(super) subject: Box<[u8]>,
    responder: AccountName,
    number: u64,
    secret: u64,
    is_singleton: bool,
    created: u64,
    threshold: u64,
    deadline: AtomicU64,
    /// Taken by the first response or the timeout.
    sample: Mutex<Option<Box<Sample>>>,
}

impl ReplyTable {
    pub(super) fn new(
        table: Arc<AccountTable>,
        prefix: String,
        measurements: Arc<latency::Queue>,
    ) -> Arc<Self> {
        Arc::new(Self { table, prefix, measurements, state: Mutex::default() })
    }

    /// `_R_.<node>.<table>.`
    pub(super) fn prefix(&self) -> &[u8] {
        self.prefix.as_bytes()
    }

    /// Splits a generated reply subject into its table's prefix, and its number and secret.
    pub(super) fn split(subject: &[u8]) -> Option<(&[u8], (u64, u64))> {
        let mut parts = std::str::from_utf8(subject).ok()?.rsplitn(3, '.');
        let (secret, number, prefix) = (parts.next()?, parts.next()?, parts.next()?);
        Some((&subject[..=prefix.len()], (number.parse().ok()?, secret.parse().ok()?)))
    }

    /// Registers a request whose responses go to `reply`, and appends the responder's reply subject to `out`.
    pub(crate) fn insert(
        &self,
        reply: &[u8],
        terms: &ReplyTerms<'_>,
        sample: Option<Box<Sample>>,
        out: &mut Vec<u8>,
    ) -> Arc<PendingReply> {
        let (created, secret) = (clock::ticks(), rand::random::<u64>() >> 16);
        let threshold = u64::try_from(terms.threshold.as_nanos()).unwrap_or(u64::MAX).max(1);
        let subject = reply.into();
        let mut state = self.state.lock();
        state.created += 1;
        let pending = Arc::new(PendingReply {
            subject,
            responder: terms.responder.clone(),
            number: state.created,
            secret,
            is_singleton: terms.is_singleton,
            created,
            threshold,
            deadline: AtomicU64::new(created.saturating_add(threshold)),
            sample: Mutex::new(sample),
        });
        state.threshold_min = Some(state.threshold_min.map_or(threshold, |least| least.min(threshold)));
        state.bytes += pending.bytes();
        state.pending.insert(pending.number, Arc::clone(&pending));
        while state.bytes > TABLE_BYTES_MAX
            && let Some(oldest) = state.pending.keys().next().copied()
        {
            state.remove(oldest);
            state.evicted += 1;
        }
        drop(state);
        out.extend_from_slice(self.prefix());
        decimal(out, pending.number);
        out.push(b'.');
        decimal(out, secret);
        pending
    }

    /// The request with this number and secret, if `responder` received it.
    pub(super) fn find(
        &self,
        (number, secret): (u64, u64),
        responder: &AccountName,
    ) -> Option<Arc<PendingReply>> {
        let pending = Arc::clone(self.state.lock().pending.get(&number)?);
        (pending.secret == secret && pending.responder == *responder).then_some(pending)
    }

    /// Whether a response may pass. The first response of a singleton service and an empty one end the request.
    pub(crate) fn admit(&self, pending: &PendingReply, is_empty: bool) -> bool {
        let now = clock::ticks();
        let is_last = pending.is_singleton || is_empty;
        let next = if is_last { ENDED } else { now.saturating_add(pending.threshold) };
        let renew = |deadline: u64| (now < deadline).then_some(next);
        let is_open = pending.deadline.fetch_update(Ordering::Relaxed, Ordering::Relaxed, renew).is_ok();
        if is_open && is_last {
            self.remove(pending);
        }
        is_open
    }

    /// Ends a request.
    pub(crate) fn remove(&self, pending: &PendingReply) {
        self.state.lock().remove(pending.number);
    }

    /// Removes expired requests, and reports those that were sampled.
    pub(super) fn sweep(&self, now: u64) {
        let mut state = self.state.lock();
        let least = state.threshold_min.unwrap_or(0);
        let old = state.pending.values().take_while(|pending| pending.created.saturating_add(least) <= now);
        let expired: Vec<_> =
            old.filter(|pending| pending.deadline.load(Ordering::Relaxed) <= now).cloned().collect();
        for pending in &expired {
            state.remove(pending.number);
        }
        let evicted = std::mem::take(&mut state.evicted);
        drop(state);
        for sample in expired.iter().filter_map(|pending| pending.take_sample()) {
            self.measurements.push(sample, Outcome::Timeout);
        }
        if evicted > 0 {
            tracing::warn!(
                "account {}: too many imported requests wait for responses; dropped the reply subjects of the \
                 oldest {evicted}",
                self.table.name
            );
        }
    }
}

impl State {
    fn remove(&mut self, number: u64) {
        if let Some(pending) = self.pending.remove(&number) {
            // Cached routes may still hold it.
            pending.deadline.store(ENDED, Ordering::Relaxed);
            self.bytes -= pending.bytes();
        }
    }
}

impl PendingReply {
    /// The latency sample, if the request has one that is not finished.
    pub(crate) fn take_sample(&self) -> Option<Box<Sample>> {
        self.sample.lock().take()
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.subject.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::Router;

    const THRESHOLD: Duration = Duration::from_secs(600);

    fn table() -> Arc<ReplyTable> {
        ReplyTable::new(Router::new().account(&AccountName::global()), "_R_.n.1.".to_owned(), Arc::default())
    }

    fn insert(table: &ReplyTable, is_singleton: bool) -> (Arc<PendingReply>, (u64, u64)) {
        let terms = ReplyTerms { responder: &AccountName::system(), is_singleton, threshold: THRESHOLD };
        let mut subject = Vec::new();
        let pending = table.insert(b"inbox", &terms, None, &mut subject);
        let (prefix, key) = ReplyTable::split(&subject).unwrap();
        assert_eq!(prefix, table.prefix());
        (pending, key)
    }

    #[test]
    fn a_reply_subject_needs_its_secret_and_its_account() {
        let table = table();
        let (_, (number, secret)) = insert(&table, true);

        assert!(table.find((number, secret), &AccountName::system()).is_some());
        assert!(table.find((number, secret + 1), &AccountName::system()).is_none());
        assert!(table.find((number, secret), &AccountName::global()).is_none());
    }

    #[test]
    fn a_singleton_ends_with_its_first_response_and_a_stream_with_an_empty_one() {
        let table = table();
        let ((singleton, _), (stream, _)) = (insert(&table, true), insert(&table, false));

        assert_eq!([false, false].map(|is_empty| table.admit(&singleton, is_empty)), [true, false]);
        assert_eq!([false, true, false].map(|is_empty| table.admit(&stream, is_empty)), [true, true, false]);
        assert_eq!(table.state.lock().bytes, 0);
    }

    #[test]
    fn the_oldest_are_evicted_and_the_silent_expire() {
        let table = table();
        let all: Vec<_> = (0..100).map(|_| insert(&table, true).0).collect();

        let kept = table.state.lock().pending.len();
        assert_eq!(kept, TABLE_BYTES_MAX / all[0].bytes());
        assert!(!table.admit(&all[0], false));
        table.sweep(clock::ticks());
        assert_eq!(table.state.lock().pending.len(), kept);
        table.sweep(clock::ticks() + THRESHOLD.as_nanos() as u64);
        assert_eq!(table.state.lock().pending.len(), 0);
        assert!(!table.admit(&all[99], false));
    }
}
