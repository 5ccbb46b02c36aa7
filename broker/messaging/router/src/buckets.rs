//! Finds a bucket of the same name in another JetStream (broker/design/accounts.md). Both would grant the same lock.
//!
//! A bucket that takes writes announces *marks*: interest in subjects on which nothing is published.

use levee_protocol::ids::AccountName;

use crate::Router;
use crate::leaf::{Origin, Reach};
use crate::super_cluster::SERVICE_QUEUE;
use crate::table::Interest;

/// Where another bucket of a name is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Namesake {
    /// In this cluster of the super-cluster.
    InCluster(String),
    /// Behind a leaf link, in a JetStream that has this one's domain or lacks one too.
    BehindLeafLink,
}

/// The marks of the bucket `stream`: one for other clusters, and one for leaf links. `domain` may be empty.
#[must_use]
pub fn marks(stream: &str, domain: &str) -> [(String, Reach); 2] {
    [
        (format!("$JS.BUCKET.{stream}"), Reach::OneCluster),
        (format!("$JS.BUCKET.{stream}.@{domain}"), Reach::Leaves),
    ]
}

impl Router {
    /// Another bucket than this cluster's own that has announced the marks. `domain` is that of this cluster.
    #[must_use]
    pub fn namesake_of_bucket(&self, account: &AccountName, stream: &str, domain: &str) -> Option<Namesake> {
        let (table, mut found) = (self.find_account(account)?, None);
        let [(of_clusters, _), (of_leaves, _)] = marks(stream, domain);
        table.for_each_match(of_leaves.as_bytes(), |interest| {
            let (filter, is_of_link) = match interest {
                Interest::Local(one) => (&one.filter[..], one.owner.leaf.is_some()),
                Interest::Remote(one) => (&one.filter[..], one.origin != Origin::NONE),
            };
            if is_of_link && filter == of_leaves.as_bytes() {
                found = Some(Namesake::BehindLeafLink);
            }
        });
        table.for_each_match(of_clusters.as_bytes(), |interest| {
            // The queue group tells a cluster's own buckets from those of its leaves.
            if let Interest::Local(one) = interest
                && let Some(cluster) = one.owner.cluster()
                && *one.queue == *SERVICE_QUEUE
                && one.filter[..] == *of_clusters.as_bytes()
            {
                found = Some(Namesake::InCluster(cluster.name.clone()));
            }
        });
        found
    }
}
