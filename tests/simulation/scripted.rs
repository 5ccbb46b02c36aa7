//! A run whose steps come from another program, so that `tests/sequences` has one operator and one set of checks for real and
//! for simulated sites. Each site has one server.
//!
//! Each line of the standard input is a step in JSON, and gets one line with its result. Virtual time stands still between
//! steps, so the same steps give the same run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_backup::{Error, create, restore};
use levee_failover::Selection;
use levee_failover::promote::Included;
use levee_jetstream::health;
use levee_storage::MemoryDisk;
use serde_json::{Value, json};

use crate::bucket::Bucket;
use crate::clock;
use crate::connection::{Client, REQUEST_TIMEOUT};
use crate::generated::{backup, commands};
use crate::host::{Host, Site};
use crate::inspection::has_formed;
use crate::network::Partition;
use crate::world::{Loss, World, eventually, in_time};

/// The default of `--wait` would only make a backup that leaves out a stream more expensive.
const BACKUP_WAIT: Duration = Duration::from_secs(5);

/// Takes steps until the input ends.
pub(crate) async fn run(world: Arc<World>) -> Result<(), String> {
    world.hosts.iter().for_each(|host| world.start(host));
    eventually(|| world.hosts.iter().try_for_each(|host| has_formed(&world, host.site))).await?;
    let sites = world.hosts.iter().map(|host| (host.site.name(), ScriptedSite::new(&world, host)));
    let mut script = Script { world: &world, sites: sites.collect(), cut: None };
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| error.to_string())?;
        world.trace.note(format_args!("STEP {line}"));
        let step: Value = serde_json::from_str(&line).map_err(|error| error.to_string())?;
        let result = in_time(&line, script.take(&step)).await?;
        // The test harness has left its own line open.
        println!("\n{}", json!({ "result": result, "now": clock::wall().0 }));
    }
    Ok(())
}

struct Script<'a> {
    world: &'a Arc<World>,
    sites: BTreeMap<&'static str, ScriptedSite>,
    cut: Option<Partition>,
}

impl Script<'_> {
    async fn take(&mut self, step: &Value) -> Result<Value, String> {
        let world = self.world;
        match text(&step["do"]) {
            "sleep" => {
                let millis = step["millis"].as_u64().ok_or("a sleep needs `millis`")?;
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
            "cut" => self.cut = Some(world.isolate(|host| host.site == Site::East)),
            "mend" => drop(self.cut.take()),
            "backup" | "restore" => {
                let bucket = &self.site(&step["repository"])?.backups;
                let report = run_backup(world, self.site(&step["site"])?.host.site, bucket, step).await;
                return Ok(report.unwrap_or_else(|error| json!({ "error": error.to_string() })));
            }
            _ => {
                let site = self.sites.get_mut(text(&step["site"])).ok_or("the step names no site")?;
                return site.take(world, step).await;
            }
        }
        Ok(Value::Null)
    }

    fn site(&self, name: &Value) -> Result<&ScriptedSite, String> {
        self.sites.get(text(name)).ok_or_else(|| format!("{name} is no site"))
    }
}

struct ScriptedSite {
    host: Arc<Host>,
    client: Client,
    backups: Bucket,
    saved_disk: MemoryDisk,
}

impl ScriptedSite {
    fn new(world: &Arc<World>, host: &Arc<Host>) -> Self {
        Self {
            host: Arc::clone(host),
            client: Client::of(world, host.site),
            backups: Bucket::new(world.seed, Arc::clone(&world.trace), world.runtime.clone()),
            saved_disk: MemoryDisk::new(),
        }
    }

    async fn take(&mut self, world: &Arc<World>, step: &Value) -> Result<Value, String> {
        let (site, streams) = (self.host.site, streams(step));
        let selection = if streams.is_empty() { Selection::All } else { Selection::Streams(&streams) };
        let outcome = match text(&step["do"]) {
            "requests" => return Ok(self.requests(&step["requests"]).await),
            "pull" => return Ok(self.pull(text(&step["subject"]), text(&step["body"])).await),
            "problems" => {
                let process = self.host.process().ok_or("the server does not run")?;
                let (jetstream, config) = (Arc::clone(&process.jetstream), Arc::clone(&self.host.config));
                let problems = process.run(async move { health::list(&jetstream, &config.levee) }).await;
                return Ok(json!(problems));
            }
            "save_disk" => {
                self.saved_disk = self.host.disk().image();
                Ok(())
            }
            "start_from_saved_disk" => {
                world.crash(&self.host, Loss::Nothing);
                self.client.disconnect();
                self.host.store.lock().0 = self.saved_disk.image();
                world.start(&self.host);
                eventually(|| has_formed(world, site)).await?;
                Ok(())
            }
            "switchover" => commands::switchover(world, site).await,
            "promote" => {
                commands::promote_streams(world, site, selection, Included::default(), &mut BTreeMap::new())
                    .await
            }
            "rejoin" => commands::begin_rejoin(world, site, selection).await.map(drop),
            other => return Err(format!("`{other}` is no step")),
        };
        Ok(json!(outcome.err().map(|failure| failure.reason)))
    }

    /// Sends pairs of a subject and a body at once. A request without a response gets an empty one.
    async fn requests(&self, requests: &Value) -> Value {
        let send = |request: &Value| {
            self.client.request(
                text(&request[0]).as_bytes(),
                "",
                text(&request[1]).as_bytes(),
                REQUEST_TIMEOUT,
            )
        };
        let responses = join_all(requests.as_array().into_iter().flatten().map(send)).await;
        responses.into_iter().map(|response| lossy(&response.unwrap_or_default().payload)).collect()
    }

    /// The subject and the reply subject of the message that a pull request gets.
    async fn pull(&self, subject: &str, body: &str) -> Value {
        let inbox = self.client.inbox();
        let mut subscription = self.client.subscribe(&inbox);
        self.client.publish(subject, &inbox, "", body.as_bytes());
        let message = subscription.next(REQUEST_TIMEOUT).await.unwrap_or_default();
        json!([lossy(&message.subject), lossy(&message.reply)])
    }
}

/// What `levee backup create` or `levee backup restore --overwrite` prints with `--json`.
async fn run_backup(world: &Arc<World>, site: Site, bucket: &Bucket, step: &Value) -> Result<Value, Error> {
    let (repository, cluster) = backup::open(world, site, bucket, BACKUP_WAIT).await?;
    if step["do"] == "backup" {
        let options = create::Options { no_resources: true, ..create::Options::default() };
        let summary = create::run(&repository, &cluster, &options, &**world).await?;
        return Ok(json!(summary));
    }
    let is_set = |flag: &str| step[flag].as_bool().unwrap_or_default();
    let options = restore::Options {
        backup: step["backup"].as_str().map(str::to_owned),
        until: serde_json::from_value(step["until"].clone()).expect("`until` is a time"),
        streams: streams(step),
        promote: is_set("promote"),
        yes: is_set("yes"),
        dry_run: is_set("dry_run"),
        overwrite: true,
        no_gap: true,
        no_resources: true,
        ..restore::Options::default()
    };
    let report = restore::run(&repository, &cluster, &options, &**world).await?;
    Ok(json!(report))
}

fn streams(step: &Value) -> Vec<String> {
    step["stream"].as_str().map(str::to_owned).into_iter().collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
