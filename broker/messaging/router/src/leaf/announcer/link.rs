//! Writes one account's interest on one link, in that link's protocol.

use std::sync::Arc;

use levee_protocol::ids::AccountName;

use super::{Source, Weights};
use crate::Subscriber;
use crate::leaf::{LeafEnd, encode};
use crate::outbound::{Delivery, TrafficCount};
use crate::super_cluster::SUBJECTS_BYTES_MAX;
use crate::super_cluster::encode::Bracket;

/// A subject, and a queue group or nothing.
type Key<'a> = (&'a [u8], &'a [u8]);

/// A link on which an account's interest is announced.
pub(super) struct AnnouncedLink {
    account: AccountName,
    subscriber: Arc<Subscriber>,
    end: Arc<LeafEnd>,
}

impl AnnouncedLink {
    /// `None` unless `subscriber` is a link.
    pub(super) fn new(account: &AccountName, subscriber: &Arc<Subscriber>) -> Option<Self> {
        let end = Arc::clone(subscriber.leaf.as_ref()?);
        Some(Self { account: account.clone(), subscriber: Arc::clone(subscriber), end })
    }

    pub(super) fn cid(&self) -> u64 {
        self.subscriber.cid
    }

    /// Sends the first list.
    pub(super) fn send_all<'a>(&self, entries: impl Iterator<Item = (Key<'a>, &'a Weights)>) {
        let (mut lines, cluster) = (Vec::new(), &self.end.cluster);
        cluster.iter().for_each(|cluster| cluster.put_bracket(&mut lines, &self.account, Bracket::Start));
        for (key, weights) in entries.filter(|(key, _)| self.announces(*key)) {
            let weight = self.visible_weight(weights, key);
            if weight > 0 {
                self.put(&mut lines, key, weight);
            }
            if let Some(queue) = &self.end.service_queue
                && weights.iter().any(|(source, _)| *source == Source::ServedHere)
            {
                self.put(&mut lines, (key.0, queue), 1);
            }
        }
        cluster.iter().for_each(|cluster| cluster.put_bracket(&mut lines, &self.account, Bracket::End));
        // There may be any number of subscriptions, and a link that can't take them would reconnect forever.
        self.subscriber.outbound.allow_large_message(lines.len());
        self.send(lines);
    }

    /// Sends the new sum, if the change of one source alters it. `others` are the weights of the remaining sources.
    pub(super) fn send_change(
        &self,
        key: Key<'_>,
        source: Source,
        before: u32,
        weight: u32,
        others: &Weights,
    ) {
        let is_weighted = self.is_weighted(key);
        let is_news = if is_weighted { before != weight } else { (before == 0) != (weight == 0) };
        if !is_news || !self.announces(key) {
            return;
        }
        let mut line = Vec::new();
        if let (Source::ServedHere, Some(queue)) = (source, &self.end.service_queue) {
            self.put(&mut line, (key.0, queue), weight.min(1).into());
        } else if source.is_announced_on(&self.end, key.0, key.1) {
            let rest = self.visible_weight(others, key);
            if rest == 0 || is_weighted {
                self.put(&mut line, key, rest + u64::from(weight));
            }
        }
        self.send(line);
    }

    /// Otherwise only the existence of the interest is announced.
    fn is_weighted(&self, (_, queue): Key<'_>) -> bool {
        !queue.is_empty() && self.end.cluster.is_none()
    }

    fn announces(&self, (filter, queue): Key<'_>) -> bool {
        if self.end.cluster.is_none() {
            return self.end.rules.announces(filter);
        }
        filter.len() + queue.len() <= SUBJECTS_BYTES_MAX && !self.end.stays_in_cluster(&self.account, filter)
    }

    /// The sum of the weights that the link may see, or just the first of them.
    fn visible_weight(&self, weights: &Weights, key: Key<'_>) -> u64 {
        let visible = weights.iter().filter(|(source, _)| source.is_announced_on(&self.end, key.0, key.1));
        visible
            .take(if self.is_weighted(key) { usize::MAX } else { 1 })
            .map(|(_, weight)| u64::from(*weight))
            .sum()
    }

    fn put(&self, lines: &mut Vec<u8>, key: Key<'_>, weight: u64) {
        match &self.end.cluster {
            Some(cluster) => cluster.put_interest(lines, &self.account, key, weight > 0),
            None => encode::interest(lines, key.0, key.1, weight),
        }
    }

    /// The link's task writes the lines, because locks are held here.
    fn send(&self, mut lines: Vec<u8>) {
        if !lines.is_empty() {
            self.subscriber.outbound.push(&mut lines, TrafficCount::default(), Delivery::Task);
        }
    }
}
