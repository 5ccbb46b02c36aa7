//! The scrub: a rate-limited pass that verifies this server's stored data and compares the replicas of streams
//! (broker/design/corruption.md).
//!
//! It only detects. Storage and the Raft groups repair what it finds. It proposes nothing, so quiesced groups stay
//! quiesced.
//!
//! | file | contents |
//! |---|---|
//! | `driver` | the task that starts passes |
//! | `schedule` | when a pass is due and where it resumes, across restarts |
//! | `pass` | the steps of one pass |
//! | `progress` | the shared state of one pass |
//! | `pacer` | the rate limit |
//! | `digest` | the digest of a range of one replica's messages |
//! | `compare` | the comparison of a stream's replicas |
//! | `objects` | the check of a tiered stream's objects |
//! | `verdict` | which replica differs from the quorum |
//! | `problems` | the corruption that this server knows of, whatever found it |
//! | `reporter` | its advisories and metrics |
//! | `control` | the requests of `levee scrub` |

mod compare;
pub mod control;
mod digest;
mod driver;
mod objects;
mod pacer;
mod pass;
mod problems;
mod progress;
mod reporter;
mod schedule;
mod verdict;

use std::sync::Arc;

use levee_config::Config;
use levee_config::levee::Scrub;
use levee_protocol::api::scrub::Problem;
use levee_protocol::ids::GroupId;
use levee_replica::stream::StreamHost;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::pacer::ReadLimit;
use self::problems::Problems;
use self::progress::Progress;
use self::schedule::Schedule;
use crate::rebuild::Rebuilds;

/// About how many bytes one step reads. Each step blocks a thread, and the rate limit applies between steps.
const STEP_BYTES: u64 = 1 << 20;

/// The scrub of this server: the state that its tasks share with request handlers.
pub struct Scrubber {
    host: Arc<StreamHost>,
    rebuilds: Arc<Rebuilds>,
    settings: Mutex<Scrub>,
    passes: Mutex<Passes>,
    /// Wakes the driver after a request or a reload.
    changed: Notify,
    schedule: Schedule,
    pacer: ReadLimit,
    problems: Problems,
}

/// The latest pass of each kind. At most one is running.
#[derive(Default)]
struct Passes {
    requested: Option<Arc<Progress>>,
    scheduled: Option<Arc<Progress>>,
}

impl Scrubber {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>, rebuilds: Arc<Rebuilds>) -> Arc<Self> {
        Arc::new(Self {
            host,
            rebuilds,
            settings: Mutex::default(),
            passes: Mutex::default(),
            changed: Notify::default(),
            schedule: Schedule::default(),
            pacer: ReadLimit::default(),
            problems: Problems::default(),
        })
    }

    /// Applies a configuration, at the start or after a reload. A running pass continues at the new rate.
    pub fn configure(&self, config: &Config) {
        *self.settings.lock() = config.levee.scrub;
        self.changed.notify_one();
    }

    /// The worst unresolved problem of a group, for `/healthz`.
    pub fn unresolved_problem(&self, group: GroupId) -> Option<Problem> {
        self.problems.unresolved(group)
    }

    /// Accounts for bytes that were read, and waits until the rate limit allows the next read.
    async fn pace(&self, bytes: u64) {
        let rate = self.settings.lock().rate;
        self.pacer.wait(bytes, rate).await;
    }
}

/// Returns the task that runs passes and reports corruption. Call it as soon as the Raft groups are attached, so that it
/// sees the repairs of the first replicas that open.
pub fn start(scrubber: Arc<Scrubber>) -> impl Future<Output = ()> {
    reporter::watch_repairs(&scrubber);
    scrubber.schedule.load(scrubber.host.server.storage(), scrubber.host.server.clock().now());
    async move {
        futures::future::join(reporter::run(&scrubber), driver::run(&scrubber)).await;
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(scrubber: &Arc<Scrubber>) {
    control::register_rpcs(scrubber);
    digest::register_rpcs(scrubber);
    compare::register_rpcs(scrubber);
}
