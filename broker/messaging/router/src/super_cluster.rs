//! Cluster gateways, as the router sees them (broker/design/accounts.md).
//!
//! A node has one outbound connection to each other cluster, which carries its messages there and that cluster's interest
//! back. Inbound connections do the opposite. Both are [leaf links](crate::leaf) in the role [`Role::Gateway`], for all
//! accounts at once. Three rules keep a message from arriving twice:
//!
//! 1. Only the publisher's node sends it to other clusters, and these do not pass it on.
//! 2. It crosses in the account of its publisher or of an imported service. The receiving cluster applies stream imports.
//! 3. Services take it only if the frame names their queue group, and a service of the publisher's cluster comes first.
//!
//! | file | contents |
//! |---|---|
//! | [`announcement`] | this cluster's interest, on an inbound connection |
//! | [`interest`] | another cluster's interest, from an outbound connection |
//! | [`route`] | the other clusters among a subject's destinations |
//! | [`receiver`] | the messages of an inbound connection |
//! | [`replies`] | the subjects that lead a response or an ack back to one cluster |
//! | [`namesakes`] | consumers of the same name in several clusters |
//! | [`direct`] | the node's own messages to chosen clusters |
//! | [`encode`] | `RS+`, `RS-`, `RMSG` and `HMSG` |

pub mod announcement;
mod direct;
pub(crate) mod encode;
pub mod interest;
mod namesakes;
pub mod receiver;
pub mod replies;
pub(crate) mod route;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::AccountName;

use crate::Router;
use crate::leaf::rules::FrontendSubjects;
use crate::leaf::{LeafEnd, LinkRules, Origin, Role};

/// The queue group of a cluster's streams and JetStream API. Names that begin with it are reserved for services.
pub(crate) const SERVICE_QUEUE: &[u8] = b"_levee_streams";
/// With the cluster's name appended: the queue group of the services that every cluster runs for a message.
pub(crate) const EVERY_CLUSTER_QUEUE: &[u8] = b"_levee_streams@";
/// With an account's name appended: the queue group of that importer's streams, in the exporter's account.
pub(crate) const IMPORTER_QUEUE: &[u8] = b"_levee_streams.";

/// The subjects of nats-server's Raft groups and reply routing.
const INTERNAL_PREFIXES: [&[u8]; 3] = [b"$NRG.", b"$GR.", replies::ROUTED_PREFIX];
/// The subjects and the queue groups of one line. Together they stay below the 64 KiB at which a server closes the connection,
/// which would let one account disconnect all.
pub(crate) const SUBJECTS_BYTES_MAX: usize = 24 << 10;
const QUEUES_BYTES_MAX: usize = 32 << 10;

/// This node within its super-cluster.
#[derive(Debug)]
pub struct LocalCluster {
    name: String,
    system: AccountName,
    frontends: Arc<FrontendSubjects>,
    /// `_GR_.<cluster>.<server>.`
    reply_prefix: Vec<u8>,
}

/// This node's end of a connection to another cluster.
#[derive(Debug)]
pub struct ClusterEnd {
    /// The other cluster's name.
    pub name: String,
    local: Arc<LocalCluster>,
    is_levee: bool,
    /// `$JS.ACK._.<cluster>.`
    ack_prefix: Vec<u8>,
    /// In nanoseconds; the maximum before the first measurement.
    round_trip: AtomicU64,
}

impl LocalCluster {
    /// The server `server_id` of the cluster `name`.
    #[must_use]
    pub fn new(
        name: &str,
        server_id: &str,
        system: AccountName,
        frontends: Arc<FrontendSubjects>,
    ) -> Arc<Self> {
        let reply_prefix = replies::routed_prefix(name, server_id);
        Arc::new(Self { name: name.to_owned(), system, frontends, reply_prefix })
    }

    /// The end of a connection to a server of the cluster `name`.
    #[must_use]
    pub fn end(self: &Arc<Self>, name: &str, is_levee: bool) -> Arc<LeafEnd> {
        let cluster = ClusterEnd {
            name: name.to_owned(),
            local: Arc::clone(self),
            is_levee,
            ack_prefix: replies::ack_prefix(name),
            round_trip: AtomicU64::new(u64::MAX),
        };
        Arc::new(LeafEnd {
            role: Role::Gateway,
            origin: Origin::unique(),
            is_isolated: false,
            service_queue: None,
            rules: LinkRules { frontends: Arc::clone(&self.frontends), ..LinkRules::default() },
            responses: None,
            cluster: Some(cluster),
        })
    }
}

impl ClusterEnd {
    /// Records a round trip. Routes choose the nearest cluster, so they are rebuilt unless the change is small.
    pub fn set_round_trip(&self, router: &Router, nanos: u64) {
        if self.round_trip.load(Ordering::Relaxed).abs_diff(nanos) > nanos / 4 {
            self.round_trip.store(nanos, Ordering::Relaxed);
            router.invalidate_routes();
        }
    }

    /// Orders clusters, the nearest first.
    fn distance(&self) -> (u64, &str) {
        (self.round_trip.load(Ordering::Relaxed), &self.name)
    }

    /// nats-server takes a server whose heartbeat reports JetStream for a member of its meta group.
    fn is_withheld_heartbeat(&self, account: &AccountName, subject: &[u8]) -> bool {
        !self.is_levee
            && subject.starts_with(b"$SYS.SERVER.")
            && subject.ends_with(b".STATSZ")
            && *account == self.local.system
    }
}

impl LeafEnd {
    /// Whether this is a cluster gateway that a subject or filter does not cross, in either direction.
    #[inline]
    pub(crate) fn stays_in_cluster(&self, account: &AccountName, subject: &[u8]) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        // In other accounts, `$JSC.` is the inbox of mirrors and sources.
        let is_of_meta_group = || {
            (subject.starts_with(b"$JS.") || subject.starts_with(b"$JSC."))
                && !subject.starts_with(b"$JS.EVENT.")
                && *account == cluster.local.system
        };
        matches!(subject.first(), Some(b'$' | b'_'))
            && (INTERNAL_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
                || (self.rules.is_local_jetstream(subject) && !is_pull(subject))
                || is_of_meta_group())
    }
}

/// Whether a subject or filter is that of pull requests without a domain.
#[inline]
fn is_pull(subject: &[u8]) -> bool {
    [SUBJECT_START, Endpoint::ConsumerNext.words(), "."]
        .iter()
        .try_fold(subject, |rest, part| rest.strip_prefix(part.as_bytes()))
        .is_some()
}

/// Whether a queue group stands for services.
#[inline]
pub(crate) fn is_service_queue(queue: &[u8]) -> bool {
    queue.starts_with(SERVICE_QUEUE)
}

/// Whether the queue groups of a frame include the services of the account that it is addressed to.
#[inline]
fn names_services(queues: &[&[u8]]) -> bool {
    queues.iter().any(|queue| *queue == SERVICE_QUEUE || queue.starts_with(EVERY_CLUSTER_QUEUE))
}

/// Whether a queue group stands for the streams of any importing account.
pub(crate) fn is_importer_queue(queue: &[u8]) -> bool {
    queue.starts_with(IMPORTER_QUEUE)
}

/// Whether a queue group stands for the streams of `importer`.
pub(crate) fn is_queue_of_importer(queue: &[u8], importer: &AccountName) -> bool {
    queue.strip_prefix(IMPORTER_QUEUE) == Some(importer.as_str().as_bytes())
}

/// `$JS.<domain>.API.`, if a subject begins with that.
#[inline]
#[must_use]
pub fn domain_prefix(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(b"$JS.")?;
    let request = rest[rest.iter().position(|byte| *byte == b'.')?..].strip_prefix(b".API.")?;
    Some(&subject[..subject.len() - request.len()])
}
