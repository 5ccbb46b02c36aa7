//! The subscriptions of a session.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::subject::{self, Trie};

use crate::cover;
use crate::topic::{self, Invalid};

/// The limit on a session's filters and their subjects together, because its record holds them all.
const BYTES_MAX: usize = 8 << 20;
/// Each shared subscription has a consumer, from which its members pull periodically.
const SHARED_MAX: usize = 1000;

/// Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Subscription {
    /// As the client wrote it.
    #[prost(string, tag = "1")]
    pub(crate) filter: String,
    #[prost(string, tag = "2")]
    pub(crate) subject: String,
    /// The share name as a queue group; empty unless the subscription is shared.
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
    /// A subscription with QoS 0, which is shared if the filter is `$share/<name>/<filter>`.
    pub(crate) fn parse(filter: &str) -> Result<Self, Invalid> {
        let whole =
            Self { filter: filter.to_owned(), subject: topic::filter_subject(filter)?, ..Self::default() };
        let Some(rest) = filter.strip_prefix("$share/") else { return Ok(whole) };
        let parts = rest.split_once('/').filter(|(group, _)| !matches!(*group, "" | "+"));
        let (group, inner) = parts.ok_or("a shared subscription needs a name and a filter")?;
        Ok(Self { group: group.replace(' ', topic::SPACE), subject: topic::filter_subject(inner)?, ..whole })
    }

    /// Release 0.2 stored the shared subscription of an MQTT 3.1.1 client as an ordinary one.
    pub(crate) fn upgraded(self) -> Self {
        if self.is_shared() || !self.filter.starts_with("$share/") {
            return self;
        }
        match Self::parse(&self.filter) {
            Ok(shared) => Self { qos: self.qos.min(1), ..shared },
            Err(_) => self,
        }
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

    fn bytes(&self) -> usize {
        self.filter.len() + self.subject.len()
    }
}

/// Subscriptions, by a number that is never 0 and never reused on a connection.
#[derive(Default)]
pub(crate) struct Subscriptions {
    by_number: BTreeMap<u64, Subscription>,
    by_filter: BTreeMap<String, u64>,
    shared: BTreeSet<u64>,
    unshared: Trie<u64>,
    /// Whether one of those has ever had a wildcard, without which they cannot overlap.
    has_wildcards: bool,
    /// The number of those that the session's own consumer serves.
    queued_count: usize,
    last_number: u64,
    no_local_count: usize,
    bytes: usize,
}

impl Subscriptions {
    #[inline]
    pub(crate) fn get(&self, number: u64) -> Option<&Subscription> {
        self.by_number.get(&number)
    }

    pub(crate) fn find(&self, filter: &str) -> Option<(u64, &Subscription)> {
        let number = *self.by_filter.get(filter)?;
        Some((number, self.get(number)?))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Subscription)> {
        self.by_number.iter().map(|(number, subscription)| (*number, subscription))
    }

    pub(crate) fn count(&self) -> usize {
        self.by_number.len()
    }

    /// The numbers of the shared subscriptions.
    pub(crate) fn shared(&self) -> Vec<u64> {
        self.shared.iter().copied().collect()
    }

    /// The limit that another subscription would exceed. `count_max` is that of the configuration.
    pub(crate) fn exceeded_limit(&self, new: &Subscription, count_max: usize) -> Option<String> {
        if self.count() >= count_max {
            Some(format!("{count_max} filters (mqtt.max_filters or max_subscriptions)"))
        } else if self.bytes + new.bytes() > BYTES_MAX {
            Some(format!("{BYTES_MAX} bytes of filters and their subjects"))
        } else {
            (new.is_shared() && self.shared.len() >= SHARED_MAX)
                .then(|| format!("{SHARED_MAX} shared subscriptions"))
        }
    }

    /// Adds a subscription, or replaces the one with its filter. Returns its number and the replaced one.
    pub(crate) fn insert(&mut self, subscription: Subscription) -> (u64, Option<Subscription>) {
        let known = self.find(&subscription.filter).map(|(number, _)| number);
        let replaced = known.and_then(|number| self.remove(number));
        self.last_number += 1;
        let number = known.unwrap_or(self.last_number);
        if subscription.is_shared() {
            self.shared.insert(number);
        } else {
            for subject in subscription.subjects().map(str::as_bytes) {
                self.has_wildcards |= subject::has_wildcard(subject);
                self.unshared.insert(subject, number);
            }
        }
        self.queued_count += usize::from(subscription.is_queued());
        self.no_local_count += usize::from(subscription.no_local);
        self.bytes += subscription.bytes();
        self.by_filter.insert(subscription.filter.clone(), number);
        self.by_number.insert(number, subscription);
        (number, replaced)
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Subscription> {
        let subscription = self.by_number.remove(&number)?;
        for subject in subscription.subjects() {
            self.unshared.remove(subject.as_bytes(), |known| *known == number);
        }
        self.shared.remove(&number);
        self.queued_count -= usize::from(subscription.is_queued());
        self.no_local_count -= usize::from(subscription.no_local);
        self.bytes -= subscription.bytes();
        self.by_filter.remove(&subscription.filter);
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

    /// Visits the subscriptions that match a subject and are not shared.
    pub(crate) fn for_each_match(&self, subject: &[u8], mut visit: impl FnMut(u64, &Subscription)) {
        self.unshared.for_each_match(subject, |number| {
            if let Some(subscription) = self.get(*number) {
                visit(*number, subscription);
            }
        });
    }

    /// Whether the router may have delivered a message of this subscription for others too. A push consumer's message keeps its
    /// own subject, which need not match the subscription.
    #[inline]
    pub(crate) fn may_overlap(&self, subscription: &Subscription, subject: &[u8]) -> bool {
        self.has_wildcards
            && self.count() > 1
            && !subscription.is_shared()
            && subscription.subjects().any(|filter| subject::matches(filter.as_bytes(), subject))
    }

    /// Whether the session needs a consumer of its own.
    pub(crate) fn has_queued(&self) -> bool {
        self.queued_count > 0
    }

    /// The filters of that consumer.
    pub(crate) fn queued_subjects(&self) -> Vec<String> {
        let queued = self.by_number.values().filter(|one| one.is_queued());
        cover::of(queued.flat_map(Subscription::subjects), cover::FILTERS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_filter_has_a_name_and_a_filter() {
        let shared = Subscription::parse("$share/g h/a/+").unwrap();

        assert_eq!((shared.group.as_str(), shared.subject.as_str()), ("g/%20h", "a.*"));
        for filter in ["$share/g", "$share/g/", "$share//a", "$share/+/a"] {
            assert!(Subscription::parse(filter).is_err(), "{filter}");
        }
    }

    #[test]
    fn a_shared_filter_that_was_stored_as_an_ordinary_one_becomes_shared() {
        let (filter, subject) = ("$share/g/a".to_owned(), "$share.g.a".to_owned());

        let upgraded = Subscription { filter, subject, qos: 2, ..Subscription::default() }.upgraded();

        assert_eq!((upgraded.group.as_str(), upgraded.subject.as_str(), upgraded.qos), ("g", "a", 1));
    }
}
