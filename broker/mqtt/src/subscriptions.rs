//! The subscriptions of a session.

use std::collections::BTreeMap;

use levee_protocol::subject::{self, Trie};

use crate::topic::{self, Invalid};

/// The limits of a session, whose record holds all of its filters.
const COUNT_MAX: usize = 1000;
const FILTER_BYTES_MAX: usize = 256 << 10;

/// Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Subscription {
    /// As the client wrote it.
    #[prost(string, tag = "1")]
    pub(crate) filter: String,
    #[prost(string, tag = "2")]
    pub(crate) subject: String,
    /// The share name; empty unless the subscription is shared.
    #[prost(string, tag = "3")]
    pub(crate) group: String,
    #[prost(uint32, tag = "4")]
    pub(crate) qos: u32,
    #[prost(bool, tag = "5")]
    pub(crate) no_local: bool,
    #[prost(bool, tag = "6")]
    pub(crate) retain_as_published: bool,
    /// The subscription identifier; 0 if there is none.
    #[prost(uint32, tag = "7")]
    pub(crate) identifier: u32,
    /// Stored messages up to this sequence precede the subscription. The session's consumer may still deliver them.
    #[prost(uint64, tag = "8")]
    pub(crate) after_seq: u64,
}

impl Subscription {
    /// A subscription with QoS 0 to an ordinary filter.
    pub(crate) fn plain(filter: &str) -> Result<Self, Invalid> {
        Ok(Self { filter: filter.to_owned(), subject: topic::filter_subject(filter)?, ..Self::default() })
    }

    /// Like [`Self::plain`], but `$share/<name>/<filter>` is a shared subscription.
    pub(crate) fn plain_or_shared(filter: &str) -> Result<Self, Invalid> {
        let whole = Self::plain(filter)?;
        let Some(rest) = filter.strip_prefix("$share/") else { return Ok(whole) };
        let parts = rest.split_once('/').filter(|(group, _)| !matches!(*group, "" | "+"));
        let (group, inner) = parts.ok_or("a shared subscription needs a name and a filter")?;
        Ok(Self { group: group.to_owned(), subject: topic::filter_subject(inner)?, ..whole })
    }

    pub(crate) fn is_shared(&self) -> bool {
        !self.group.is_empty()
    }

    /// Whether the session's own consumer has its QoS 1 and 2 messages.
    pub(crate) fn is_queued(&self) -> bool {
        self.qos > 0 && !self.is_shared()
    }

    /// Its subject, and for `a/#` also that of `a`.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.subject.as_str()).chain(self.subject.strip_suffix(".>"))
    }

    /// Whether a message that matches the subject is withheld: a leading wildcard does not match `$`, and No Local excludes
    /// the session's own messages.
    #[inline]
    pub(crate) fn excludes(&self, subject: &[u8], is_own: bool) -> bool {
        (self.no_local && is_own) || (subject.starts_with(b"$") && !self.subject.starts_with('$'))
    }

    pub(crate) fn granted(&self) -> u8 {
        self.qos.min(2) as u8
    }
}

/// Subscriptions, by a number that is never 0 and never reused on a connection.
#[derive(Default)]
pub(crate) struct Subscriptions {
    by_number: BTreeMap<u64, Subscription>,
    /// Those that the session's own consumer serves.
    queued: Trie<u64>,
    last_number: u64,
    no_local_count: usize,
}

impl Subscriptions {
    #[inline]
    pub(crate) fn get(&self, number: u64) -> Option<&Subscription> {
        self.by_number.get(&number)
    }

    pub(crate) fn find(&self, filter: &str) -> Option<(u64, &Subscription)> {
        self.iter().find(|(_, known)| known.filter == filter)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Subscription)> {
        self.by_number.iter().map(|(number, subscription)| (*number, subscription))
    }

    /// Whether another filter fits, with the limit on subscriptions that the configuration has for the client.
    pub(crate) fn has_capacity(&self, filter: &str, count_max: Option<u64>) -> bool {
        let bytes: usize = self.by_number.values().map(|known| known.filter.len()).sum();
        let count = self.by_number.len();
        count < COUNT_MAX
            && count_max.is_none_or(|max| (count as u64) < max)
            && bytes + filter.len() <= FILTER_BYTES_MAX
    }

    /// Adds a subscription, or replaces the one with its filter. Returns its number and the replaced one.
    pub(crate) fn insert(&mut self, subscription: Subscription) -> (u64, Option<Subscription>) {
        let known = self.find(&subscription.filter).map(|(number, _)| number);
        let replaced = known.and_then(|number| self.remove(number));
        self.last_number += 1;
        let number = known.unwrap_or(self.last_number);
        if subscription.is_queued() {
            subscription.subjects().for_each(|subject| self.queued.insert(subject.as_bytes(), number));
        }
        self.no_local_count += usize::from(subscription.no_local);
        self.by_number.insert(number, subscription);
        (number, replaced)
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Subscription> {
        let subscription = self.by_number.remove(&number)?;
        for subject in subscription.subjects() {
            self.queued.remove(subject.as_bytes(), |known| *known == number);
        }
        self.no_local_count -= usize::from(subscription.no_local);
        Some(subscription)
    }

    /// Forgets the start sequences, because a new consumer has only later messages.
    pub(crate) fn limit_starts(&mut self, seq: u64) {
        self.by_number
            .values_mut()
            .for_each(|subscription| subscription.after_seq = subscription.after_seq.min(seq));
    }

    #[inline]
    pub(crate) fn has_no_local(&self) -> bool {
        self.no_local_count > 0
    }

    /// Visits the subscriptions for which the session's own consumer delivers this message.
    pub(crate) fn for_each_queued(&self, subject: &[u8], seq: u64, mut visit: impl FnMut(&Subscription)) {
        self.queued.for_each_match(subject, |number| {
            if let Some(subscription) = self.get(*number).filter(|subscription| seq > subscription.after_seq)
            {
                visit(subscription);
            }
        });
    }

    /// The filters of the session's own consumer. A consumer's filters must not overlap, so overlapping ones are replaced
    /// by one that covers both.
    pub(crate) fn queued_subjects(&self) -> Vec<String> {
        let mut disjoint: Vec<String> = Vec::new();
        for subject in self.by_number.values().filter(|one| one.is_queued()).flat_map(Subscription::subjects)
        {
            let mut subject = subject.to_owned();
            while let Some(at) =
                disjoint.iter().position(|known| subject::collides(known.as_bytes(), subject.as_bytes()))
            {
                subject = covering(&disjoint.swap_remove(at), &subject);
            }
            disjoint.push(subject);
        }
        disjoint
    }
}

/// A filter that matches all that two overlapping filters match.
fn covering(one: &str, other: &str) -> String {
    let mut tokens = Vec::new();
    for (left, right) in one.split('.').zip(other.split('.')) {
        tokens.push(match (left, right) {
            (">", _) | (_, ">") => ">",
            _ if left == right => left,
            _ => "*",
        });
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_filters_are_merged_for_the_consumer() {
        let merged = |filters: &[&str]| {
            let mut subscriptions = Subscriptions::default();
            for filter in filters {
                subscriptions.insert(Subscription { qos: 1, ..Subscription::plain(filter).unwrap() });
            }
            let mut subjects = subscriptions.queued_subjects();
            subjects.sort();
            subjects
        };

        assert_eq!(merged(&["a/b", "a/c"]), ["a.b", "a.c"]);
        assert_eq!(merged(&["a/b/c", "a/#"]), ["a", "a.>"]);
        assert_eq!(merged(&["a/x/y", "a/+/c", "a/b/+"]), ["a.*.*"]);
        assert_eq!(merged(&["a/#", "#"]), [">"]);
    }

    #[test]
    fn a_shared_filter_has_a_name_and_a_filter() {
        let shared = Subscription::plain_or_shared("$share/g/a/+").unwrap();

        assert_eq!((shared.group.as_str(), shared.subject.as_str()), ("g", "a.*"));
        for filter in ["$share/g", "$share/g/", "$share//a", "$share/+/a"] {
            assert!(Subscription::plain_or_shared(filter).is_err(), "{filter}");
        }
    }
}
