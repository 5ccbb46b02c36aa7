//! Routes a stream's changes to the consumers that they affect, so that a change for one consumer wakes only
//! that one.
//!
//! A consumer with waiting clients is indexed by its filters. It is notified of the first matching message,
//! and then not until it registers again. A consumer without a task is indexed by the sequences of its open
//! messages, and is notified when one is removed. Notifications are collected while an entry is applied, and
//! sent after the batch. A consumer whose next message waits for the end of a transaction is also notified of the next release.
//!
//! A consumer registers while it reads the stream, when no entry can be applied. So it misses nothing, and no
//! message matches between that read and its first notification.
//!
//! Consumers are keyed by name, and an ended driver may still call in after its name was reused. So each call
//! takes an `is_over` check, which runs under the table's lock.

use std::collections::{BTreeSet, HashMap};

use foldhash::fast::RandomState;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::{Filter, Trie};
use parking_lot::Mutex;

/// The listeners of one stream. `T` is the handle to wake.
pub(crate) struct Listeners<T> {
    table: Mutex<Table<T>>,
}

/// A notification: the listener, and the first matching message or `None` for a removal or a release.
pub(crate) type Notification<T> = (T, Option<Seq>);

type ListenerId = u32;

struct Table<T> {
    ids: HashMap<ConsumerName, ListenerId, RandomState>,
    listeners: Vec<Option<Listener<T>>>,
    free: Vec<ListenerId>,
    by_filter: Trie<ListenerId>,
    unfiltered: BTreeSet<ListenerId>,
    by_open: BTreeSet<(Seq, ListenerId)>,
    /// The listeners to notify of the next release. An entry that is out of date costs one needless wakeup.
    held_back: BTreeSet<ListenerId>,
    /// The number of armed listeners with filters. While it is zero, no subjects are matched.
    armed: usize,
    notifications: Vec<Notification<T>>,
}

struct Listener<T> {
    handle: T,
    /// An empty list matches every message.
    filters: Vec<Filter>,
    is_indexed: bool,
    is_armed: bool,
    open: Vec<Seq>,
}

impl<T> Default for Listeners<T> {
    fn default() -> Self {
        Self { table: Mutex::default() }
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            ids: HashMap::default(),
            listeners: Vec::new(),
            free: Vec::new(),
            by_filter: Trie::new(),
            unfiltered: BTreeSet::new(),
            by_open: BTreeSet::new(),
            held_back: BTreeSet::new(),
            armed: 0,
            notifications: Vec::new(),
        }
    }
}

impl<T: Clone> Listeners<T> {
    /// Arms a consumer's listener for the next message that matches its filters. No filters match everything.
    pub(crate) fn listen(
        &self,
        name: &ConsumerName,
        who: &T,
        filters: &[Filter],
        is_over: impl FnOnce() -> bool,
    ) {
        let mut table = self.table.lock();
        if is_over() {
            return;
        }
        let place = table.id_for(name, who);
        let Some(listener) = table.listener(place) else { return };
        if !listener.is_indexed || listener.filters != filters {
            table.unindex(place);
            table.index(place, filters);
        }
        table.set_armed(place, true);
    }

    /// Has a consumer that listens notified of the next release too.
    pub(crate) fn await_release(&self, name: &ConsumerName) {
        let mut table = self.table.lock();
        let place = table.ids.get(name).copied();
        table.held_back.extend(place);
    }

    /// Disarms a consumer's listener for new messages.
    pub(crate) fn ignore(&self, name: &ConsumerName, is_over: impl FnOnce() -> bool) {
        let mut table = self.table.lock();
        if is_over() {
            return;
        }
        if let Some(place) = table.ids.get(name).copied() {
            table.set_armed(place, false);
        }
    }

    /// Whether no matching message was stored since `listen`. Call it while no entry can be applied.
    pub(crate) fn is_armed(&self, name: &ConsumerName) -> bool {
        let table = self.table.lock();
        let place = table.ids.get(name).and_then(|place| table.listeners.get(*place as usize));
        place.and_then(Option::as_ref).is_some_and(|listener| listener.is_armed)
    }

    /// Replaces the removal watches of a consumer whose task is about to exit.
    pub(crate) fn watch(
        &self,
        name: &ConsumerName,
        who: &T,
        open: impl Iterator<Item = Seq>,
        is_over: impl FnOnce() -> bool,
    ) {
        let mut table = self.table.lock();
        if is_over() {
            return;
        }
        let place = table.id_for(name, who);
        table.watch(place, open.collect());
        table.prune_if_disarmed(name, place);
    }

    /// Clears the removal watches of a consumer that has a task, which is notified of all removals.
    pub(crate) fn unwatch(&self, name: &ConsumerName, is_over: impl FnOnce() -> bool) {
        let mut table = self.table.lock();
        if is_over() {
            return;
        }
        if let Some(place) = table.ids.get(name).copied() {
            table.watch(place, Vec::new());
        }
    }

    /// Unregisters a deleted consumer.
    pub(crate) fn remove(&self, name: &ConsumerName) {
        let mut table = self.table.lock();
        if let Some(place) = table.ids.get(name).copied() {
            table.remove(name, place);
        }
    }

    /// Records stored messages with these subjects, starting at sequence `first`.
    pub(crate) fn stored<'a>(&self, first: Seq, subjects: impl Iterator<Item = &'a [u8]>) {
        self.table.lock().stored(first, subjects);
    }

    /// Records the removal of a range of messages.
    pub(crate) fn removed(&self, first: Seq, last: Seq) {
        self.table.lock().removed(first, last);
    }

    /// Records that the last stable sequence has passed messages.
    pub(crate) fn released(&self) {
        let mut table = self.table.lock();
        for place in std::mem::take(&mut table.held_back) {
            let who = table.listener(place).filter(|it| it.is_armed).map(|it| (it.handle.clone(), None));
            table.notifications.extend(who);
        }
    }

    /// Takes the collected notifications.
    pub(crate) fn take_notifications(&self) -> Vec<Notification<T>> {
        std::mem::take(&mut self.table.lock().notifications)
    }

    /// Unregisters all listeners.
    pub(crate) fn clear(&self) {
        *self.table.lock() = Table::default();
    }
}

impl<T: Clone> Table<T> {
    fn id_for(&mut self, name: &ConsumerName, who: &T) -> ListenerId {
        if let Some(place) = self.ids.get(name) {
            return *place;
        }
        let listener = Listener {
            handle: who.clone(),
            filters: Vec::new(),
            is_indexed: false,
            is_armed: false,
            open: Vec::new(),
        };
        let place = self.free.pop().unwrap_or_else(|| {
            self.listeners.push(None);
            ListenerId::try_from(self.listeners.len() - 1)
                .expect("memory runs out before four billion consumers")
        });
        self.listeners[place as usize] = Some(listener);
        self.ids.insert(name.clone(), place);
        place
    }

    fn listener(&mut self, place: ListenerId) -> Option<&mut Listener<T>> {
        self.listeners.get_mut(place as usize)?.as_mut()
    }

    fn index(&mut self, place: ListenerId, filters: &[Filter]) {
        for filter in filters {
            self.by_filter.insert(filter.as_bytes(), place);
        }
        if filters.is_empty() {
            self.unfiltered.insert(place);
        }
        if let Some(listener) = self.listener(place) {
            listener.filters = filters.to_vec();
            listener.is_indexed = true;
        }
    }

    fn unindex(&mut self, place: ListenerId) {
        self.set_armed(place, false);
        let Some(listener) = self.listener(place) else { return };
        listener.is_indexed = false;
        for filter in std::mem::take(&mut listener.filters) {
            self.by_filter.remove(filter.as_bytes(), |other| *other == place);
        }
        self.unfiltered.remove(&place);
    }

    fn set_armed(&mut self, place: ListenerId, is_attentive: bool) {
        let Some(listener) = self.listener(place) else { return };
        let was = std::mem::replace(&mut listener.is_armed, is_attentive);
        if listener.filters.is_empty() {
            return;
        }
        match (was, is_attentive) {
            (false, true) => self.armed += 1,
            (true, false) => self.armed -= 1,
            (true, true) | (false, false) => {}
        }
    }

    fn watch(&mut self, place: ListenerId, open: Vec<Seq>) {
        let Some(listener) = self.listener(place) else { return };
        for seq in std::mem::replace(&mut listener.open, open.clone()) {
            self.by_open.remove(&(seq, place));
        }
        self.by_open.extend(open.into_iter().map(|seq| (seq, place)));
    }

    fn prune_if_disarmed(&mut self, name: &ConsumerName, place: ListenerId) {
        let Some(listener) = self.listener(place) else { return };
        match (listener.is_armed, listener.open.is_empty()) {
            (true, _) => {}
            (false, true) => self.remove(name, place),
            (false, false) => self.unindex(place),
        }
    }

    fn remove(&mut self, name: &ConsumerName, place: ListenerId) {
        self.unindex(place);
        self.watch(place, Vec::new());
        self.ids.remove(name);
        self.listeners[place as usize] = None;
        self.free.push(place);
    }

    fn stored<'a>(&mut self, first: Seq, subjects: impl Iterator<Item = &'a [u8]>) {
        let Self { listeners, unfiltered, by_filter, armed: attentive, notifications, .. } = self;
        let mut tell = |place: ListenerId, seq: Seq| {
            let listener = listeners.get_mut(place as usize).and_then(Option::as_mut);
            if let Some(listener) = listener.filter(|listener| listener.is_armed) {
                listener.is_armed = false;
                notifications.push((listener.handle.clone(), Some(seq)));
                return true;
            }
            false
        };
        for place in unfiltered.iter() {
            tell(*place, first);
        }
        let mut seq = first;
        for subject in subjects {
            if *attentive == 0 {
                return;
            }
            by_filter.for_each_match(subject, |place| {
                if tell(*place, seq) {
                    *attentive -= 1;
                }
            });
            seq = seq.next();
        }
    }

    fn removed(&mut self, first: Seq, last: Seq) {
        while let Some((seq, place)) =
            self.by_open.range((first, 0)..=(last, ListenerId::MAX)).next().copied()
        {
            self.by_open.remove(&(seq, place));
            if let Some(listener) = self.listener(place) {
                let who = listener.handle.clone();
                self.notifications.push((who, None));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ConsumerName {
        ConsumerName::parse(text).expect("a valid name")
    }

    fn filters(texts: &[&str]) -> Vec<Filter> {
        texts.iter().map(|text| Filter::parse(text).expect("a valid filter")).collect()
    }

    fn listen(listeners: &Listeners<&'static str>, who: &'static str, texts: &[&str]) {
        listeners.listen(&name(who), &who, &filters(texts), || false);
    }

    fn stored(
        listeners: &Listeners<&'static str>,
        first: u64,
        subjects: &[&str],
    ) -> Vec<(&'static str, Option<u64>)> {
        listeners.stored(Seq(first), subjects.iter().map(|subject| subject.as_bytes()));
        notified(listeners)
    }

    fn notified(listeners: &Listeners<&'static str>) -> Vec<(&'static str, Option<u64>)> {
        let mut notified: Vec<_> = listeners
            .take_notifications()
            .into_iter()
            .map(|(who, seq)| (who, seq.map(|seq| seq.0)))
            .collect();
        notified.sort_unstable();
        notified
    }

    fn is_empty(listeners: &Listeners<&'static str>) -> bool {
        let table = listeners.table.lock();
        table.ids.is_empty()
            && table.by_filter.is_empty()
            && table.unfiltered.is_empty()
            && table.by_open.is_empty()
            && table.armed == 0
            && table.listeners.iter().all(Option::is_none)
    }

    #[test]
    fn each_listener_is_notified_once_of_the_first_match() {
        let listeners = Listeners::default();
        listen(&listeners, "one", &["a.1"]);
        listen(&listeners, "two", &["a.2", "b.*"]);
        listen(&listeners, "all", &[]);

        assert_eq!(stored(&listeners, 5, &["a.3", "a.1", "a.1"]), [("all", Some(5)), ("one", Some(6))]);
        assert_eq!(stored(&listeners, 8, &["a.1", "b.x", "a.2"]), [("two", Some(9))]);
        listen(&listeners, "one", &["a.1"]);
        assert_eq!(stored(&listeners, 11, &["a.1"]), [("one", Some(11))]);
    }

    #[test]
    fn new_filters_replace_the_previous_ones() {
        let listeners = Listeners::default();
        listen(&listeners, "one", &["a.1"]);
        listen(&listeners, "one", &["a.2"]);
        assert_eq!(stored(&listeners, 1, &["a.1", "a.2"]), [("one", Some(2))]);
        listen(&listeners, "one", &[]);
        assert_eq!(stored(&listeners, 3, &["x"]), [("one", Some(3))]);
        listen(&listeners, "one", &["a.1"]);
        assert!(stored(&listeners, 4, &["x"]).is_empty());
    }

    #[test]
    fn a_disarmed_listener_is_not_notified_until_it_listens_again() {
        let listeners = Listeners::default();
        for texts in [&["a"][..], &[]] {
            listen(&listeners, "one", texts);
            listeners.ignore(&name("one"), || false);
            assert!(stored(&listeners, 1, &["a"]).is_empty());
            listen(&listeners, "one", texts);
            assert_eq!(stored(&listeners, 2, &["a"]), [("one", Some(2))]);
        }
    }

    #[test]
    fn a_removal_notifies_the_consumers_that_have_the_message_open() {
        let listeners = Listeners::default();
        let watch = |who: &'static str, open: &[u64]| {
            listeners.watch(&name(who), &who, open.iter().copied().map(Seq), || false);
        };
        watch("one", &[3, 9]);
        watch("two", &[4]);

        listeners.removed(Seq(1), Seq(3));
        assert_eq!(notified(&listeners), [("one", None)]);
        watch("one", &[9]);
        watch("two", &[]);
        listeners.removed(Seq(4), Seq(8));
        assert!(notified(&listeners).is_empty());
        listeners.unwatch(&name("one"), || false);
        listeners.removed(Seq(9), Seq(9));
        assert!(notified(&listeners).is_empty());
    }

    #[test]
    fn deleted_and_uninterested_listeners_leave_no_state() {
        let listeners = Listeners::default();
        listen(&listeners, "one", &["a", "b.>"]);
        listeners.watch(&name("one"), &"one", [Seq(1)].into_iter(), || false);
        listen(&listeners, "two", &[]);
        listeners.remove(&name("one"));
        listeners.remove(&name("two"));
        assert!(is_empty(&listeners));

        listen(&listeners, "one", &["a"]);
        listeners.ignore(&name("one"), || false);
        listeners.watch(&name("one"), &"one", [].into_iter(), || false);
        assert!(is_empty(&listeners));

        listeners.listen(&name("one"), &"one", &filters(&["a"]), || true);
        listeners.watch(&name("one"), &"one", [Seq(1)].into_iter(), || true);
        assert!(is_empty(&listeners));
    }

    #[test]
    fn a_freed_slot_is_reused() {
        let listeners = Listeners::default();
        for number in 0..1000 {
            let name = name(&format!("e{number}"));
            listeners.listen(&name, &"e", &filters(&["a"]), || false);
            listeners.remove(&name);
        }

        assert_eq!(listeners.table.lock().listeners.len(), 1);
    }
}
