//! Streams as logs: for protocols whose clients connect to a stream's leader, append whole batches and read by position,
//! without a consumer (broker/design/kafka.md).
//!
//! Nothing here checks a user's permissions. The frontend does.
//!
//! | module | contents |
//! |---|---|
//! | `append` | atomic runs of records, pipelined and in order |
//! | `read` | reads from a sequence, and lookups by time |
//! | `position` | where logs begin and end, also on other servers |
//! | `transactions` | open transactions, and their end, also from other servers |
//! | `committed` | the leader's task that passes committed records to core subscribers |
//! | `compaction` | the leader's task for a compacted stream |

mod append;
mod committed;
mod compaction;
mod position;
mod read;
mod transactions;

use std::sync::{Arc, Weak};
use std::time::Duration;

pub use levee_broker_core::stream::{LossCount, Shown};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;

pub use self::append::Run;
pub use self::position::{Position, positions};
pub use self::read::Page;
pub use self::transactions::{end_transaction, unless_replaced};
use crate::stream::duty::DutyRegistry;
use crate::stream::{Leader, LeaderHandle, Replica, StreamHost};

/// Adds the duties of a log's leader, before any replica opens.
pub fn register_duties(duties: &DutyRegistry) {
    duties.register(append::Appender::default);
    duties.register(compaction::CompactionDuty::default);
    duties.register(committed::CommitPublisher::default);
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    position::register_rpcs(host);
    transactions::register_rpcs(host);
}

/// A stream that this server leads. It stops working when that leadership ends.
#[derive(Clone)]
pub struct Log {
    host: Arc<StreamHost>,
    replica: Arc<Replica>,
    leader: Arc<Leader>,
}

/// Identifies one leadership of a log, without keeping its replica open.
#[derive(Clone)]
pub struct Leadership(Weak<Leader>);

impl PartialEq for Leadership {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl Log {
    /// `None` unless this server leads the stream, and its log has its configuration.
    #[must_use]
    pub fn open(host: &Arc<StreamHost>, group: GroupId) -> Option<Self> {
        let LeaderHandle { replica, leader } = host.local_leader(group)?;
        let is_ready = replica.read(|machine, _| machine.config().is_some());
        is_ready.then(|| Self { host: Arc::clone(host), replica, leader })
    }

    /// The stream as meta has decided it.
    #[must_use]
    pub fn stream(&self) -> Arc<StreamAssignment> {
        self.replica.assignment()
    }

    /// The leadership under which it was opened.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        Leadership(Arc::downgrade(&self.leader))
    }

    /// Whether the leadership has not ended, as far as this server knows.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.host
            .local_leader(self.replica.group_id())
            .is_some_and(|now| Arc::ptr_eq(&now.leader, &self.leader))
    }

    /// Whether `count` replicas have all that is committed, or get it in time.
    pub async fn wait_for_copies(&self, count: usize, timeout: Duration) -> bool {
        self.replica.group().wait_for_copies(count, timeout).await
    }

    /// Whether a quorum confirms the leadership. If so, reads see every write that was acknowledged before the call.
    pub async fn confirm(&self) -> bool {
        levee_raft::ReadIndex::default().confirm(self.replica.group()).await.is_ok() && self.is_current()
    }
}
