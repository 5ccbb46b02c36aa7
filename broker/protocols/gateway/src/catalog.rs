//! This server's compiled copy of the resources in the meta state. Requests read it without a lock.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use levee_auth::LoginRecord;
use levee_auth::rate_limits::Buckets;
use levee_config::levee::Rate;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{Bus, HookSpec, Schedule, Trigger, TriggerSpec, TypeSpec};
use levee_meta::{Meta, resources};
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::sync::Semaphore;

use crate::access::TIMEOUT;
use crate::gateway::Gateway;
use crate::ingest::seal::Sealer;
use crate::keys::Key;
use crate::metrics::BusMetrics;
use crate::problem::Problem;
use crate::programs::{Failure, Pool, Program};
use crate::trace::recorder::Recorder;

/// The collections in the paths of resources. They are stored.
pub(crate) const BUSES: &str = "buses";
pub(crate) const TRIGGERS: &str = "triggers";
pub(crate) const TYPES: &str = "types";
pub(crate) const SCHEDULES: &str = "schedules";
pub(crate) const HOOKS: &str = "hooks";
pub(crate) const KEYS: &str = "keys";

/// How many triggers of a bus ask for their consumer, or move it, at the same time.
const TRIGGER_CHECKS_MAX: usize = 64;

/// What the meta state has of a resource. The field names are stored.
#[derive(Deserialize, Serialize)]
pub(crate) struct Document {
    /// As its user wrote it.
    pub(crate) spec: Value,
    /// That user. Triggers, hooks and schedules work with its permissions.
    pub(crate) user: String,
    /// How the user of a trigger, hook or schedule logged in. Release 0.2 stored neither this field nor the next.
    #[serde(default, skip_serializing_if = "LoginRecord::is_unrecorded")]
    pub(crate) login: LoginRecord,
    /// It is a bus that has marked all streams that it created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) marks_streams: bool,
    /// It is a bus whose `attempts` were written apart from its other settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_separate_attempts: bool,
    /// The key of a bus's [seals](crate::ingest::seal). Here it follows the bus into other sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seal_key: Option<Key>,
    /// It was copied from another site, and has not been changed here since.
    #[serde(default, skip_serializing)]
    pub(crate) copy: bool,
}

/// One revision of a resource.
pub(crate) struct Entry<T> {
    pub(crate) revision: u64,
    pub(crate) document: Document,
    pub(crate) value: T,
    /// When a hook's wrong signature was last logged, in the clock's ticks.
    pub(crate) warned_at: AtomicU64,
    /// Its transform or its schema.
    pub(crate) program: Option<Arc<Program>>,
    /// The limit that a trigger from an earlier release exceeds. Such a trigger does not run, and its events wait.
    pub(crate) excess: Option<Invalid>,
}

impl<T> Entry<T> {
    /// Why the resource can not be used. An earlier release had fewer limits.
    pub(crate) async fn failure(&self) -> Option<Invalid> {
        if self.excess.is_some() {
            return self.excess.clone();
        }
        match self.program.as_ref()?.check().await {
            Err(Failure::Program(invalid)) => Some(invalid),
            Ok(()) | Err(Failure::Unavailable(_)) => None,
        }
    }
}

pub(crate) type Entries<T> = BTreeMap<String, Arc<Entry<T>>>;

/// A bus, with its state on this server.
pub(crate) struct LiveBus {
    pub(crate) name: String,
    pub(crate) rules: Bus,
    /// See [`crate::bus_events::subjects`].
    pub(crate) subjects: Vec<String>,
    pub(crate) buckets: Buckets,
    pub(crate) recorder: Recorder,
    /// See [`Sealer::of`].
    pub(crate) sealer: OnceCell<Sealer>,
    pub(crate) metrics: BusMetrics,
    /// After a leader change, thousands of triggers would otherwise ask at once, time out, and ask again.
    pub(crate) trigger_checks: Semaphore,
    /// When a schema violation was last logged, in the clock's ticks.
    pub(crate) warned_at: AtomicU64,
    /// When it last got an MQTT message whose acknowledgment has not waited for it, in the clock's ticks, or 0.
    pub(crate) unconfirmed_at: AtomicU64,
}

/// A bus and its children.
#[derive(Clone)]
pub(crate) struct BusNode {
    pub(crate) bus: Arc<Entry<LiveBus>>,
    pub(crate) triggers: Entries<Trigger>,
    pub(crate) types: Entries<TypeSpec>,
    pub(crate) schedules: Entries<Schedule>,
    /// The site of its stream's origin, while that stream is a standby.
    pub(crate) standby_of: Option<String>,
}

impl BusNode {
    /// Whether this resource of the bus is on a standby and no copy. Deleting it makes room for the other site's.
    pub(crate) fn has_as_conflict<T>(&self, entry: &Entry<T>) -> bool {
        self.standby_of.is_some() && !entry.document.copy
    }
}

#[derive(Clone, Default)]
pub(crate) struct AccountResources {
    pub(crate) buses: BTreeMap<String, Arc<BusNode>>,
    pub(crate) hooks: Entries<HookSpec>,
}

/// All resources at one moment.
#[derive(Clone, Default)]
pub(crate) struct Snapshot(pub(crate) HashMap<AccountName, AccountResources>);

impl Snapshot {
    /// Whether each bus has the role of its stream.
    fn has_roles_of(&self, meta: &Meta) -> bool {
        self.0.iter().all(|(account, resources)| {
            resources.buses.values().all(|node| node.standby_of == standby_of(meta, account, node))
        })
    }

    fn take_roles(&mut self, meta: &Meta) {
        for (account, resources) in &mut self.0 {
            for node in resources.buses.values_mut() {
                let site = standby_of(meta, account, node);
                if node.standby_of != site {
                    Arc::make_mut(node).standby_of = site;
                }
            }
        }
    }

    pub(crate) fn find_bus(&self, account: &AccountName, name: &str) -> Option<&Arc<BusNode>> {
        self.0.get(account)?.buses.get(name)
    }

    pub(crate) fn bus(&self, account: &AccountName, name: &str) -> Result<&Arc<BusNode>, Problem> {
        self.find_bus(account, name).ok_or_else(|| Problem::not_found("bus", name))
    }
}

fn standby_of(meta: &Meta, account: &AccountName, node: &BusNode) -> Option<String> {
    meta.read(|meta| {
        meta.whole_config(account, &node.bus.value.rules.stream)?.standby_of().map(str::to_owned)
    })
}

#[derive(Clone)]
enum Compiled {
    Bus(Arc<Entry<LiveBus>>),
    Trigger(Arc<Entry<Trigger>>),
    Type(Arc<Entry<TypeSpec>>),
    Schedule(Arc<Entry<Schedule>>),
    Hook(Arc<Entry<HookSpec>>),
    /// A later release wrote it, or it is not the gateway's.
    Unusable,
}

pub(crate) struct Catalog {
    /// They run the programs of the resources.
    pub(crate) workers: Arc<Pool>,
    pub(crate) max_payload: usize,
    snapshot: ArcSwap<Snapshot>,
    /// By revision, which is a log index and so names one resource.
    compiled: Mutex<HashMap<u64, Compiled>>,
}

impl Catalog {
    pub(crate) fn new(max_payload: usize) -> Self {
        Self {
            workers: Pool::new(max_payload),
            max_payload,
            snapshot: ArcSwap::default(),
            compiled: Mutex::default(),
        }
    }

    /// The resources as this server knows them.
    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.load_full()
    }

    /// Parses what has changed. At a start that is every resource, so this blocks.
    pub(crate) fn refresh(&self, meta: &Meta) {
        let mut known = self.compiled.lock();
        let has_roles = self.snapshot.load().has_roles_of(meta);
        // While none is changed or deleted, new resources are added to the last snapshot.
        let (keeps_all, resources) = meta.read(|meta| {
            let keeps_all =
                meta.resources().filter(|one| known.contains_key(&one.revision)).count() == known.len();
            let needed = meta.resources().filter(|one| !keeps_all || !known.contains_key(&one.revision));
            let resources = needed.map(|one| {
                let body = if known.contains_key(&one.revision) { String::new() } else { one.body.clone() };
                (one.account.clone(), one.path.clone(), one.revision, body)
            });
            (keeps_all, resources.collect::<Vec<_>>())
        });
        if keeps_all && has_roles && resources.is_empty() {
            return;
        }
        let mut snapshot = if keeps_all { Snapshot::clone(&self.snapshot()) } else { Snapshot::default() };
        let mut compiled = HashMap::new();
        for (account, path, revision, body) in resources {
            let resource = known.remove(&revision).unwrap_or_else(|| {
                compile(&self.workers, &account, &path, revision, &body).unwrap_or_else(|error| {
                    tracing::error!(
                        "the event gateway ignores {:?} of account {account}: {error}",
                        path.join("/")
                    );
                    Compiled::Unusable
                })
            });
            compiled.insert(revision, resource.clone());
            snapshot.0.entry(account).or_default().insert(&path, resource);
        }
        if !keeps_all {
            known.clear();
        }
        known.extend(compiled);
        snapshot.take_roles(meta);
        self.snapshot.store(Arc::new(snapshot));
    }
}

impl AccountResources {
    /// A bus comes before its children.
    fn insert(&mut self, path: &[String], resource: Compiled) {
        let [_, parent, ..] = path else { return };
        let name = path.last().cloned().unwrap_or_default();
        match (resource, self.buses.get_mut(parent)) {
            (Compiled::Trigger(trigger), Some(bus)) => {
                drop(Arc::make_mut(bus).triggers.insert(name, trigger))
            }
            (Compiled::Type(kind), Some(bus)) => drop(Arc::make_mut(bus).types.insert(name, kind)),
            (Compiled::Schedule(schedule), Some(bus)) => {
                drop(Arc::make_mut(bus).schedules.insert(name, schedule))
            }
            (Compiled::Bus(bus), _) => {
                let (triggers, types, schedules) = (Entries::new(), Entries::new(), Entries::new());
                self.buses
                    .insert(name, Arc::new(BusNode { bus, triggers, types, schedules, standby_of: None }));
            }
            (Compiled::Hook(hook), _) => drop(self.hooks.insert(name, hook)),
            _ => {}
        }
    }
}

fn compile(
    workers: &Arc<Pool>,
    account: &AccountName,
    path: &[String],
    revision: u64,
    body: &str,
) -> Result<Compiled, Invalid> {
    fn entry<T>(revision: u64, value: T, document: Document) -> Entry<T> {
        Entry { revision, document, value, warned_at: AtomicU64::new(0), program: None, excess: None }
    }
    if path
        .first()
        .is_some_and(|name| [resources::RECEIPTS, resources::BACKUPS, KEYS].contains(&name.as_str()))
    {
        return Ok(Compiled::Unusable);
    }
    let document: Document = serde_json::from_str(body).map_err(Invalid::new)?;
    let spec = &document.spec;
    let transform =
        |text: &Option<String>| text.as_ref().map(|text| Program::transform(workers, account, text));
    Ok(match path.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [BUSES, name] => {
            let bus = Bus::from_json(name, spec)?;
            let program = transform(&bus.spec.transform);
            Compiled::Bus(Arc::new(Entry {
                program,
                ..entry(revision, live_bus(account, name, bus), document)
            }))
        }
        [BUSES, _, TRIGGERS, _] => {
            let trigger = Trigger::deferred(TriggerSpec::parse(spec)?)?;
            let (program, excess) = (transform(&trigger.spec.transform), trigger.check_filter_size().err());

            Compiled::Trigger(Arc::new(Entry { program, excess, ..entry(revision, trigger, document) }))
        }
        [BUSES, _, TYPES, _] => {
            let kind: TypeSpec = convert(spec)?;
            let program = kind.schema.as_ref().map(|schema| Program::schema(workers, account, schema));
            Compiled::Type(Arc::new(Entry { program, ..entry(revision, kind, document) }))
        }
        [BUSES, _, SCHEDULES, _] => {
            Compiled::Schedule(entry(revision, Schedule::parse(spec)?, document).into())
        }
        [HOOKS, _] => {
            Compiled::Hook(entry(revision, convert::<HookSpec>(spec)?.validated()?, document).into())
        }
        _ => return Err(Invalid::new("unknown kind of resource")),
    })
}

fn live_bus(account: &AccountName, name: &str, rules: Bus) -> LiveBus {
    let number = |limit: Option<std::num::NonZeroU32>| limit.map(|limit| u64::from(limit.get()));
    let rate = rules.spec.rate_limit.map(|limit| Rate {
        messages_per_second: number(limit.events_per_second),
        bytes_per_second: number(limit.bytes_per_second),
        burst: number(limit.burst),
    });
    let (buckets, metrics) = (Buckets::new(rate.unwrap_or_default()), BusMetrics::new(account, name));
    LiveBus {
        name: name.to_owned(),
        subjects: crate::bus_events::subjects(&rules),
        rules,
        buckets,
        metrics,
        recorder: Recorder::default(),
        sealer: OnceCell::new(),
        trigger_checks: Semaphore::new(TRIGGER_CHECKS_MAX),
        unconfirmed_at: AtomicU64::new(0),
        warned_at: AtomicU64::new(0),
    }
}

/// The resources of this server's meta state, as it is now.
pub(crate) async fn refreshed(gateway: &Arc<Gateway>) -> Arc<Snapshot> {
    let shared = Arc::clone(gateway);
    // After a panic the last snapshot stays.
    let _ = tasks::offload(move || shared.catalog.refresh(shared.jetstream.nodes.meta())).await;
    gateway.catalog.snapshot()
}

/// The resources with every change that was acknowledged before the call, on any server.
pub(crate) async fn current(gateway: &Arc<Gateway>) -> Result<Arc<Snapshot>, Problem> {
    // A meta leader first raises a feature level that is pending. That of a new cluster then registers the servers.
    let formed = gateway.jetstream.nodes.meta().wait_until(|meta| !meta.is_new() && !meta.is_level_pending());
    tokio::time::timeout(TIMEOUT, formed)
        .await
        .map_err(|_| Problem::unavailable("the cluster has not formed yet"))?;
    resources::catch_up(&gateway.jetstream.nodes).await?;
    Ok(refreshed(gateway).await)
}

/// Finds a bus. One that this server does not know may just have been created through another, and a standby promoted.
pub(crate) async fn bus(
    gateway: &Arc<Gateway>,
    account: &AccountName,
    name: &str,
) -> Result<Arc<BusNode>, Problem> {
    let known = gateway.catalog.snapshot.load().find_bus(account, name).cloned();
    if let Some(bus) = known.filter(|bus| bus.standby_of.is_none()) {
        return Ok(bus);
    }
    current(gateway).await?.bus(account, name).cloned()
}

/// Keeps the catalog up to date. Runs until dropped.
pub(crate) async fn follow(gateway: Arc<Gateway>) {
    let mut changes = gateway.jetstream.nodes.meta().changes();
    loop {
        refreshed(&gateway).await;
        if changes.changed().await.is_err() {
            return;
        }
    }
}
