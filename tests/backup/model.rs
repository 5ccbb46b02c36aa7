//! Random streams, edges and operations, with backups in between and restores with random options. A model of what was
//! acknowledged says what each restore must bring back, and what it may.
//!
//! `LEVEE_RESTORE_SEED` and `LEVEE_RESTORE_STEPS` choose another run. A seed repeats the choices, but not how far the publishes
//! during a backup or a restore that is killed get.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::fixture::{ACCOUNTS, Backups, Ran, bodies, create, publish, stream};

/// A message's payload is its id, and its subject ends with the id modulo this.
const KEYS: u64 = 4;
/// The key of the messages that show whether an edge works. They are not part of the model.
const PROBE: u64 = 3;

type Ids = BTreeSet<u64>;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Plain,
    /// All its streams keep one message for each key.
    Keyed,
    /// A work queue that its source empties.
    Queue,
    Partitioned,
}

/// A stream that clients publish to, which comes first, and the streams that it feeds.
#[derive(Clone, Debug)]
struct Family {
    kind: Kind,
    streams: Vec<Modeled>,
    /// What was acknowledged in its present history.
    acknowledged: Ids,
}

#[derive(Clone, Debug)]
struct Modeled {
    name: String,
    config: Value,
    ids: Ids,
    /// False for a mirror whose origin was created again.
    is_fed: bool,
}

/// A backup, or a time between two.
#[derive(Clone)]
struct Point {
    /// The option that restores it.
    option: String,
    /// The model when it began, and when it ended.
    before: Vec<Family>,
    after: Vec<Family>,
    /// Of a backup: how many messages it holds.
    messages: Option<u64>,
    /// The family, id and sequence of each message that was acknowledged meanwhile.
    meanwhile: Vec<(usize, u64, u64)>,
}

struct World {
    client: Client,
    backups: Backups,
    rng: StdRng,
    families: Vec<Family>,
    points: Vec<Point>,
    published: u64,
}

#[tokio::test]
async fn a_restore_brings_back_what_was_acknowledged_whatever_the_streams_and_options() -> Result<()> {
    run(12).await
}

#[tokio::test]
async fn a_longer_run_also_restores_what_earlier_restores_have_left() -> Result<()> {
    run(40).await
}

async fn run(steps: u64) -> Result<()> {
    let variable = |name: &str, default: u64| std::env::var(name).map_or(Ok(default), |text| text.parse());
    let (seed, steps) = (variable("LEVEE_RESTORE_SEED", 1)?, variable("LEVEE_RESTORE_STEPS", steps)?);
    let setup = Setup { extra: ACCOUNTS.to_owned(), jetstream: "domain: hub".to_owned(), ..Setup::default() };
    let cluster = Cluster::with(setup).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    let rng = StdRng::seed_from_u64(seed);
    let mut world = World { client, backups, rng, families: Vec::new(), points: Vec::new(), published: 0 };

    let run = async {
        for _ in 0..3 {
            world.add_family().await?;
        }
        world.back_up(false).await?;
        for _ in 0..steps {
            world.step().await?;
        }
        world.restore().await
    };

    run.await.with_context(|| format!("LEVEE_RESTORE_SEED={seed} LEVEE_RESTORE_STEPS={steps}"))
}

impl World {
    async fn add_family(&mut self) -> Result<()> {
        let kinds = [Kind::Plain, Kind::Plain, Kind::Keyed, Kind::Keyed, Kind::Queue, Kind::Partitioned];
        let (kind, origin) =
            (kinds[self.rng.random_range(0..kinds.len())], format!("S{}", self.families.len()));
        let mut configs = vec![match kind {
            // So that it never reaches its mirrors' sequences once it is created again, which would feed them again.
            Kind::Plain | Kind::Keyed => json!({ "first_seq": 1_000_000 }),
            Kind::Queue => json!({ "retention": "workqueue" }),
            Kind::Partitioned => json!({ "metadata": { "levee.partitions": "2", "levee.key": "token:2" } }),
        }];
        let name_of = |at: usize| if at == 0 { origin.clone() } else { format!("{origin}_{at}") };
        let readers = match kind {
            Kind::Plain | Kind::Keyed => self.rng.random_range(1..=3),
            Kind::Queue => 1,
            Kind::Partitioned => 0,
        };
        for at in 1..=readers {
            let is_mirror = configs[at - 1].get("mirror").is_some();
            let external = self.rng.random_bool(0.5).then(|| json!({ "api": "$JS.hub.API" }));
            let edge = |name: &str| json!({ "name": name, "external": external });
            let config = match self.rng.random_range(0..4) {
                _ if kind == Kind::Queue => json!({ "sources": [edge(&origin)] }),
                0 if configs[0].get("republish").is_none() => {
                    configs[0]["republish"] =
                        json!({ "src": format!("{origin}.>"), "dest": format!("{}.>", name_of(at)) });
                    json!({})
                }
                0 | 1 => json!({ "sources": [edge(&origin)] }),
                _ => json!({ "mirror": edge(&name_of(if is_mirror { at - 1 } else { 0 })) }),
            };
            configs.push(config);
        }
        let mut family = Family { kind, streams: Vec::new(), acknowledged: Ids::new() };
        for (at, mut config) in configs.into_iter().enumerate() {
            if kind == Kind::Keyed {
                config["max_msgs_per_subject"] = json!(1);
            }
            family.streams.push(Modeled { name: name_of(at), config, ids: Ids::new(), is_fed: true });
            family.streams[at].create(&self.client).await?;
        }
        println!("{family:?}");
        self.families.push(family);
        self.publish(self.families.len() - 1).await?;
        self.settle().await
    }

    async fn step(&mut self) -> Result<()> {
        let at = self.rng.random_range(0..self.families.len());
        let (kind, origin) = (self.families[at].kind, self.families[at].streams[0].name.clone());
        match self.rng.random_range(0..20) {
            0..6 => {
                for _ in 0..self.rng.random_range(1..6) {
                    self.publish(at).await?;
                }
            }
            6..8 => {
                let key = self.rng.random_range(0..PROBE);
                println!("purge key {key} of {origin}");
                stream(&self.client, "PURGE", &origin, json!({ "filter": format!("{origin}.{key}") }))
                    .await?;
                self.families[at].streams[0].ids.retain(|id| id % KEYS != key);
            }
            8 if kind == Kind::Partitioned => {
                let mut config = stream(&self.client, "INFO", &origin, Value::Null).await?["config"].take();
                let count = &mut config["metadata"]["levee.partitions"];
                *count = json!((count.as_str().context("no count")?.parse::<u32>()? + 1).to_string());
                println!("grow {origin}");
                stream(&self.client, "UPDATE", &origin, config).await?;
            }
            8 => {
                // Of two changes of a stream's history, the backups learn only the last.
                self.back_up(false).await?;
                println!("create {origin} again");
                stream(&self.client, "DELETE", &origin, Value::Null).await?;
                let streams = &mut self.families[at].streams;
                streams[0].config["first_seq"] = json!(0);
                streams[0].create(&self.client).await?;
                streams[0].ids.clear();
                streams.iter_mut().for_each(|one| one.is_fed &= one.config.get("mirror").is_none());
                self.publish(at).await?;
            }
            9..12 => {
                let now = stream(&self.client, "INFO", &origin, Value::Null).await?["ts"].take();
                let option = format!("--until {}", now.as_str().context("no time")?);
                println!("{option} is now");
                let (before, after) = (self.families.clone(), self.families.clone());
                self.points.push(Point { option, before, after, messages: None, meanwhile: Vec::new() });
            }
            choice @ 12..16 => self.back_up(choice >= 14).await?,
            _ => self.restore().await?,
        }
        self.settle().await
    }

    /// Returns the message's id and sequence.
    async fn publish(&mut self, family: usize) -> Result<(u64, u64)> {
        // Not random, because it is unknown how many publishes a backup leaves time for.
        let key = self.published * 7 / 3 % PROBE;
        let (id, seq) = self.send(family, key).await?;
        let Family { kind, streams, acknowledged } = &mut self.families[family];
        acknowledged.insert(id);
        for one in streams.iter_mut().skip(usize::from(*kind == Kind::Queue)).filter(|one| one.is_fed) {
            one.ids.retain(|other| *kind != Kind::Keyed || other % KEYS != key);
            one.ids.insert(id);
        }
        Ok((id, seq))
    }

    async fn send(&mut self, family: usize, key: u64) -> Result<(u64, u64)> {
        self.published += 1;
        let (id, origin) = (self.published * KEYS + key, &self.families[family].streams[0].name);
        let ack = publish(&self.client, &format!("{origin}.{key}"), &id.to_string(), id.to_string()).await?;
        Ok((id, ack["seq"].as_u64().context("no sequence")?))
    }

    /// Waits until all streams are as in the model.
    async fn settle(&self) -> Result<()> {
        for one in self.families.iter().flat_map(|family| &family.streams) {
            wait_until(&format!("{} is as in the model", one.name), PATIENCE, async || {
                let found = modeled(self.read(&one.name).await?);
                ensure!(found == one.ids, "it has {found:?}, and not {:?}", one.ids);
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    async fn names(&self) -> Result<Vec<String>> {
        Ok(serde_json::from_value(api_ok(&self.client, "STREAM.NAMES", &json!({})).await?["streams"].take())?)
    }

    /// The ids in a stream, or in all its partitions.
    async fn read(&self, name: &str) -> Result<Ids> {
        let mut ids = Ids::new();
        for part in self.names().await?.iter().filter(|part| part.split('~').next() == Some(name)) {
            for body in bodies(&self.client, part).await? {
                ids.insert(body.parse()?);
            }
        }
        Ok(ids)
    }

    async fn back_up(&mut self, is_busy: bool) -> Result<()> {
        let (before, mut meanwhile) = (self.families.clone(), Vec::new());
        let mut creating = self.backups.spawn("create")?;
        while is_busy && meanwhile.len() < 200 && creating.try_wait()?.is_none() {
            let family = meanwhile.len() % self.families.len();
            let (id, seq) = self.publish(family).await?;
            meanwhile.push((family, id, seq));
        }
        let ran = Ran::of(creating).await?;
        ensure!(ran.code == Some(0), "{ran:?}");
        let option = format!("--backup {}", ran.json["id"].as_str().context("no id")?);
        println!("{option} is made during {} publishes", meanwhile.len());
        let (after, messages) = (self.families.clone(), ran.json["messages"].as_u64());
        self.points.push(Point { option, before, after, messages, meanwhile });
        Ok(())
    }

    async fn restore(&mut self) -> Result<()> {
        self.back_up(false).await?;
        // Mostly recent ones, which have been through earlier restores.
        let count = self.points.len();
        let point = self.points[self.rng.random_range(0..count).max(self.rng.random_range(0..count))].clone();
        let one = self.rng.random_range(0..self.families.len());
        let chosen = if self.rng.random_bool(0.5) { one..one + 1 } else { 0..self.families.len() };
        let (is_whole, mut words) = (chosen.len() > 1, format!("restore {}", point.option));
        let streams = self.families[chosen.clone()].iter().flat_map(|family| &family.streams);
        let names: Vec<String> = streams.map(|one| one.name.clone()).collect();
        // Behind a gap, an origin that was created again would reach the sequences of its mirrors.
        if point.after[chosen.clone()].iter().flat_map(|family| &family.streams).any(|one| !one.is_fed) {
            words += " --no-gap";
        }
        match self.rng.random_range(0..6) {
            0 => return self.restore_copy(&point, one).await,
            1 => words += " --overwrite --delete-first",
            2 | 3 => words += " --overwrite",
            _ => {
                for name in names.iter().rev() {
                    stream(&self.client, "DELETE", name, Value::Null).await?;
                }
            }
        }
        for name in names.iter().filter(|_| !is_whole) {
            words = format!("{words} --stream {name}");
        }
        // The model has sets of ids, so it accepts that a source repeats messages, and nothing else.
        let plan = self.backups.ok(&format!("{words} --dry-run")).await?;
        for question in plan["questions"].as_array().into_iter().flatten() {
            ensure!(
                point.messages.is_none() && question["reason"].to_string().contains("its source"),
                "{plan}"
            );
        }
        words += " --yes";
        let kill_after =
            self.rng.random_bool(0.3).then(|| Duration::from_millis(self.rng.random_range(20..400)));
        println!("{words}, first killed after {kill_after:?}");
        if let Some(delay) = kill_after {
            let mut restoring = self.backups.spawn(&words)?;
            if tokio::time::timeout(delay, restoring.wait()).await.is_err() {
                restoring.kill().await?;
            }
        }

        let report = self.backups.ok(&words).await?;

        if let Some(held) = point.messages.filter(|_| is_whole && kill_after.is_none()) {
            let counts =
                report["streams"].as_array().into_iter().flatten().map(|one| one["messages"].as_u64());
            ensure!(counts.sum::<Option<u64>>() == Some(held), "the backup holds {held} messages: {report}");
        }
        for family in chosen {
            self.check_family(&point, family).await?;
        }
        for name in self.names().await? {
            ensure!(!name.starts_with("RESTOR"), "{name} is left over");
            if name.contains("_AFTER_") {
                stream(&self.client, "DELETE", &name, Value::Null).await?;
            }
        }
        Ok(())
    }

    async fn restore_copy(&self, point: &Point, family: usize) -> Result<()> {
        let at = point.before[family].streams.len() - 1;
        let words =
            format!("restore {} --stream {} --as COPY", point.option, point.before[family].streams[at].name);
        println!("{words}");
        self.backups.ok(&words).await?;
        self.check(point, family, at, &modeled(self.read("COPY").await?), 0)?;
        stream(&self.client, "DELETE", "COPY", Value::Null).await.map(drop)
    }

    /// Checks that the family's edges work and what its streams have, and continues the model from there.
    async fn check_family(&mut self, point: &Point, family: usize) -> Result<()> {
        let (probe, _) = self.send(family, PROBE).await?;
        let mut restored = point.after[family].clone();
        // Downstream first, because a queue has passed everything on once its source has the probe.
        for (at, one) in restored.streams.iter_mut().enumerate().rev() {
            let is_queue = restored.kind == Kind::Queue && at == 0;
            let what = format!("{} has the next message", one.name);
            let found = wait_until(&what, PATIENCE, async || {
                let found = self.read(&one.name).await?;
                Ok((if is_queue { found.is_empty() } else { !one.is_fed || found.contains(&probe) })
                    .then_some(found))
            });
            let found = modeled(found.await?);
            let is_reached = one.is_fed && !is_queue && restored.kind != Kind::Partitioned;
            let origin_seq = if is_reached { self.restored_to(family).await? } else { 0 };
            self.check(point, family, at, &found, origin_seq)
                .with_context(|| format!("{} has {found:?}", one.name))?;
            one.ids = found;
        }
        self.families[family] = restored;
        Ok(())
    }

    /// The last sequence that the family's first stream has got from its backups.
    async fn restored_to(&self, family: usize) -> Result<u64> {
        let endpoint = format!("LEVEE.SITE.INFO.{}", self.families[family].streams[0].name);
        let state = api_ok(&self.client, &endpoint, &Value::Null).await?;
        let mark = state["lineage"]["promotions"].as_array().and_then(|forks| forks.iter().nth_back(1));
        mark.and_then(|mark| mark["after_seq"].as_u64()).context("no mark")
    }

    /// Checks the ids in a restored stream, which has to have what its origin had stored up to `origin_seq`.
    fn check(&self, point: &Point, family: usize, at: usize, found: &Ids, origin_seq: u64) -> Result<()> {
        let (before, after) = (&point.before[family], &point.after[family]);
        let mut required = before.streams[at].ids.clone();
        let mut allowed = required.clone();
        for &(_, id, seq) in point.meanwhile.iter().filter(|(of, ..)| *of == family) {
            allowed.insert(id);
            required.extend((seq <= origin_seq).then_some(id));
        }
        if point.messages.is_none() {
            // A point in time lacks what no backup has seen, and may have what was removed shortly before it.
            let has = |families: &[Family], id: &u64| families[family].streams[at].ids.contains(id);
            let backups = || self.points.iter().filter(|point| point.messages.is_some());
            required.retain(|id| backups().any(|backup| has(&backup.before, id) && has(&backup.after, id)));
            allowed.clone_from(&after.acknowledged);
        }
        let is_superseded =
            |id: &u64| before.kind == Kind::Keyed && found.range(id..).any(|later| later % KEYS == id % KEYS);
        let missing: Vec<_> = required.difference(found).filter(|id| !is_superseded(id)).collect();
        let surplus: Vec<_> = found.difference(&allowed).collect();
        ensure!(
            missing.is_empty() && surplus.is_empty(),
            "it lacks {missing:?}, and must not have {surplus:?}"
        );
        Ok(())
    }
}

impl Modeled {
    async fn create(&self, client: &Client) -> Result<()> {
        if self.config.get("metadata").is_none() {
            return create(client, &self.name, self.config.clone()).await;
        }
        // A partitioned stream has no one leader to wait for.
        let mut config = self.config.clone();
        (config["name"], config["subjects"]) = (json!(self.name), json!([format!("{}.*", self.name)]));
        stream(client, "CREATE", &self.name, config).await.map(drop)
    }
}

/// Without the probes.
fn modeled(mut ids: Ids) -> Ids {
    ids.retain(|id| id % KEYS != PROBE);
    ids
}
