//! Triggers. Each is a durable consumer, and a dispatcher on the server that leads its stream. The consumer holds all state
//! that must survive a leader change: the position, the attempt counts and the backoff. On a partitioned stream the
//! consumer spans the partitions, and each has its own dispatcher.
//!
//! | file | contents |
//! |---|---|
//! | this one | starts and stops dispatchers as triggers and leaders change |
//! | [`consumer`] | the consumer and the dead-letter stream |
//! | [`author`] | suspends a trigger while its author has no access, or its sink is forbidden |
//! | [`dispatcher`] | pulls, filters and acknowledges, and saves events from the limits |
//! | [`pulls`] | the size of pulls, and the memory of the events that they bring |
//! | [`expiry`] | the events for which the stream's limits wait |
//! | [`scanner`] | watches a stream for the triggers that have nothing to do |
//! | [`returns`] | wakes a trigger for the events that are sent again |
//! | [`selection`] | applies the filter to an event |
//! | [`deliver`] | one attempt, with its reply or its dead letter |
//! | [`devices`] | queues an event for MQTT sessions |
//! | [`record`] | what an attempt adds to the record of its bus |
//! | [`derivation`] | the ids of the events that an attempt publishes |
//! | [`attempts`], [`journal`], [`untried`], [`per_event`] | which deliveries count as attempts, the sink's pause, and what of both outlives a dispatcher |
//! | [`webhook`], [`pool`], [`connector`] | HTTP requests to sinks, their connections, and the addresses that they may have |
//! | [`stored_sinks`] | the same check of addresses, for `levee check` |
//! | [`oauth2`], [`aws`] | access tokens and signatures for those requests |
//! | [`status`] | what `GET` shows |
//! | [`problems`] | what the server's list of problems shows |
//!
//! [`levee_events::dispatch`] decides which event is next, how fast the sink is called, and whose fault a failure is.

mod attempts;
mod author;
mod aws;
mod connector;
pub(crate) mod consumer;
mod deliver;
mod derivation;
pub(crate) mod devices;
mod dispatcher;
mod expiry;
mod journal;
mod oauth2;
mod per_event;
pub(crate) mod pool;
pub(crate) mod problems;
mod pulls;
mod record;
pub(crate) mod returns;
mod scanner;
mod selection;
pub(crate) mod status;
pub(crate) mod stored_sinks;
mod untried;
pub(crate) mod webhook;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_events::dispatch::Rules;
use levee_events::resource::{OnOutage, Trigger};
use levee_events::sink::Sink;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::topic::partition_name;
use levee_runtime::tasks::{self, Stop};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::oauth2::SharedTokens;
use self::pool::Pools;
use self::scanner::Scanners;
use self::status::Progress;
use self::webhook::{Owner, Webhook};
use crate::catalog::{Entry, LiveBus, Snapshot};
use crate::gateway::{Gateway, Settings};
use crate::shares::budget::Share;

/// The header of a dead letter that names its trigger's consumer. After a redrive, other triggers skip the message.
pub(crate) const REDRIVEN_TO: &str = "Levee-Trigger";
/// How often changes of triggers and leaders are checked for.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The account, the bus and the name of a trigger.
type Key = (AccountName, String, String);

/// The partitions of a bus's stream that this server leads, with their groups. `None` stands for a plain stream.
type Led = Vec<(Option<u32>, GroupId)>;

/// The triggers that run on this server.
#[derive(Default)]
pub(crate) struct Triggers {
    running: Mutex<HashMap<(Key, Option<u32>), Running>>,
    /// Dispatchers that only finish their running attempts, because their stream has another leader or this server stops.
    draining: Mutex<Vec<Running>>,
    is_stopping: AtomicBool,
    /// See [`problems::watch_leaders`].
    without_gateway: Mutex<BTreeSet<NodeId>>,
    scanners: Scanners,
    pools: Pools,
    tokens: SharedTokens,
}

impl Triggers {
    /// Starts no more attempts, and waits until the running ones are acknowledged.
    pub(crate) async fn finish(&self) {
        self.begin_stop();
        let ends: Vec<Stop> =
            self.draining.lock().iter().map(|dispatcher| dispatcher.ended.clone()).collect();
        for ended in ends {
            ended.stopped().await;
        }
    }

    /// Abandons the running attempts, which the next dispatchers repeat.
    pub(crate) fn abort(&self) {
        self.begin_stop();
        self.draining.lock().clear();
    }

    fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let running = std::mem::take(&mut *self.running.lock());
        self.drain(running.into_values());
    }

    fn drain(&self, dispatchers: impl Iterator<Item = Running>) {
        self.draining.lock().extend(dispatchers.inspect(|dispatcher| dispatcher.drain.stop()));
    }
}

struct Running {
    /// A restored stream has another group, in which the sequences that the dispatcher has scanned do not hold.
    group: GroupId,
    route: watch::Sender<Arc<Route>>,
    progress: Arc<Progress>,
    drain: Stop,
    ended: Stop,
    _task: tasks::Scope,
}

impl Running {
    /// Whether its acks still reach the consumer that it has read. They could settle other events in a new one of the same name.
    fn has_its_consumer(&self, gateway: &Gateway, catalog: &Snapshot) -> bool {
        let route = Arc::clone(&self.route.borrow());
        let bus =
            catalog.0.get(&route.account).and_then(|resources| resources.buses.get(&route.bus.value.name));
        let trigger = bus.and_then(|bus| bus.triggers.get(route.name()));
        let replica = gateway.jetstream.host.replica(self.group);
        trigger.is_some_and(|trigger| trigger.revision == route.trigger.revision)
            && groups(gateway, &route.account, &route.bus.value).contains(&(route.partition, self.group))
            && !replica.is_some_and(|replica| replica.read(|machine, _| machine.site().is_frozen()))
    }
}

/// One revision of a trigger, ready to deliver.
struct Route {
    account: AccountName,
    bus: Arc<Entry<LiveBus>>,
    trigger: Arc<Entry<Trigger>>,
    /// Whether it holds its events during an outage.
    holds: bool,
    consumer: String,
    /// Notified while the consumer has returned events.
    returned: tokio::sync::Notify,
    /// The partition that the dispatcher reads, if the stream has any.
    partition: Option<u32>,
    /// The name of that partition, or of the stream.
    stream: String,
    devices: devices::Devices,
    settings: Arc<Settings>,
    /// For the sink and the dead-letter sink, if they are URLs. Each has its own connections.
    webhook: Option<Webhook>,
    dead_letter_webhook: Option<Webhook>,
    /// The memory for the outputs of its transform.
    transformed: Share,
}

impl Route {
    fn new(
        gateway: &Gateway,
        key: &Key,
        partition: Option<u32>,
        bus: &Arc<Entry<LiveBus>>,
        trigger: &Arc<Entry<Trigger>>,
        settings: &Arc<Settings>,
    ) -> Arc<Self> {
        let (rules, stream) = (&trigger.value, &bus.value.rules.stream);
        let owner = Owner { key, trigger, settings, is_recorded: bus.value.rules.spec.attempts.is_some() };
        let webhook = |sink: &Sink, auth| match sink {
            Sink::Url(url) => Some(Webhook::new(gateway, &owner, url, auth)),
            Sink::Bus(_) | Sink::Subject(_) => None,
        };
        Arc::new(Self {
            account: key.0.clone(),
            holds: rules.spec.delivery.on_outage != Some(OnOutage::DeadLetter),
            consumer: consumer::name(&bus.value, &key.2),
            returned: tokio::sync::Notify::new(),
            partition,
            devices: devices::Devices::default(),
            stream: partition.map_or_else(|| stream.clone(), |index| partition_name(stream, index)),
            webhook: webhook(&rules.sink, rules.spec.auth.as_ref()),
            dead_letter_webhook: rules.dead_letter_sink.as_ref().and_then(|sink| webhook(sink, None)),
            transformed: gateway.shares.transformed.of_trigger(&key.0),
            bus: Arc::clone(bus),
            trigger: Arc::clone(trigger),
            settings: Arc::clone(settings),
        })
    }

    fn rules(&self) -> Rules {
        let trigger = &self.trigger.value;
        Rules { policy: trigger.policy, holds: self.holds, max_in_flight: trigger.max_in_flight as usize }
    }

    /// The trigger's name.
    fn name(&self) -> &str {
        self.consumer.rsplit(':').next().unwrap_or_default()
    }

    fn stream(&self) -> &str {
        &self.stream
    }
}

/// Runs the dispatchers of the streams that this server leads. Runs until the server stops.
pub(crate) async fn supervise(gateway: Arc<Gateway>) {
    status::register_rpc(&gateway);
    let mut seen: Option<(Arc<Snapshot>, Arc<Settings>, Vec<Led>)> = None;
    while !gateway.triggers.is_stopping.load(Ordering::SeqCst) {
        let (catalog, settings) = (gateway.catalog.snapshot(), gateway.settings());
        let leads: Vec<Led> =
            buses(&catalog).map(|(account, node)| leads(&gateway, account, &node.bus.value)).collect();
        let is_unchanged = seen.as_ref().is_some_and(|seen| {
            Arc::ptr_eq(&seen.0, &catalog) && Arc::ptr_eq(&seen.1, &settings) && seen.2 == leads
        });
        if !is_unchanged {
            reconcile(&gateway, &catalog, &settings, &leads);
            seen = Some((Arc::clone(&catalog), settings, leads));
        }
        let is_needed = |dispatcher: &Running| {
            !dispatcher.ended.is_stopped() && dispatcher.has_its_consumer(&gateway, &catalog)
        };
        gateway.triggers.draining.lock().retain(is_needed);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn buses(catalog: &Snapshot) -> impl Iterator<Item = (&AccountName, &Arc<crate::catalog::BusNode>)> {
    let all = catalog
        .0
        .iter()
        .flat_map(|(account, resources)| resources.buses.values().map(move |node| (account, node)));
    all.filter(|(_, node)| !node.triggers.is_empty() || !node.schedules.is_empty())
}

/// The group of a bus's stream, or those of its partitions.
fn groups(gateway: &Gateway, account: &AccountName, bus: &LiveBus) -> Vec<(Option<u32>, GroupId)> {
    let (directory, stream) = (gateway.jetstream.server.directory(), &bus.rules.stream);
    match directory.partitions(account, stream) {
        Some(all) => {
            (0..).zip(&all.groups).filter_map(|(index, group)| Some((Some(index), (*group)?))).collect()
        }
        None => directory.group(account, stream).map(|group| (None, group)).into_iter().collect(),
    }
}

/// The triggers of a standby or a fenced stream run in another site.
pub(crate) fn leads(gateway: &Gateway, account: &AccountName, bus: &LiveBus) -> Led {
    let is_led = |group: GroupId| {
        let led = gateway.jetstream.host.local_leader(group);
        led.is_some_and(|led| !led.replica.read(|machine, _| machine.site().is_frozen()))
    };
    groups(gateway, account, bus).into_iter().filter(|(_, group)| is_led(*group)).collect()
}

fn reconcile(gateway: &Arc<Gateway>, catalog: &Snapshot, settings: &Arc<Settings>, leads: &[Led]) {
    let mut running = gateway.triggers.running.lock();
    if gateway.triggers.is_stopping.load(Ordering::SeqCst) {
        return;
    }
    let mut before = std::mem::take(&mut *running);
    let led =
        buses(catalog).zip(leads).flat_map(|(bus, led)| led.iter().map(move |partition| (bus, *partition)));
    for ((account, node), (partition, group)) in led {
        for (name, trigger) in &node.triggers {
            let key = (account.clone(), node.bus.value.name.clone(), name.clone());
            let route = || Route::new(gateway, &key, partition, &node.bus, trigger, settings);
            let kept = before.remove(&(key.clone(), partition)).filter(|running| running.group == group);
            let dispatcher = kept.unwrap_or_else(|| start(gateway, &key, group, route()));
            let known = Arc::clone(&dispatcher.route.borrow());
            if known.trigger.revision != trigger.revision {
                dispatcher.progress.end_failures();
            }
            if !(Arc::ptr_eq(&known.bus, &node.bus)
                && Arc::ptr_eq(&known.trigger, trigger)
                && Arc::ptr_eq(&known.settings, settings))
            {
                dispatcher.route.send_replace(route());
            }
            running.insert((key, partition), dispatcher);
        }
    }
    drop(running);
    gateway.triggers.drain(before.into_values());
}

fn start(gateway: &Arc<Gateway>, key: &Key, group: GroupId, route: Arc<Route>) -> Running {
    let ((route, routes), progress, task) =
        (watch::channel(route), Arc::new(Progress::new(key)), tasks::Scope::default());
    let watcher = author::watch_author(Arc::clone(gateway), routes.clone(), Arc::clone(&progress));
    task.spawn("trigger author", watcher);
    let (drain, ended) = (Stop::new(), Stop::new());
    let dispatching = dispatcher::run(Arc::clone(gateway), routes, Arc::clone(&progress), drain.clone());
    let end = ended.clone();
    task.spawn("trigger", async move {
        dispatching.await;
        end.stop();
    });
    Running { group, route, progress, drain, ended, _task: task }
}
