//! Mirrors and sources: the readers on a stream's leader, and the responder on an origin's leader.
//!
//! | file | is |
//! |---|---|
//! | `link` | the transport to an origin, wherever its leader is |
//! | `attached` | the transport through a user-created consumer |
//! | `external` | the transport to an origin in another account or behind a leaf link, as its client |
//! | `deliveries` | turns a consumer's deliveries into responses, for both of them |
//! | `remote` | the transport to an origin in another site |
//! | `receiver` | reads one origin, proposes its messages, and reports a stall |
//! | `confirmed` | the position that a reader in zero-loss mode reports |
//! | `backpressure` | waits for capacity in a full stream |
//! | [`origin`] | responds to readers, on the origin's leader |
//! | [`orphans`] | removes consumers of readers that could not deregister |
//!
//! The rules are in `broker-core`: its `mirror` builds the requests, responses and proposals, and its
//! `stream/mirror.rs` decides what is stored.

mod attached;
mod backpressure;
mod confirmed;
mod deliveries;
mod external;
pub(crate) mod feed;
mod link;
mod loops;
pub mod origin;
pub mod orphans;
pub mod reader;
mod receiver;
mod remote;

use std::sync::Arc;

use levee_broker_core::mirror::{Copier, MirrorStatus};
use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::server::Server;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{InfoRequest, Lag, Replication, Role};
use levee_protocol::api::{StreamConfig, StreamInfo, StreamSource, StreamSourceInfo};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feed::Home;
use levee_replica::stream::duty::{Duty, DutyRegistry};
use levee_replica::stream::{Leader, Replica, StreamHost};
use levee_runtime::tasks;
use parking_lot::Mutex;

use crate::mirror::receiver::Receiver;

/// Makes every leader read the origins of its stream.
pub fn register_duty(duties: &DutyRegistry) {
    duties.register(Receivers::default);
}

/// The readers of a stream's origins. They live while this node leads the stream.
#[derive(Default)]
pub(crate) struct Receivers {
    running: Mutex<Vec<Running>>,
    /// Stopped by a fence, and still registered with origins that a switchover does not take along.
    fenced: Mutex<Vec<Arc<Receiver>>>,
    /// Serializes the readers of an aggregating counter stream, because each sum depends on the previous one.
    counter_lock: Arc<tokio::sync::Mutex<()>>,
}

struct Running {
    receiver: Arc<Receiver>,
    /// Aborts the receiver's task when dropped.
    _task: tasks::Scope,
}

impl Receivers {
    /// Starts and stops receivers to match the active configuration. A stream that is being restored reads
    /// nothing yet, because the archive determines where it resumes.
    pub(crate) fn reconfigure(&self, host: &Arc<StreamHost>, replica: &Arc<Replica>) {
        // Locked before reading the configuration and held to the end, because a starting leader can race
        // with a configuration change. It is never acquired while holding the stream's lock.
        let mut running = self.running.lock();
        let is_restoring = replica.assignment().restoring;
        let (wanted, role) = replica.read(|machine, _| {
            let reads = !is_restoring && !machine.is_restoring();
            (machine.config().filter(|_| reads).map(origins), machine.site().role())
        });
        // A standby has a follower instead, and a fenced stream accepts nothing.
        if matches!(role, Role::Standby | Role::Fenced) {
            return self.hand_over(&host.server, replica, std::mem::take(&mut *running), role);
        }
        self.fenced.lock().clear();
        let wanted = wanted.unwrap_or_default();
        let keys: Vec<String> = wanted.iter().map(Wanted::key).collect();
        let mut before = std::mem::take(&mut *running);
        for wanted in wanted {
            // A mirror that becomes a source of the same origin needs a different copier.
            let goes_on = |running: &Running| {
                running.receiver.reads(&wanted.source) && running.receiver.key() == wanted.key()
            };
            let known = before.iter().position(goes_on);
            if let Some(known) = known {
                running.push(before.swap_remove(known));
                continue;
            }
            let copier = match &wanted {
                Wanted { source, mirrors: true } => Copier::of_mirror(source),
                Wanted { source, mirrors: false } => Copier::of_source(source),
            };
            match copier {
                Ok(copier) => {
                    let receiver = Receiver::new(host, replica, copier, Arc::clone(&self.counter_lock));
                    let task = tasks::Scope::default();
                    task.spawn("read an origin", Arc::clone(&receiver).run());
                    running.push(Running { receiver, _task: task });
                }
                // The transforms were validated when the stream was configured.
                Err(error) => tracing::error!(
                    "stream '{}' can't read '{}': {error}",
                    replica.assignment().config.name,
                    wanted.source.name
                ),
            }
        }
        // A reconfigured reader with an unchanged key keeps its consumer name, so it stays registered.
        for former in before.iter().filter(|former| !keys.iter().any(|key| key == former.receiver.key())) {
            let origin = former.receiver.origin();
            let readers = running.iter().map(|running| &running.receiver);
            let successors = readers.filter(|reader| reader.origin() == origin).cloned().collect();
            Arc::clone(&former.receiver).leave(successors);
        }
    }

    /// Stops receivers without deregistering, so that their origins keep the messages for the stream that takes over.
    fn hand_over(&self, server: &Arc<Server>, replica: &Replica, stopped: Vec<Running>, role: Role) {
        let mut fenced = self.fenced.lock();
        let stopped = stopped.into_iter().map(|running| running.receiver);
        for receiver in stopped.filter(|receiver| !receiver.is_near(server.nodes.domain())) {
            // nats-server does not give the consumer to the successor while this one subscribes to its deliveries.
            tasks::spawn("detach a fenced reader", Arc::clone(&receiver).close());
            fenced.push(receiver);
        }
        if role == Role::Standby && !fenced.is_empty() {
            let leave = leave_unless_inherited(
                Arc::clone(server),
                replica.assignment(),
                std::mem::take(&mut *fenced),
            );
            tasks::spawn("hand over the registrations of readers", leave);
        }
    }

    /// Deregisters from all origins because the stream is deleted, so that they stop retaining messages for
    /// it.
    pub(crate) fn leave(&self) {
        for running in std::mem::take(&mut *self.running.lock()) {
            Arc::clone(&running.receiver).leave(Vec::new());
        }
    }

    /// Stops all receivers after a leader change. The new leader resumes reading.
    pub(crate) fn stop(&self) {
        self.running.lock().clear();
    }

    /// How far the stream is behind each origin in another site.
    pub(crate) fn lags(&self) -> Vec<Lag> {
        self.receivers().iter().filter_map(|receiver| receiver.lag()).collect()
    }

    fn receivers(&self) -> Vec<Arc<Receiver>> {
        self.running.lock().iter().map(|running| Arc::clone(&running.receiver)).collect()
    }

    /// Fills in the status of each origin.
    pub(crate) fn describe(&self, info: &mut StreamInfo) {
        let receivers = self.receivers();
        let describe = |source: &StreamSource| {
            let reading = receivers.iter().find(|receiver| receiver.reads(source));
            match reading {
                Some(receiver) => receiver.describe(),
                // The stream was configured a moment ago.
                None => StreamSourceInfo { active: -1, ..described(source) },
            }
        };
        info.mirror = info.config.mirror.as_ref().map(describe);
        info.sources = info.config.sources.iter().map(describe).collect();
    }
}

impl Duty for Receivers {
    fn configure(&self, host: &Arc<StreamHost>, replica: &Arc<Replica>, _: &Leader) {
        self.reconfigure(host, replica);
    }

    fn describe(&self, _: &Server, info: &mut StreamInfo) {
        Self::describe(self, info);
    }

    fn on_stream_deleted(&self) {
        self.leave();
    }

    fn stop(&self) {
        Self::stop(self);
    }
}

/// Deregisters the receivers of a stream that has become a standby, if its new origin reads under other names, as after a promotion
/// by an old release. In doubt they stay registered, because a consumer too many loses no message.
async fn leave_unless_inherited(
    server: Arc<Server>,
    standby: Arc<StreamAssignment>,
    receivers: Vec<Arc<Receiver>>,
) {
    let Some((site, origin)) = standby.config.standby_of().zip(standby.config.mirror.as_ref()) else {
        return;
    };
    let at = RemoteAccount { site, account: &standby.account };
    let request = InfoRequest::default();
    let Ok(successor) =
        request_at::<Replication>(&server, at, Endpoint::SiteInfo, &origin.name, &request).await
    else {
        return;
    };
    let own = Home { site: server.nodes.domain().to_owned(), created: standby.created.0 };
    for receiver in receivers {
        if successor.home.as_ref() != Some(receiver.home().unwrap_or(&own)) {
            receiver.leave(Vec::new());
        }
    }
}

/// Builds an origin's entry in the stream info.
pub(crate) fn with_status(source: &StreamSource, standing: MirrorStatus) -> StreamSourceInfo {
    StreamSourceInfo {
        lag: standing.lag,
        // Clients would interpret 0 as never active.
        active: standing.since_last_response.map_or(-1, |span| span.0.max(1)),
        error: standing.error,
        ..described(source)
    }
}

fn described(source: &StreamSource) -> StreamSourceInfo {
    StreamSourceInfo {
        name: source.name.clone(),
        external: source.external.clone(),
        filter_subject: source.filter_subject.clone(),
        subject_transforms: source.subject_transforms.clone(),
        ..StreamSourceInfo::default()
    }
}

struct Wanted {
    source: StreamSource,
    mirrors: bool,
}

impl Wanted {
    /// The key that identifies the origin within the stream; empty for a mirror.
    fn key(&self) -> String {
        if self.mirrors { String::new() } else { self.source.key() }
    }
}

/// The origins that a stream reads. A sealed stream reads none.
fn origins(config: &StreamConfig) -> Vec<Wanted> {
    if config.sealed {
        return Vec::new();
    }
    let mirror = config.mirror.iter().map(|source| Wanted { source: source.clone(), mirrors: true });
    let sources = config.sources.iter().map(|source| Wanted { source: source.clone(), mirrors: false });
    mirror.chain(sources).collect()
}
