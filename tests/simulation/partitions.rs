//! A partitioned stream with interest retention that grows during faults, and consumers that span it. Its worker must get every
//! acknowledged message, so no partition may take one before it has the worker's part. Other consumers come and go, and must end up
//! in all partitions or in none. If the run has two sites, the stream fails over after each growth, and back at the last.
//! At the end one partition is restored from an archive that lacks a consumer.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::site::{
    FenceRequest, InfoRequest, PromoteRequest, RejoinRequest, Role, standby_config,
};
use levee_protocol::api::{
    AckPolicy, ConsumerConfig, Endpoint, PullRequest, RestoreRequest, RetentionPolicy, SpanState,
    StreamConfig, call,
};
use levee_protocol::time::Nanos;
use levee_protocol::topic::{PARTITIONS_KEY, partition_name};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::connection::{Client, REQUEST_TIMEOUT};
use crate::fetch::Fetch;
use crate::host::Site;
use crate::inspection::converged;
use crate::model::identity;
use crate::plan::Feature;
use crate::publishing::{Answer, Publish, draw_timeout};
use crate::rng::Rng;
use crate::world::{World, eventually};
use crate::{consumers, restores};

const STREAM: &str = "EVENTS";
const WORKER: &str = "worker";
const KEYS: u64 = 16;
const PARTITIONS_MIN: u32 = 2;
const PARTITIONS_MAX: u32 = 5;
const BATCH: i64 = 7;
const PULL_EXPIRY: Nanos = Nanos::from_millis(500);

pub(crate) struct Partitioned {
    world: Arc<World>,
    history: Mutex<History>,
}

/// What the clients have seen.
#[derive(Default)]
struct History {
    /// The site that clients use.
    active: Site,
    /// Counts the starts and ends of unplanned promotions, which may undo what was confirmed before they ended.
    rollbacks: u64,
    acknowledged: BTreeSet<Bytes>,
    delivered: BTreeSet<Bytes>,
    /// The consumers whose creation or deletion was confirmed, and is the last request about them.
    created: BTreeSet<String>,
    deleted: BTreeSet<String>,
}

impl Partitioned {
    /// Creates the stream and its worker, and starts the clients.
    pub(crate) async fn start(
        world: &Arc<World>,
        working: &mut JoinSet<()>,
        subscribing: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, String> {
        let this = Arc::new(Self { world: Arc::clone(world), history: Mutex::default() });
        let client = Client::new(world);
        client.require(&call::stream_create(&this.config(PARTITIONS_MIN))).await?;
        this.create(&client, WORKER, "").await?;
        if world.plan.has(Feature::Sites) {
            let (west, replicas) = (Client::of(world, Site::West), world.plan.servers(Site::West));
            for index in 0..PARTITIONS_MIN {
                let origin = client.require(&call::stream_info(&partition_name(STREAM, index))).await?.config;
                let standby =
                    standby_config(&origin, Site::East.name(), i32::try_from(replicas).expect("a few"));
                west.require(&call::stream_create(&standby)).await?;
            }
        }
        working.spawn(Arc::clone(&this).publisher());
        working.spawn(Arc::clone(&this).grower());
        working.spawn(Arc::clone(&this).operator());
        subscribing.spawn(Arc::clone(&this).worker());
        Ok(this)
    }

    fn config(&self, partitions: u32) -> StreamConfig {
        let mut config = self.world.plan.plain_stream(STREAM, &["events.*"]);
        config.metadata.insert(PARTITIONS_KEY.to_owned(), partitions.to_string());
        StreamConfig { retention: RetentionPolicy::Interest, ..config }
    }

    async fn create(&self, client: &Client, name: &str, filter: &str) -> Result<(), String> {
        client.require(&consumers::creation(STREAM, &consumer(name, filter))).await?;
        self.history.lock().created.insert(name.to_owned());
        Ok(())
    }

    /// A new client of the active site, and the number of rollbacks.
    fn connect(&self) -> (Client, u64) {
        let history = self.history.lock();
        (Client::of(&self.world, history.active), history.rollbacks)
    }

    /// Records a confirmation, unless a promotion may have undone it since the request began.
    fn confirmed(&self, rollbacks: u64, record: impl FnOnce(&mut History) -> bool) {
        let mut history = self.history.lock();
        if history.rollbacks == rollbacks && rollbacks.is_multiple_of(2) {
            record(&mut history);
        }
    }

    async fn publisher(self: Arc<Self>) {
        let mut rng = Rng::new(self.world.seed, "events");
        while !self.world.is_closing() {
            self.store(rng.below(KEYS), &mut rng).await;
            tokio::time::sleep(self.world.plan.pause(&mut rng, 100)).await;
        }
    }

    async fn store(&self, key: u64, rng: &mut Rng) {
        let mut message = Publish::new(format!("events.{key}"), format!("e{}", self.world.next_id()), rng);
        loop {
            let (client, rollbacks) = self.connect();
            if matches!(message.send(&client, draw_timeout(rng)).await, Answer::Stored { .. }) {
                return self.confirmed(rollbacks, |history| history.acknowledged.insert(message.word.into()));
            }
            tokio::time::sleep(rng.millis(5, 200)).await;
        }
    }

    /// Adds a partition at a time, while a second client publishes without a pause. Too few servers may be up for that.
    async fn grower(self: Arc<Self>) {
        let mut rng = Rng::new(self.world.seed, "grower");
        for count in PARTITIONS_MIN + 1..PARTITIONS_MAX {
            tokio::time::sleep(rng.millis(500, 4000)).await;
            let (client, _) = self.connect();
            let mut config = client.poll(&call::stream_info(STREAM), |_| true).await.config;
            config.metadata.insert(PARTITIONS_KEY.to_owned(), count.to_string());
            let burst = async {
                for key in 0..KEYS {
                    self.store(key, &mut rng).await;
                }
            };
            let update = call::stream_update(&config);
            if tokio::join!(client.call(&update), burst).0.is_ok() {
                self.world.trace.count("growths");
            }
            if self.world.plan.has(Feature::Sites) {
                self.fail_over(!self.world.plan.has(Feature::Promotions) || rng.percent(30)).await;
            }
        }
    }

    async fn fail_over(&self, is_planned: bool) {
        let from = self.history.lock().active;
        let (old, new) = (Client::of(&self.world, from), Client::of(&self.world, from.other()));
        let first = partition_name(STREAM, 0);
        let info = call::site_info(&first, &InfoRequest::default());
        let standby = new
            .poll(&info, |standby| standby.role == Role::Standby && !standby.seeding && standby.consumers > 0)
            .await;
        if let Some(lineage) = standby.lineage.filter(|_| is_planned) {
            let site = from.other().name().to_owned();
            let request =
                FenceRequest { site, identity: lineage.identity, epoch: standby.epoch, planned: true };
            old.poll(&call::site_fence(&first, &request), |origin| origin.role == Role::Fenced).await;
        } else {
            let mut history = self.history.lock();
            let created = BTreeSet::from([WORKER.to_owned()]);
            history.rollbacks += 1;
            (history.acknowledged, history.created, history.deleted) =
                (BTreeSet::new(), created, BTreeSet::new());
        }
        let request = PromoteRequest { from: from.name().to_owned(), planned: is_planned };
        new.poll(&call::site_promote(STREAM, &request), |promoted| promoted.replication.role == Role::Origin)
            .await;
        {
            let mut history = self.history.lock();
            (history.active, history.rollbacks) = (from.other(), history.rollbacks.next_multiple_of(2));
        }
        let request = RejoinRequest { from: from.other().name().to_owned(), dry_run: false };
        old.poll(&call::site_rejoin(STREAM, &request), |_| true).await;
        self.world.trace.count("failovers of partitions");
    }

    /// Creates and deletes consumers that match nothing, and repeats no request.
    async fn operator(self: Arc<Self>) {
        let mut rng = Rng::new(self.world.seed, "spanning operator");
        while !self.world.is_closing() {
            tokio::time::sleep(self.world.plan.pause(&mut rng, 500)).await;
            let ((client, rollbacks), name) = (self.connect(), format!("visitor{}", self.world.next_id()));
            if client.call(&consumers::creation(STREAM, &consumer(&name, "events.none"))).await.is_err() {
                continue;
            }
            if rng.percent(30) {
                self.confirmed(rollbacks, |history| history.created.insert(name));
            } else if client.call(&call::consumer_delete(STREAM, &name)).await.is_ok() {
                self.confirmed(rollbacks, |history| history.deleted.insert(name));
            }
        }
    }

    async fn worker(self: Arc<Self>) {
        let mut rng = Rng::new(self.world.seed, "spanning worker");
        let clients = [Site::East, Site::West].map(|site| Client::of(&self.world, site));
        let subject = Endpoint::ConsumerNext.target(&[STREAM, WORKER]).subject();
        let pull = PullRequest { batch: BATCH, expires: PULL_EXPIRY, ..PullRequest::default() };
        loop {
            tokio::time::sleep(rng.millis(5, 50)).await;
            let client = &clients[self.history.lock().active as usize];
            let mut fetch = Fetch::send(client, &subject, &pull);
            while let Some(event) = fetch.next(2 * PULL_EXPIRY.to_std()).await {
                self.history.lock().delivered.insert(identity(&event.header, &event.payload));
                client.publish(&event.reply, "", "", b"+ACK");
            }
        }
    }

    /// Grows once more, and replaces a partition by an archive from before the last consumer was created.
    pub(crate) async fn restore(&self) -> Result<(), String> {
        let (client, mut rng) = (Client::new(&self.world), Rng::new(self.world.seed, "partition's restore"));
        client.require(&call::stream_update(&self.config(PARTITIONS_MAX))).await?;
        self.inspect().await?;
        // Its messages are in the archive, and their consumer's position with them.
        self.create(&client, "audit", "").await?;
        for key in 0..KEYS {
            self.store(key, &mut rng).await;
        }
        let name = partition_name(STREAM, rng.pick(&[0, 1, PARTITIONS_MAX - 1]));
        let config = client.require(&call::stream_info(&name)).await?.config;
        let (state, chunks) = loop {
            if let Some(archive) = restores::download(&client, &name, true).await {
                break archive;
            }
        };
        self.create(&client, "latest", "events.none").await?;
        let _ = client.insist(&call::stream_delete(&name)).await;
        let subject =
            client.require(&call::stream_restore(&RestoreRequest { config, state })).await?.deliver_subject;
        for chunk in chunks.iter().chain([&Bytes::new()]) {
            client
                .request(subject.as_bytes(), "", chunk, 3 * REQUEST_TIMEOUT)
                .await
                .ok_or("the restore stalls")?;
        }
        self.inspect().await?;
        let audit = client.require(&call::consumer_info(STREAM, "audit")).await?;
        if audit.num_pending < KEYS {
            return Err(format!("the restore of {name} has lost messages of a spanning consumer: {audit:?}"));
        }
        self.world.trace.count("restored partitions");
        Ok(())
    }

    /// Waits until the worker has had every acknowledged message, and all partitions have the same consumers.
    pub(crate) async fn inspect(&self) -> Result<(), String> {
        eventually(|| {
            let history = self.history.lock();
            if let Some(lost) = history.acknowledged.difference(&history.delivered).next() {
                return Err(format!("{lost:?} was acknowledged, and the spanning consumer never gets it"));
            }
            let first = self.parts(0)?;
            if !first.is_superset(&history.created) || !first.is_disjoint(&history.deleted) {
                return Err(format!(
                    "{STREAM} has {first:?}, but {:?} were created and {:?} deleted",
                    history.created, history.deleted
                ));
            }
            for index in 1..PARTITIONS_MAX {
                let parts = self.parts(index)?;
                if parts != first {
                    return Err(format!(
                        "partition {index} has the consumers {parts:?}, and the first has {first:?}"
                    ));
                }
            }
            Ok(())
        })
        .await
    }

    /// The consumers of a partition, if none is being created or deleted.
    fn parts(&self, index: u32) -> Result<BTreeSet<String>, String> {
        let replicas = converged(&self.world, Site::East, &partition_name(STREAM, index))?;
        replicas[0].replica.read(|machine, _| {
            let names = machine.consumers().map(|(name, _)| match machine.span(name) {
                Some(SpanState::Active) => Ok(name.to_string()),
                state => Err(format!("consumer {name} of partition {index} stays {state:?}")),
            });
            names.collect()
        })
    }
}

fn consumer(name: &str, filter: &str) -> ConsumerConfig {
    ConsumerConfig {
        durable_name: name.to_owned(),
        filter_subject: filter.to_owned(),
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(1),
        ..ConsumerConfig::default()
    }
}
