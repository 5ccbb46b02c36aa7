//! Finds a bucket of the same name in another cluster (broker/design/accounts.md). Both would grant the same lock.

use levee_protocol::ids::AccountName;

use crate::Router;
use crate::super_cluster::SERVICE_QUEUE;
use crate::table::Interest;

/// The subject in which the bucket `stream` announces interest while it takes writes. Nothing is published on it.
#[must_use]
pub fn mark(stream: &str) -> String {
    format!("$JS.BUCKET.{stream}")
}

impl Router {
    /// Another cluster of the super-cluster that has announced the [`mark`] of `stream`.
    #[must_use]
    pub fn cluster_with_bucket(&self, account: &AccountName, stream: &str) -> Option<String> {
        let (table, subject, mut found) = (self.find_account(account)?, mark(stream), None);
        table.for_each_match(subject.as_bytes(), |interest| {
            // The queue group tells a cluster's own buckets from those of its leaves.
            if let Interest::Local(one) = interest
                && let Some(cluster) = one.owner.cluster()
                && *one.queue == *SERVICE_QUEUE
                && one.filter[..] == *subject.as_bytes()
            {
                found = Some(cluster.name.clone());
            }
        });
        found
    }
}
