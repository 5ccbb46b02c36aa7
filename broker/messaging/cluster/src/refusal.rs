//! Why a server is not accepted as a peer. The texts are logged on both servers.

use std::time::Duration;

use foldhash::HashMap;
use levee_protocol::feature_level::{FeatureLevel, LevelRange, UPGRADE_STEP};
use levee_protocol::ids::NodeId;
use levee_router::peer_frames::FORMAT;
use levee_runtime::clock;
use parking_lot::Mutex;

/// How often the log repeats a refusal.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The number of distinct reasons logged in that time.
pub(crate) const REFUSALS_MAX: usize = 64;

/// Why a server's identity is refused.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum PeerRefusal {
    #[error(
        "server '{server}' (version {version}) speaks another format of the cluster protocol ({format} instead of {FORMAT}); upgrade one release at a time"
    )]
    Format { server: String, version: String, format: u32 },
    #[error(
        "server '{server}' (version {version}) is too old to join: it supports feature levels {levels}, and its peer {}; {UPGRADE_STEP}",
        LevelRange::SUPPORTED
    )]
    TooOld { server: String, version: String, levels: LevelRange },
    #[error(
        "server '{server}' (version {version}) supports feature levels {levels} and its peer supports {}; upgrade one release at a time",
        LevelRange::SUPPORTED
    )]
    NoSharedLevel { server: String, version: String, levels: LevelRange },
    #[error(
        "server '{server}' (version {version}) supports feature level {max} at most and the cluster is at level {level}; upgrade that server"
    )]
    LevelTooLow { server: String, version: String, max: FeatureLevel, level: FeatureLevel },
    #[error(
        "server '{server}' is in cluster '{cluster}', server '{own}' in cluster '{own_cluster}'; servers of one cluster need the same cluster name"
    )]
    ClusterName { server: String, cluster: String, own: String, own_cluster: String },
    #[error(
        "the store directory of server '{server}' belongs to another cluster ({uid}) than that of server '{own}' ({own_uid})"
    )]
    OtherCluster { server: String, uid: String, own: String, own_uid: String },
    #[error(
        "the cluster of server '{recovered}' was recovered from a lost quorum without server '{server}'; server '{server}' can only join it with an empty store_dir"
    )]
    LeftBehind { server: String, recovered: String },
    #[error(
        "server '{server}' runs from a copy of the store directory of server '{original}'; each server needs a directory of its own"
    )]
    CopiedStore { server: String, original: String },
    #[error("server name '{0}' is used by two servers; names must be unique")]
    DuplicateName(String),
    #[error("server {server:?} has the id of server {known:?}: {cause}")]
    IdOfAnotherServer { server: String, known: String, cause: CertificateRefusal },
    #[error("a connection of server {bound} can not act as server {node}")]
    BoundConnection { bound: NodeId, node: NodeId },
    #[error(transparent)]
    Certificate(#[from] CertificateRefusal),
}

/// Why a certificate that a trusted authority signed does not admit its holder. Lists of names are quoted already.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum CertificateRefusal {
    #[error("the names in the certificate can not be read")]
    Unreadable,
    #[error("a certificate for server {certified} can not act as server {server:?}")]
    OtherServer { certified: String, server: String },
    #[error("a certificate for site {certified} does not admit its holder to the cluster of site {own}")]
    OtherSite { certified: String, own: String },
    #[error("certificate not pinned: key {0} is not in `pinned_certs`")]
    NotPinned(String),
    #[error(
        "none of the certificate's DNS names {0:?} is the host of a configured route (`verify_cert_and_check_known_urls`)"
    )]
    UnknownHost(Vec<String>),
    #[error(
        "the certificate of {0:?} does not name the user of `cluster {{ authorization }}` (`verify_and_map`)"
    )]
    UnknownUser(String),
}

/// Refusals that were logged already. A refused node retries every second.
#[derive(Default)]
pub(crate) struct Refusals(pub(crate) Mutex<HashMap<String, u64>>);

impl Refusals {
    /// Whether `reason` is to be logged: the first time, and once in a while as long as it goes on.
    pub(crate) fn should_log(&self, reason: &str) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|_, at| clock::since(*at) < REFUSAL_LOG_INTERVAL);
        if logged.contains_key(reason) || logged.len() >= REFUSALS_MAX {
            return false;
        }
        logged.insert(reason.to_owned(), clock::ticks());
        true
    }
}
