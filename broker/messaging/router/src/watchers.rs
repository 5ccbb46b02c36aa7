//! Notifications of interest changes on a subject, for push consumers and their deliver subjects.
//!
//! A literal subscription costs one lookup. A wildcard subscription, such as every client's reply inbox, is
//! matched against the account's watched subjects that share its literal prefix.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{has_wildcard, literal_prefix, matches};
use parking_lot::Mutex;

use crate::crossing::registry::{ServiceImporters, StreamImports};

/// Observes the interest in a subject.
pub trait InterestWatcher: Send + Sync {
    /// Interest may have appeared or disappeared. Runs on the subscriber's task, so it should only record the
    /// event.
    fn interest_changed(self: Arc<Self>);
}

type Watching = Vec<Weak<dyn InterestWatcher>>;
type Subjects = BTreeMap<Box<[u8]>, Watching>;

/// The watched subjects of all accounts.
#[derive(Default)]
pub struct Watchers {
    accounts: Mutex<HashMap<AccountName, Subjects, RandomState>>,
    /// How many subjects are watched, so that nothing is locked while there is none.
    count: AtomicUsize,
    stream_imports: ArcSwap<StreamImports>,
    service_importers: ArcSwap<ServiceImporters>,
}

impl Watchers {
    /// Registers `who` for changes, unless `is_over` returns true.
    pub fn add(
        &self,
        account: &AccountName,
        subject: &[u8],
        who: Weak<dyn InterestWatcher>,
        is_over: impl FnOnce() -> bool,
    ) {
        let mut accounts = self.accounts.lock();
        if is_over() {
            return;
        }
        let subjects = accounts.entry(account.clone()).or_default();
        let before = subjects.len();
        let watching = subjects.entry(subject.into()).or_default();
        watching.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&who));
        watching.push(who);
        self.count.fetch_add(subjects.len() - before, Ordering::SeqCst);
    }

    /// Unregisters `who`.
    pub fn remove(&self, account: &AccountName, subject: &[u8], who: &Weak<dyn InterestWatcher>) {
        let mut accounts = self.accounts.lock();
        let Some(subjects) = accounts.get_mut(account) else { return };
        let Some(watching) = subjects.get_mut(subject) else { return };
        watching.retain(|other| other.strong_count() > 0 && !other.ptr_eq(who));
        if watching.is_empty() {
            subjects.remove(subject);
            self.count.fetch_sub(1, Ordering::SeqCst);
        }
    }

    pub(super) fn set_imports(&self, streams: Arc<StreamImports>, services: ServiceImporters) {
        self.stream_imports.store(streams);
        self.service_importers.store(Arc::new(services));
    }

    /// Notifies watchers that interest in `filter` changed, also in the accounts whose messages reach it through
    /// an import. Call it after updating the table.
    pub fn notify(&self, account: &AccountName, filter: &[u8]) {
        if self.count.load(Ordering::SeqCst) == 0 {
            return;
        }
        self.notify_in(account, filter);
        for (exporter, subjects) in self.stream_imports.load().get(account).into_iter().flatten() {
            if let Some(exported) = subjects.filter_to_exported(filter) {
                self.notify_in(exporter, &exported);
            }
        }
        // Behind a service import, only a subscription without wildcards changes what watchers see.
        if let Some(importers) = self.service_importers.load().get(account).filter(|_| !has_wildcard(filter))
        {
            importers.for_each_match(filter, |(importer, subjects)| {
                self.notify_in(importer, &subjects.to_local(filter));
            });
        }
    }

    fn notify_in(&self, account: &AccountName, filter: &[u8]) {
        let mut affected = Vec::new();
        {
            let accounts = self.accounts.lock();
            let Some(subjects) = accounts.get(account) else { return };
            if has_wildcard(filter) {
                let watched =
                    with_literal_prefix(subjects, filter).filter(|(subject, _)| matches(filter, subject));
                watched.for_each(|(_, watching)| affected.extend(watching.iter().filter_map(Weak::upgrade)));
            } else if let Some(watching) = subjects.get(filter) {
                affected.extend(watching.iter().filter_map(Weak::upgrade));
            }
        }
        affected.into_iter().for_each(InterestWatcher::interest_changed);
    }

    /// Notifies all watchers, after a peer connected or disconnected.
    pub(crate) fn notify_all(&self) {
        let affected: Vec<_> = {
            let accounts = self.accounts.lock();
            let watching = accounts.values().flat_map(BTreeMap::values).flatten();
            watching.filter_map(Weak::upgrade).collect()
        };
        affected.into_iter().for_each(InterestWatcher::interest_changed);
    }
}

/// The watched subjects that start with the literal prefix of `filter`.
fn with_literal_prefix<'a>(
    subjects: &'a Subjects,
    filter: &'a [u8],
) -> impl Iterator<Item = (&'a [u8], &'a Watching)> {
    let start = literal_prefix(filter);
    let from: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(start), Bound::Unbounded);
    let watched = subjects.range::<[u8], _>(from).map(|(subject, watching)| (&**subject, watching));
    watched.take_while(move |(subject, _)| subject.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl InterestWatcher for Counter {
        fn interest_changed(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn weak(counter: &Arc<Counter>) -> Weak<dyn InterestWatcher> {
        let weak: Weak<Counter> = Arc::downgrade(counter);
        weak
    }

    #[test]
    fn a_watcher_is_notified_of_exactly_the_filters_that_match_its_subject() {
        let (watchers, counter) = (Watchers::default(), Arc::new(Counter::default()));
        let (account, other) = (AccountName::global(), AccountName::parse("other").expect("a valid name"));
        let notified = |account: &AccountName, filter: &str| {
            watchers.notify(account, filter.as_bytes());
            counter.0.swap(0, Ordering::SeqCst)
        };
        assert_eq!(notified(&account, "push.1"), 0);
        watchers.add(&account, b"push.1", weak(&counter), || false);
        watchers.add(&account, b"push.1", weak(&counter), || false);

        assert_eq!(notified(&account, "push.1"), 1);
        assert_eq!(notified(&account, "push.*"), 1);
        assert_eq!(notified(&account, ">"), 1);
        assert_eq!(notified(&account, "push.2"), 0);
        assert_eq!(notified(&account, "push.*.x"), 0);
        assert_eq!(notified(&other, "push.1"), 0);
        watchers.notify_all();
        assert_eq!(counter.0.swap(0, Ordering::SeqCst), 1);
        watchers.remove(&account, b"push.1", &weak(&counter));
        assert_eq!(notified(&account, "push.1"), 0);
        assert_eq!(watchers.count.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn a_wildcard_filter_is_matched_against_subjects_with_its_prefix() {
        let watched = ["_INBOX.a", "_INBOX.a.1", "_INBOX.a.2", "_INBOX.ab.1", "_INBOX.b.1"];
        let subjects: Subjects =
            watched.iter().map(|subject| (subject.as_bytes().into(), Vec::new())).collect();
        let looked_at = |filter: &str| with_literal_prefix(&subjects, filter.as_bytes()).count();

        assert_eq!(looked_at("_INBOX.a.*"), 2);
        assert_eq!(looked_at("_INBOX.c.>"), 0);
        assert_eq!(looked_at("_INBOX.*.1"), 5);
        assert_eq!(looked_at(">"), 5);
    }

    #[test]
    fn finished_or_dropped_watchers_are_not_kept() {
        let (watchers, account) = (Watchers::default(), AccountName::global());
        let gone = Arc::new(Counter::default());
        watchers.add(&account, b"a", weak(&gone), || true);
        assert_eq!(watchers.count.load(Ordering::SeqCst), 0);

        watchers.add(&account, b"a", weak(&gone), || false);
        drop(gone);
        let counter = Arc::new(Counter::default());
        watchers.add(&account, b"a", weak(&counter), || false);
        assert_eq!(watchers.accounts.lock()[&account][&b"a"[..]].len(), 1);
    }
}
