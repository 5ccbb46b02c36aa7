//! Hot path: keeps consumers apart that have the same stream name and consumer name in different clusters.
//!
//! An ack subject names no cluster. Where that is ambiguous, the receiver of a delivery changes it to
//! `$JS.ACK._.<cluster>.<stream>...`, which clients read as the form with a domain and an account. nats-server does not, so its
//! clients reach only its own consumer of that name.

use std::sync::Arc;

use levee_protocol::api::AckReply;

use super::replies::ACK_PREFIX;
use super::{ClusterEnd, is_pull};
use crate::table::Interest;
use crate::{AccountTable, Router};

/// The decisions of one inbound connection. Each is kept for the last consumer, which saves a lookup per message.
#[derive(Default)]
pub(super) struct Namesakes {
    is_ambiguous: Decision,
    is_of_sender: Decision,
    subject: Vec<u8>,
}

impl Namesakes {
    /// Drops the decisions, because streams and interest may have changed.
    pub(super) fn reset(&mut self) {
        (self.is_ambiguous.table, self.is_of_sender.table) = (None, None);
    }

    /// The subject to use in place of `reply`, if that is an ack subject which would not lead to `from` alone.
    #[inline]
    pub(super) fn qualify(
        &mut self,
        router: &Router,
        table: &Arc<AccountTable>,
        from: &ClusterEnd,
        reply: &[u8],
    ) -> Option<&[u8]> {
        let position = reply.strip_prefix(ACK_PREFIX)?;
        if !self.is_ambiguous.about(table, reply, |_| is_ambiguous(router, table, from, reply)) {
            return None;
        }
        self.subject.clone_from(&from.ack_prefix);
        self.subject.extend_from_slice(position);
        Some(&self.subject)
    }

    /// Whether a pull or an ack comes from a nats-server cluster that has such a consumer itself.
    #[inline]
    pub(super) fn is_of_sender(
        &mut self,
        table: &Arc<AccountTable>,
        from: &ClusterEnd,
        subject: &[u8],
    ) -> bool {
        let has_consumer = |consumer: &[u8]| {
            let mut found = false;
            for_each_cluster(table, subject, consumer, |cluster| found |= cluster.name == from.name);
            found
        };
        !from.is_levee
            && subject.starts_with(b"$JS.")
            && self.is_of_sender.about(table, subject, has_consumer)
    }
}

#[derive(Default)]
struct Decision {
    table: Option<Arc<AccountTable>>,
    /// `$JS.ACK.<stream>.<consumer>.`, or the subject of a pull.
    consumer: Vec<u8>,
    is_true: bool,
}

impl Decision {
    /// False unless `subject` is that of an ack or a pull. `decide` gets the part that names the consumer.
    #[inline]
    fn about(
        &mut self,
        table: &Arc<AccountTable>,
        subject: &[u8],
        decide: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        let is_same = subject == self.consumer
            || (self.consumer.ends_with(b".") && subject.starts_with(&self.consumer));
        if !is_same || !self.table.as_ref().is_some_and(|known| Arc::ptr_eq(known, table)) {
            let length = match AckReply::parse_short(subject) {
                Some(ack) => ACK_PREFIX.len() + ack.stream.len() + ack.consumer.len() + 2,
                None if is_pull(subject) => subject.len(),
                None => return false,
            };
            self.table = Some(Arc::clone(table));
            self.consumer.clear();
            self.consumer.extend(subject.iter().take(length));
            self.is_true = decide(&self.consumer);
        }
        self.is_true
    }
}

/// Visits the other clusters that have interest in `subject` through a filter that begins with `prefix`.
fn for_each_cluster(table: &AccountTable, subject: &[u8], prefix: &[u8], mut visit: impl FnMut(&ClusterEnd)) {
    table.for_each_match(subject, |interest| {
        if let Interest::Local(subscription) = interest
            && let Some(cluster) = subscription.owner.cluster()
            && subscription.filter.starts_with(prefix)
        {
            visit(cluster);
        }
    });
}

fn is_ambiguous(router: &Router, table: &AccountTable, from: &ClusterEnd, ack: &[u8]) -> bool {
    let (mut leads_back, mut leads_elsewhere) = (false, false);
    for_each_cluster(table, ack, ACK_PREFIX, |cluster| {
        *(if cluster.name == from.name { &mut leads_back } else { &mut leads_elsewhere }) = true;
    });
    let services = router.services();
    let is_taken_here =
        !services.resolve(&table.name, ack).sinks.is_empty() && !services.defers(&table.name, ack);
    // A standby announces no acks. nats-server announces none for a consumer that takes none.
    if leads_back { leads_elsewhere || is_taken_here } else { from.is_levee }
}
