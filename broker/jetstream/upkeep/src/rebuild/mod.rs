//! Rebuilds this server's replicas that have lost stored state (broker/design/recovery.md).
//!
//! `raft` decides when that is safe. This module connects it to the store's reports, takes the replica out of
//! service, and tells the operator and clients what is happening.
//!
//! | file | job |
//! |---|---|
//! | `losses.rs` | records what the store has lost, at the start and while running |
//! | `meta.rs` | opens the meta group, and rebuilds it |
//! | `stream.rs` | the steps around the opening of a stream, which the reconciler runs |
//! | `status.rs` | the state of each rebuild, for the log, health and metrics |
//! | `offline.rs` | the error for clients of a stream that cannot be rebuilt |

mod losses;
pub mod meta;
pub mod offline;
mod status;
pub(crate) mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_raft::Group;
use levee_replica::stream::StreamHost;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use self::status::Statuses;

/// How long a damaged leader tries to transfer its leadership before it leaves its followers to elect.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a replica that is being filled is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum pause before a rebuild that had to wait for other servers is tried again.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(4);
/// Maximum number of streams whose peers are being asked. Each has one request per peer in flight.
const SURVEYS_MAX: usize = 64;

/// The rebuilds of this server.
pub struct Rebuilds {
    host: Arc<StreamHost>,
    /// Requests that have not been acted on, and their causes.
    requests: Mutex<BTreeMap<GroupId, String>>,
    /// Streams of whose request the reconciler has not been told.
    unannounced: Mutex<BTreeSet<GroupId>>,
    stream_requested: Notify,
    meta_requested: Notify,
    surveys: Semaphore,
    statuses: Statuses,
    /// The store that this process found set aside.
    set_aside: OnceLock<PathBuf>,
}

impl Rebuilds {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>) -> Arc<Self> {
        Arc::new(Self {
            host,
            requests: Mutex::default(),
            unannounced: Mutex::default(),
            stream_requested: Notify::new(),
            meta_requested: Notify::new(),
            surveys: Semaphore::new(SURVEYS_MAX),
            statuses: Statuses::default(),
            set_aside: OnceLock::new(),
        })
    }

    /// Waits for streams with new requests. Only the reconciler may call this. Cancel safe.
    pub(crate) async fn wait_for_streams(&self) -> BTreeSet<GroupId> {
        self.stream_requested.notified().await;
        std::mem::take(&mut self.unannounced.lock())
    }

    /// Whether a request for this group waits to be acted on.
    pub(crate) fn is_requested(&self, group: GroupId) -> bool {
        self.requests.lock().contains_key(&group)
    }

    /// What keeps this server's replica out of service, if it is being rebuilt.
    pub fn problem(&self, group: GroupId) -> Option<String> {
        self.statuses.problem(group)
    }

    /// Whether the replica's rebuild waits for other servers or for an operator.
    pub fn is_blocked(&self, group: GroupId) -> bool {
        self.statuses.is_blocked(group)
    }

    /// Ends the rebuild of a replica that this server no longer holds.
    pub(crate) fn forget(&self, group: GroupId) {
        self.take_request(group);
        self.statuses.remove(group);
    }

    fn request(&self, group: GroupId, cause: String) {
        self.requests.lock().entry(group).or_insert(cause);
        if group == GroupId::META {
            self.meta_requested.notify_one();
        } else {
            self.unannounced.lock().insert(group);
            self.stream_requested.notify_one();
        }
    }

    fn take_request(&self, group: GroupId) -> Option<String> {
        self.requests.lock().remove(&group)
    }
}

/// Whether a replica could not be opened because it has lost state.
fn is_loss(error: &levee_raft::Error) -> bool {
    use levee_raft::Error;
    use levee_storage::Error as StorageError;

    matches!(
        error,
        Error::Lost(_) | Error::Storage(StorageError::Lost(_) | StorageError::MissingEntry { .. })
    )
}

/// Whether an emptied replica votes normally again, and has applied what its leader had.
fn is_filled(group: &Group) -> bool {
    !group.is_below_vote_floor() && group.is_current()
}
