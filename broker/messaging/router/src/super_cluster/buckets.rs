//! Detects buckets whose writes can end up in the wrong cluster.
//!
//! Clients publish the chunks of objects without the domain, and nats-py also its key-value writes. A local bucket of the same
//! name then stores them. Such a write looks like any other, so the sign is the lookup that comes before it.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::domain_prefix;
use crate::Router;

/// How long a lookup is reported.
const LOOKUP_MEMORY: Duration = Duration::from_secs(3600);

/// A bucket that a client has looked up in another cluster, while this cluster has one of the same name.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ShadowedBucket {
    /// Its account.
    pub account: AccountName,
    /// The name of both streams.
    pub stream: String,
    /// The other cluster.
    pub cluster: String,
}

/// When each bucket was last looked up. The local buckets and the clusters bound it.
#[derive(Default)]
pub(crate) struct BucketLookups(Mutex<BTreeMap<ShadowedBucket, Instant>>);

impl Router {
    /// Records an API request that is routed to `cluster`, if it looks up a bucket that exists here too.
    pub(super) fn note_remote_request(&self, account: &AccountName, subject: &[u8], cluster: &str) {
        let looked_up = || {
            let request = str::from_utf8(&subject[domain_prefix(subject)?.len()..]).ok()?;
            request.strip_prefix(Endpoint::StreamInfo.words())?.strip_prefix('.')
        };
        if let Some(stream) = looked_up().filter(|stream| self.has_writable_bucket(account, stream)) {
            let (account, stream, cluster) = (account.clone(), stream.to_owned(), cluster.to_owned());
            self.bucket_lookups
                .0
                .lock()
                .insert(ShadowedBucket { account, stream, cluster }, clock::monotonic());
        }
    }

    /// The buckets that were looked up recently, and still exist in both clusters.
    #[must_use]
    pub fn shadowed_buckets(&self) -> Vec<ShadowedBucket> {
        let mut lookups = self.bucket_lookups.0.lock();
        lookups.retain(|_, at| at.elapsed() < LOOKUP_MEMORY);
        let mut buckets: Vec<_> = lookups.keys().cloned().collect();
        drop(lookups);
        buckets.retain(|ShadowedBucket { account, stream, cluster }| {
            self.has_writable_bucket(account, stream) && self.has_writable_stream(cluster, account, stream)
        });
        buckets
    }

    fn has_writable_bucket(&self, account: &AccountName, stream: &str) -> bool {
        let subject = match stream.split_once('_') {
            Some(("KV", bucket)) => format!("$KV.{bucket}.key"),
            Some(("OBJ", bucket)) => format!("$O.{bucket}.C.chunk"),
            _ => return false,
        };
        let (services, subject) = (self.services(), subject.as_bytes());
        !services.resolve(account, subject).sinks.is_empty() && !services.defers(account, subject)
    }
}
