//! Hot path: the reply subjects of one account's imported requests. A request and its last response each take
//! the table's lock once more than a lookup does.
//!
//! The responder sees `_R_.<node>.<table>.<number>.<secret>` in place of the requester's reply subject. The
//! subject is valid only in the account that received the request, and only until the last response or the
//! export's threshold.
//!
//! The reply subject of a fast batch tells the stream what to do, so the responder sees its last tokens after the
//! secret. All messages of a batch share one entry, because most of them get no response.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::api::fast_batch::{self, FastReply, Op};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::encode::decimal;
use levee_runtime::clock;
use parking_lot::Mutex;

use super::latency::{self, Outcome, Sample};
use crate::{AccountTable, MessageRef};

/// The start of the reply subjects that servers generate. Clients may not use it for their own.
pub(crate) const REPLY_PREFIX: &[u8] = b"_R_.";
/// The memory for one account's pending replies on one node. Beyond it the oldest are evicted.
const TABLE_BYTES_MAX: usize = if cfg!(test) { 4096 } else { 64 << 20 };
/// The memory of an entry, without its subject.
const ENTRY_BYTES: usize = 160;
/// The deadline of a reply subject that has ended.
const ENDED: u64 = 0;
/// The tokens of a fast batch's reply subject after the inbox.
const BATCH_TOKENS: usize = 6;
/// The last of those, which differ between the messages of a batch.
const POSITION_TOKENS: usize = 3;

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
    /// The entries of fast batches, by responder and subject.
    batches: BTreeMap<AccountName, BTreeMap<Box<[u8]>, Arc<PendingReply>>>,
    created: u64,
    bytes: usize,
    /// The shortest threshold of any entry so far. No younger entry can have expired.
    threshold_min: Option<u64>,
    evicted: u64,
}

/// The subject of a new entry.
#[derive(Clone, Copy)]
enum Requester<'a> {
    Single(&'a [u8]),
    Batch(&'a [u8]),
}

/// The terms on which an account may respond to a request.
pub(crate) struct ReplyTerms<'a> {
    pub(crate) responder: &'a AccountName,
    pub(crate) is_singleton: bool,
    pub(crate) threshold: Duration,
}

/// A request that waits for responses. Times are in [`clock::ticks`].
pub(crate) struct PendingReply {
    /// The requester's reply subject; of a fast batch, without the position.
    subject: Box<[u8]>,
    is_batch: bool,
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
        let mut tokens = std::str::from_utf8(subject.strip_prefix(REPLY_PREFIX)?).ok()?.split('.');
        let prefix_len = REPLY_PREFIX.len() + tokens.next()?.len() + tokens.next()?.len() + 2;
        let key = (tokens.next()?.parse().ok()?, tokens.next()?.parse().ok()?);
        Some((&subject[..prefix_len], key))
    }

    /// Registers a request whose responses go to `reply`, and appends the responder's reply subject to `out`.
    pub(crate) fn insert(
        &self,
        reply: &[u8],
        terms: &ReplyTerms<'_>,
        sample: Option<Box<Sample>>,
        out: &mut Vec<u8>,
    ) -> Arc<PendingReply> {
        let (pending, passed_tokens) = if FastReply::parse(reply).is_some() {
            let subject = split_last(reply, POSITION_TOKENS).0;
            let open = self.renew_batch(subject, terms.responder);
            (open.unwrap_or_else(|| self.create(Requester::Batch(subject), terms, sample)), BATCH_TOKENS)
        } else {
            // A malformed batch message keeps its last token, so that the stream refuses it.
            (self.create(Requester::Single(reply), terms, sample), usize::from(fast_batch::is_fast(reply)))
        };
        out.extend_from_slice(self.prefix());
        decimal(out, pending.number);
        out.push(b'.');
        decimal(out, pending.secret);
        out.extend_from_slice(split_last(reply, passed_tokens).1);
        pending
    }

    /// The entry of a batch, with a new deadline. `None` if it has none, or that has ended.
    fn renew_batch(&self, subject: &[u8], responder: &AccountName) -> Option<Arc<PendingReply>> {
        let pending = Arc::clone(self.state.lock().batches.get(responder)?.get(subject)?);
        let now = clock::ticks();
        pending.set_deadline(now, now.saturating_add(pending.threshold)).then_some(pending)
    }

    fn create(
        &self,
        requester: Requester<'_>,
        terms: &ReplyTerms<'_>,
        sample: Option<Box<Sample>>,
    ) -> Arc<PendingReply> {
        let (created, secret) = (clock::ticks(), rand::random::<u64>() >> 16);
        let threshold = u64::try_from(terms.threshold.as_nanos()).unwrap_or(u64::MAX).max(1);
        let (subject, is_batch) = match requester {
            Requester::Single(subject) => (subject.into(), false),
            Requester::Batch(subject) => (subject.into(), true),
        };
        let mut state = self.state.lock();
        state.created += 1;
        let pending = Arc::new(PendingReply {
            subject,
            is_batch,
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
        if is_batch {
            let batches = state.batches.entry(terms.responder.clone()).or_default();
            batches.insert(pending.subject.clone(), Arc::clone(&pending));
        }
        while state.bytes > TABLE_BYTES_MAX
            && let Some(oldest) = state.pending.keys().next().copied()
        {
            state.remove(oldest);
            state.evicted += 1;
        }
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

    /// Whether a response may pass. The last one ends the request.
    pub(crate) fn admit(&self, pending: &PendingReply, response: MessageRef<'_>) -> bool {
        let now = clock::ticks();
        let is_last = pending.ends_with(response);
        let is_open =
            pending.set_deadline(now, if is_last { ENDED } else { now.saturating_add(pending.threshold) });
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
    pub(super) fn prune(&self, now: u64) {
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
            // An expired entry may have a successor already.
            if let Some(batches) = self.batches.get_mut(&pending.responder)
                && batches.get(&pending.subject).is_some_and(|known| known.number == number)
            {
                batches.remove(&pending.subject);
            }
        }
    }
}

impl PendingReply {
    /// The latency sample, if the request has one that is not finished.
    pub(crate) fn take_sample(&self) -> Option<Box<Sample>> {
        self.sample.lock().take()
    }

    /// The requester's subject for a response on the generated `subject`.
    pub(super) fn destination(&self, subject: &[u8]) -> Option<Cow<'_, [u8]>> {
        if !self.is_batch {
            return Some(Cow::Borrowed(&self.subject));
        }
        // The responder chooses the position, and nothing else.
        FastReply::parse(subject)?;
        Some(Cow::Owned([&self.subject[..], split_last(subject, POSITION_TOKENS).1].concat()))
    }

    /// Whether this response is the last: a batch's final ack, the first of a singleton service, or an empty one.
    fn ends_with(&self, response: MessageRef<'_>) -> bool {
        if !self.is_batch {
            return self.is_singleton || (response.header.is_empty() && response.payload.is_empty());
        }
        let commits = |reply: FastReply<'_>| matches!(reply.op, Op::Commit | Op::CommitExclusive);
        // Flow control messages start with their type, and may precede the final ack on the same subject.
        FastReply::parse(response.subject).is_some_and(commits) && !response.payload.starts_with(b"{\"type\"")
    }

    /// False if the request had ended by `now`.
    fn set_deadline(&self, now: u64, next: u64) -> bool {
        let renew = |deadline: u64| (now < deadline).then_some(next);
        self.deadline.try_update(Ordering::Relaxed, Ordering::Relaxed, renew).is_ok()
    }

    fn bytes(&self) -> usize {
        (ENTRY_BYTES + self.subject.len()) * (1 + usize::from(self.is_batch))
    }
}

/// Splits a subject at the dot in front of its last `tokens` tokens.
fn split_last(subject: &[u8], tokens: usize) -> (&[u8], &[u8]) {
    let len: usize = subject.rsplit(|byte| *byte == b'.').take(tokens).map(|token| token.len() + 1).sum();
    subject.split_at(subject.len().saturating_sub(len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Router;

    const THRESHOLD: Duration = Duration::from_secs(600);

    fn table() -> Arc<ReplyTable> {
        ReplyTable::new(Router::new().account(&AccountName::global()), "_R_.n.1.".to_owned(), Arc::default())
    }

    fn response(is_empty: bool) -> MessageRef<'static> {
        MessageRef { payload: if is_empty { b"" } else { b"x" }, ..MessageRef::default() }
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

        assert_eq!([false, false].map(|is_empty| table.admit(&singleton, response(is_empty))), [true, false]);
        assert_eq!(
            [false, true, false].map(|is_empty| table.admit(&stream, response(is_empty))),
            [true, true, false]
        );
        assert_eq!(table.state.lock().bytes, 0);
    }

    #[test]
    fn a_fast_batch_has_one_entry_until_its_final_ack() {
        let table = table();
        let terms =
            ReplyTerms { responder: &AccountName::system(), is_singleton: true, threshold: THRESHOLD };
        let send = |position: &str| {
            let (reply, mut subject) = (format!("in.box.id.9.fail.{position}.$FI"), Vec::new());
            let pending = table.insert(reply.as_bytes(), &terms, None, &mut subject);
            assert_eq!(FastReply::parse(&subject), FastReply::parse(reply.as_bytes()));
            assert_eq!(pending.destination(&subject).as_deref(), Some(reply.as_bytes()));
            (pending, subject)
        };

        let (pending, start) = send("1.0");
        (2..100).for_each(|seq| drop(send(&format!("{seq}.1"))));
        let (_, commit) = send("100.2");

        assert_eq!(table.state.lock().pending.len(), 1);
        assert_eq!(pending.destination(&[split_last(&start, 3).0, b".other.subject.$FI"].concat()), None);
        let (flow, last) = (fast_batch::flow_ack(100, 9), br#"{"stream":"S"}"#);
        let responses: [(&[u8], &[u8]); 4] =
            [(&start, &flow), (&commit, &flow), (&commit, last), (&commit, last)];
        let admit = |(subject, payload)| {
            table.admit(&pending, MessageRef { subject, payload, ..MessageRef::default() })
        };
        assert_eq!(responses.map(admit), [true, true, true, false]);
        assert!(table.state.lock().batches.values().all(BTreeMap::is_empty));
    }

    #[test]
    fn the_oldest_are_evicted_and_the_silent_expire() {
        let table = table();
        let all: Vec<_> = (0..100).map(|_| insert(&table, true).0).collect();

        let kept = table.state.lock().pending.len();
        assert_eq!(kept, TABLE_BYTES_MAX / all[0].bytes());
        assert!(!table.admit(&all[0], response(false)));
        table.prune(clock::ticks());
        assert_eq!(table.state.lock().pending.len(), kept);
        table.prune(clock::ticks() + THRESHOLD.as_nanos() as u64);
        assert_eq!(table.state.lock().pending.len(), 0);
        assert!(!table.admit(&all[99], response(false)));
    }
}
