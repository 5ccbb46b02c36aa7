//! An application whose streams have standbys in a second site, and an [operator] who moves it back and forth. The checks
//! use only what its [clients] saw, and allow the losses that `deploy/docs/operate/sites.md` lists.
//!
//! | stream | promise |
//! |---|---|
//! | `ORDERS` | each acknowledged message is there once; its consumers survive, skip nothing, and keep their acks in a switchover |
//! | `COPIES` | it has the republished copy of each acknowledged order |
//! | `KEYS` | a promotion leaves each key with a value, which is the last acknowledged one unless it may lose messages |
//! | `JOBS`, `ARCHIVE` | each acknowledged job leaves the work queue for the stream that sources it |

mod clients;
mod operator;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::{Republish, RetentionPolicy, StreamConfig, StreamSource};
use levee_protocol::time::Nanos;
use parking_lot::Mutex;
use tokio::task::JoinSet;

pub(crate) use self::clients::Clients;
pub(crate) use self::operator::{fence, synchronize};
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::inspection::converged;
use crate::model::identity;
use crate::plan::Feature;
use crate::streams::Stream;
use crate::world::{World, eventually};

const ORDERS: &str = "ORDERS";
const COPIES: &str = "COPIES";
const KEYS: &str = "KEYS";
const JOBS: &str = "JOBS";
const ARCHIVE: &str = "ARCHIVE";
/// The consumer of orders.
const WORKER: &str = "worker";

pub(crate) struct Application {
    world: Arc<World>,
    /// Upstream first.
    streams: Vec<StreamConfig>,
    history: Mutex<History>,
}

/// What the clients and the operator have seen.
#[derive(Default)]
struct History {
    /// The site that clients use.
    active: Site,
    /// How often that has changed.
    moves: u64,
    /// The value of `moves` after the last unplanned promotion; 0 if there was none.
    last_unplanned: u64,
    /// The words of acknowledged messages, by stream.
    acknowledged: BTreeMap<&'static str, BTreeSet<Bytes>>,
    /// The last acknowledged value of each key.
    values: BTreeMap<String, u64>,
    /// The orders that the worker has received.
    delivered: BTreeSet<Bytes>,
    /// The orders whose acks were confirmed, with the value of `moves` at their delivery.
    confirmed: BTreeMap<Bytes, u64>,
}

impl Application {
    pub(crate) fn new(world: &Arc<World>) -> Arc<Self> {
        let plan = &world.plan;
        let stream = |name: &str| plan.plain_stream(name, &[&format!("{}.*", name.to_lowercase())]);
        let mut streams = vec![plan.tiered(stream(ORDERS))];
        if plan.has(Feature::Republishing) {
            streams[0].republish = Some(Republish {
                src: "orders.>".to_owned(),
                dest: "copies.>".to_owned(),
                headers_only: false,
            });
            streams.push(stream(COPIES));
        }
        if plan.has(Feature::Keys) {
            streams.push(StreamConfig { max_msgs_per_subject: 1, ..stream(KEYS) });
        }
        if plan.has(Feature::SourcedQueue) {
            let sources = vec![StreamSource { name: JOBS.to_owned(), ..StreamSource::default() }];
            streams.push(StreamConfig { retention: RetentionPolicy::WorkQueue, ..stream(JOBS) });
            streams.push(StreamConfig {
                sources,
                duplicate_window: Nanos::ZERO,
                ..plan.plain_stream(ARCHIVE, &[])
            });
        }
        Arc::new(Self { world: Arc::clone(world), streams, history: Mutex::default() })
    }

    /// Creates the streams and their standbys, and starts the clients.
    pub(crate) async fn start(
        self: &Arc<Self>,
        working: &mut JoinSet<()>,
        subscribing: &mut JoinSet<()>,
    ) -> Result<(), String> {
        self.protect().await?;
        for stream in [ORDERS, ORDERS, KEYS, JOBS].into_iter().filter(|stream| self.has(stream)) {
            working.spawn(Arc::clone(self).publisher(stream));
        }
        subscribing.spawn(Arc::clone(self).worker());
        working.spawn(Arc::clone(self).operator());
        Ok(())
    }

    fn has(&self, stream: &str) -> bool {
        self.streams.iter().any(|config| config.name == stream)
    }

    /// Waits until both sites are equal and have kept every promise.
    pub(crate) async fn inspect(&self) -> Result<(), String> {
        eventually(|| self.streams.iter().try_for_each(|config| self.inspect_stream(&config.name))).await
    }

    fn inspect_stream(&self, name: &str) -> Result<(), String> {
        let (history, plan) = (self.history.lock(), &self.world.plan);
        let mut replicas = converged(&self.world, history.active, name)?;
        replicas.extend(converged(&self.world, history.active.other(), name)?);
        let messages = replicas[0].messages()?;
        for stream in &replicas[1..] {
            if stream.messages()? != messages {
                return Err(format!("{stream} has other messages than {}", replicas[0]));
            }
        }
        let mut held = words(&replicas[0])?;
        // A source keeps what it copied from a lost origin, and gets the client's retry too.
        let is_unique = name == ORDERS || (name == ARCHIVE && history.last_unplanned == 0);
        if is_unique && held.len() < messages.len() {
            return Err(format!("a message of {name} is stored twice"));
        }
        if name == ORDERS
            && let Some(skipped) = held.difference(&history.delivered).next()
        {
            return Err(format!("the worker never gets {skipped:?}"));
        }
        let published_to = match name {
            ORDERS => ORDERS,
            // A copy can be lost with a leader (broker/design/streams.md).
            COPIES if plan.faults.iter().all(|fault| fault.spares_servers()) => ORDERS,
            ARCHIVE => JOBS,
            JOBS if !held.is_empty() => return Err(format!("{held:?} stay in the work queue")),
            _ => return Ok(()),
        };
        if !plan.has(Feature::ZeroLoss) {
            held.extend(self.diverged(&[name, published_to])?);
        }
        match history.acknowledged.get(published_to).and_then(|words| words.difference(&held).next()) {
            Some(lost) => Err(format!("{lost:?} was acknowledged, and {name} has lost it")),
            None => Ok(()),
        }
    }

    /// The messages of these streams that rejoins have set aside.
    fn diverged(&self, streams: &[&str]) -> Result<BTreeSet<Bytes>, String> {
        let mut found = BTreeSet::new();
        for process in self.world.hosts.iter().filter_map(|host| host.process()) {
            for replica in process.jetstream.host.replicas().all() {
                if replica
                    .assignment()
                    .config
                    .name
                    .split_once("_DIVERGED_")
                    .is_some_and(|(of, _)| streams.contains(&of))
                {
                    let stream = Stream { process: Arc::clone(&process), replica };
                    stream.fetch_tiered()?;
                    found.extend(words(&stream)?);
                }
            }
        }
        Ok(found)
    }

    /// Whether PubAcks really wait for the standby.
    fn is_synchronous(&self) -> bool {
        self.world.plan.has(Feature::ZeroLoss)
            && self.world.plan.injected_bug != InjectedBug::StandbyIsNotAwaited
    }
}

fn words(stream: &Stream) -> Result<BTreeSet<Bytes>, String> {
    Ok(stream.messages()?.values().map(|message| identity(&message.header, &message.payload)).collect())
}
