//! Tiered storage: a stream's older messages live in an object store (broker/design/tiering.md).
//!
//! | file | contents |
//! |---|---|
//! | `uploader` | the leader's task that uploads, rewrites and commits objects |
//! | `packer` | messages to the blocks and the summary of one object |
//! | `collector` | the leader's task that deletes dropped objects and orphans |
//! | `directories` | the names of streams' directories, and the deletion of those of deleted streams |
//! | `retry` | backoff, and the failures that stream info shows |
//! | `checker` | each server's task that renews its claim and judges the others |
//! | `leadership` | keeps a server that cannot read the objects from leading |
//! | `control` | the requests of `levee tier` |

pub mod checker;
mod collector;
pub mod control;
pub mod directories;
mod leadership;
pub mod packer;
mod retry;
mod uploader;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use levee_broker_core::stream::Event;
use levee_meta::server::Server;
use levee_protocol::api::skip::name_sequences;
use levee_protocol::api::tiering::{self, LocalRetention};
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo};
use levee_protocol::command::tier::ObjectId;
use levee_protocol::ids::{AccountName, StreamName};
use levee_replica::stream::duty::{Duty, DutyRegistry};
use levee_replica::stream::{Leader, Replica, StreamHost};
use levee_replica::tier_ownership::Ownership;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::retry::{Failures, Retry, Work};

const NOT_CONFIGURED: &str = "needs an object store: set levee { tiering { url } } on every server";

/// The tier's tasks of a stream that this node leads. A stream that is not tiered has none.
#[derive(Default)]
struct TierTasks {
    shared: Arc<Shared>,
    is_started: AtomicBool,
    /// What stream info reports on, once the stream is tiered.
    observed: OnceLock<(Weak<Replica>, Arc<Ownership>)>,
    tasks: tasks::Scope,
}

/// What the leader, the uploader and the collector share.
#[derive(Default)]
struct Shared {
    /// Wakes the uploader: the stream has changed.
    changed: Notify,
    /// Objects that are not in the manifest and never will be, and when this leader found that out.
    garbage: Mutex<HashMap<ObjectId, Instant>>,
    /// Set when an epoch has begun, so that the orphans of earlier ones can be found.
    is_collection_due: AtomicBool,
    /// Wakes the collector.
    has_garbage: Notify,
    failures: Failures,
}

impl Shared {
    fn discard(&self, id: ObjectId) {
        self.garbage.lock().entry(id).or_insert_with(Instant::now);
        self.has_garbage.notify_one();
    }
}

/// Makes the leader of every tiered stream upload and delete its objects.
pub fn register_duty(duties: &DutyRegistry) {
    duties.register(TierTasks::default);
}

/// Why uploads or deletions of a stream that this server leads are failing. Empty if none is.
pub fn failures(leader: &Leader) -> String {
    leader.duty::<TierTasks>().shared.failures.describe(|work| work != Work::Read)
}

/// Why the object store does not return messages of a stream that this server leads. Empty if no read is failing.
pub fn read_failure(leader: &Leader) -> String {
    leader.duty::<TierTasks>().shared.failures.describe(|work| work == Work::Read)
}

/// Repeats a read that has failed until it succeeds, so that the report of the failure ends even if its reader has left.
async fn watch_reads(replica: Arc<Replica>, shared: Arc<Shared>) {
    let mut retry = Retry::new(Work::Read);
    loop {
        let read = replica.repeat_failed_read().await;
        retry.record(&shared.failures, &replica, read);
        if let Some(due) = retry.pending() {
            tokio::time::sleep_until(due).await;
        }
    }
}

impl TierTasks {
    /// The current failures, for stream info. Empty if there is none.
    fn error(&self) -> String {
        let mut errors = vec![self.shared.failures.describe(|_| true)];
        if let Some((replica, ownership)) = self.observed.get()
            && let Some(replica) = replica.upgrade()
        {
            errors.push(ownership.problem());
            errors.extend(replica.read(|machine, _| machine.tiering_obstacle()).map(str::to_owned));
            let lost: Vec<_> = replica.tier_damage().iter().map(|unreadable| unreadable.range).collect();
            if !lost.is_empty() {
                let lost = name_sequences(&lost);
                errors.push(format!("the object store has no good copy of {lost}; see `levee skip`"));
            }
        }
        errors.retain(|error| !error.is_empty());
        errors.join("; ")
    }
}

impl Duty for TierTasks {
    /// Starts the tasks if the stream is or was tiered. Called whenever its configuration may have changed.
    fn configure(&self, host: &Arc<StreamHost>, replica: &Arc<Replica>, _: &Leader) {
        let is_tiered = replica.read(|machine, _| {
            machine.tier().epoch() > 0 || machine.config().and_then(LocalRetention::of).is_some()
        });
        if !is_tiered || self.is_started.swap(true, Ordering::AcqRel) {
            return;
        }
        let ownership = host.tier_ownership();
        self.observed.get_or_init(|| (Arc::downgrade(replica), Arc::clone(ownership)));
        let Some(tier) = host.server.tier() else {
            let error = format!("metadata {} {NOT_CONFIGURED}", tiering::KEY);
            return self.shared.failures.record(Work::Upload, replica, error);
        };
        let shared = || Arc::clone(&self.shared);
        let uploader = uploader::run(Arc::clone(host), Arc::clone(replica), Arc::clone(tier), shared());
        self.tasks.spawn("tier uploader", uploader);
        let collector =
            collector::run(Arc::clone(replica), Arc::clone(tier), Arc::clone(ownership), shared());
        self.tasks.spawn("tier collector", collector);
        self.tasks.spawn("tier read watcher", watch_reads(Arc::clone(replica), shared()));
    }

    /// Handles the events of one batch of applied entries.
    fn on_events(&self, events: &[Event]) {
        if !self.is_started.load(Ordering::Acquire) {
            return;
        }
        for event in events {
            if let Event::ObjectDropped(id) = event {
                self.shared.discard(*id);
            }
        }
        self.shared.changed.notify_one();
    }

    fn describe(&self, _: &Server, info: &mut StreamInfo) {
        if let Some(tier) = &mut info.tier {
            tier.error = self.error();
        }
    }

    /// Stops the tasks for good. The next leader collects what they leave behind.
    fn stop(&self) {
        self.is_started.store(true, Ordering::Release);
        self.tasks.stop();
    }
}

/// Validates `levee.local_retention` in the configuration of a create or update request.
pub fn check_config(server: &Server, account: &AccountName, config: &StreamConfig) -> Result<(), ApiError> {
    let retention = LocalRetention::check(config)?;
    server.nodes.meta().read(|meta| {
        let old = StreamName::parse(&config.name).ok().and_then(|name| meta.stream(account, &name));
        if let Some(old) = old {
            LocalRetention::check_update(&old.config, config)?;
        }
        // A standby or a restored stream may bring the key from a cluster that has a tier.
        let is_inherited = config.standby_of().is_some()
            || meta
                .whole_config(account, &config.name)
                .is_some_and(|old| LocalRetention::of(old) == retention);
        if retention.is_none() || is_inherited {
            return Ok(());
        }
        server.tier().map(drop).ok_or_else(|| tiering::refused(NOT_CONFIGURED))
    })
}
