//! `levee export`: an account's configuration as a file for `levee apply`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use levee_client::Client;
use levee_events::json::convert;
use levee_events::resource::Bus;
use levee_gateway::bus_streams;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::api::site::StatusRequest;
use levee_protocol::api::site::resources::{MQTT_MESSAGES, MQTT_REFUSED, MQTT_RETAINED, MQTT_SESSIONS};
use levee_protocol::api::{StreamConfig, call, replicas};
use levee_protocol::subject;
use serde_json::{Map, Value, json};

use super::{Target, gateway, jetstream, schedule, units};
use crate::connection::AccountConnection;

/// The settings that MQTT gives its streams. With any other, an operator has edited the stream.
const SET_BY_MQTT: [&str; 9] = [
    "description",
    "subjects",
    "retention",
    "discard",
    "replicas",
    "max_consumers",
    "max_msgs_per_subject",
    "allow_direct",
    "allow_msg_ttl",
];

/// Print the streams, consumers, buckets, buses, triggers, event types and hooks of an account, without data or secrets.
#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    /// Print JSON instead of YAML.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

/// A stream, and the settings of the consumers that users made.
struct Stream {
    config: Value,
    consumers: Map<String, Value>,
    /// Whether a bus sets its `max_age`.
    is_of_bus: bool,
}

impl Export {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("export", self.export())
    }

    async fn export(self) -> anyhow::Result<()> {
        let client = self.connection.client("levee export").await?;
        let mut all = streams(&client).await?;
        let (mut buses, mut hooks) = (Map::new(), Map::new());
        if gateway::is_enabled(&client).await? {
            buses = self::buses(&client, &mut all).await?;
            hooks = members(&client, "/v1/hooks").await?;
        } else {
            eprintln!("levee export: this server has no event gateway, so buses and hooks are left out");
        }
        let (streams, buckets) = sections(all, client.nats().server_info().cluster.is_some());
        let mut file = Value::Object(Map::new());
        for (section, members) in
            [("streams", streams), ("buckets", buckets), ("buses", buses), ("hooks", hooks)]
        {
            nest(&mut file, section, members);
        }
        let text = if self.json {
            serde_json::to_string_pretty(&file)? + "\n"
        } else {
            serde_saphyr::to_string(&file)?
        };
        Ok(std::io::stdout().write_all(text.as_bytes())?)
    }
}

fn nest(parent: &mut Value, key: &str, children: Map<String, Value>) {
    if !children.is_empty() {
        parent[key] = children.into();
    }
}

async fn members(client: &Client, path: &str) -> anyhow::Result<Map<String, Value>> {
    Ok(gateway::get(client, path).await?.and_then(|list| list.as_object().cloned()).unwrap_or_default())
}

/// A partitioned stream is one entry. A partition has another only for the consumers that were created on it alone.
async fn streams(client: &Client) -> anyhow::Result<BTreeMap<String, Stream>> {
    let mut streams = BTreeMap::<String, Stream>::new();
    for config in client.stream_configs().await.context("list the streams")? {
        let name = config["name"].as_str().unwrap_or_default().to_owned();
        let mut consumers = consumers(client, &name).await?;
        let Some(whole) = whole_of(&config) else {
            // A list shows a source for each partition, and an info the one that was configured.
            let config = match config["sources"].is_array() {
                true => client
                    .stream_config(&name)
                    .await
                    .with_context(|| format!("stream {name}"))?
                    .unwrap_or(config),
                false => config,
            };
            streams.insert(name, Stream { config, consumers, is_of_bus: false });
            continue;
        };
        if !streams.contains_key(&whole) {
            let config = client.stream_config(&whole).await.with_context(|| format!("stream {whole}"))?;
            let config = config.with_context(|| format!("stream {whole} was deleted meanwhile"))?;
            let consumers = self::consumers(client, &whole).await?;
            streams.insert(whole.clone(), Stream { config, consumers, is_of_bus: false });
        }
        consumers.retain(|consumer, _| !streams[&whole].consumers.contains_key(consumer));
        if !consumers.is_empty() {
            streams.insert(name, Stream { config: json!({}), consumers, is_of_bus: false });
        }
    }
    Ok(streams)
}

/// The stream of which this is a partition. Each partition of a standby follows its own origin, and stays an entry.
fn whole_of(config: &Value) -> Option<String> {
    let named: StreamConfig =
        convert(&json!({"name": config["name"], "metadata": config.get("metadata")?})).ok()?;
    named.partition().filter(|_| config["mirror"].is_null()).map(|own| own.stream.to_owned())
}

/// The settings of the consumers that users made.
async fn consumers(client: &Client, stream: &str) -> anyhow::Result<Map<String, Value>> {
    // MQTT's consumers are the sessions of its clients.
    let listed = if stream == MQTT_MESSAGES { Ok(Vec::new()) } else { client.consumer_configs(stream).await };
    let listed = listed.with_context(|| format!("list the consumers of stream {stream}"))?;
    let mut consumers = Map::new();
    for config in &listed {
        let name = config["durable_name"].as_str().filter(|name| !name.starts_with(TRIGGER_PREFIX));
        // A mirror or a source makes its own consumer.
        let Some(name) = name.filter(|_| config["sourcing"] != true) else { continue };
        let consumer = Target::Consumer { stream: stream.to_owned(), name: name.to_owned() };
        consumers.insert(name.to_owned(), jetstream::shown(&consumer, config));
    }
    Ok(consumers)
}

/// The buses with their children. Removes the streams that applying a bus would create just as they are.
async fn buses(
    client: &Client,
    streams: &mut BTreeMap<String, Stream>,
) -> anyhow::Result<Map<String, Value>> {
    let mut buses = members(client, "/v1/buses").await?;
    let default_replicas = if buses.is_empty() { None } else { default_replicas(client).await };
    // Consumers are applied before buses, and need the stream of their dead letters.
    let consumers = streams.values().flat_map(|stream| stream.consumers.values());
    let dead_letters: Vec<String> = consumers
        .filter_map(|consumer| consumer["metadata"]["levee.dead_letter"].as_str())
        .map(str::to_owned)
        .collect();
    for (name, spec) in &mut buses {
        let mut bus = Bus::from_json(name, spec)?;
        let mut replicas = 1;
        if let Some(stream) = streams.get_mut(&bus.stream) {
            let config: StreamConfig = convert(&stream.config)?;
            (replicas, stream.is_of_bus) =
                (config.num_replicas, stream.is_of_bus || bus.spec.stream.is_none());
            if bus.spec.stream.is_none() {
                follow_stream(spec, &bus, &config, default_replicas);
                bus = Bus::from_json(name, spec)?;
            }
        }
        for children in ["types", "triggers"] {
            nest(spec, children, members(client, &format!("/v1/buses/{name}/{children}")).await?);
        }
        nest(spec, "schedules", schedule::all(client, name, &bus).await?);
        for created in created_by(name, &bus, spec, replicas) {
            let stream = created["name"].as_str().unwrap_or_default();
            if streams.get(stream).is_some_and(|found| found.is_implied_by(&created, name, &dead_letters)) {
                streams.remove(stream);
            }
        }
    }
    Ok(buses)
}

/// The replicas that a bus gives its stream here if it sets none. `None` if the user may not ask, and every bus then sets them.
async fn default_replicas(client: &Client) -> Option<i32> {
    let status = client.call(call::site_status(&StatusRequest::default())).await.ok()?;
    Some(replicas::default_count(status.servers))
}

/// Copies an operator's edits of a bus's own stream into the bus, because applying the bus would undo them.
fn follow_stream(spec: &mut Value, bus: &Bus, config: &StreamConfig, default_replicas: Option<i32>) {
    if config.max_age != bus_streams::max_age(bus) {
        spec["max_age"] = units::duration_text(&json!(config.max_age));
    }
    if bus.spec.replicas.map(|replicas| i32::from(replicas.get())).or(default_replicas)
        != Some(config.num_replicas)
    {
        spec["replicas"] = config.num_replicas.into();
    }
}

/// The configurations of the streams that applying a bus with its children creates.
fn created_by(name: &str, bus: &Bus, spec: &Value, replicas: i32) -> Vec<Value> {
    let mut created = Vec::new();
    if bus.spec.stream.is_none() {
        let mut events = bus_streams::events(name, bus, replicas);
        bus_streams::adjust(&mut events, bus, None);
        let mut events = json!(events);
        if spec.get("schedules").is_some() {
            created.push(events.clone());
            // As it is with schedules that are messages.
            schedule::allow(&mut events, name);
        }
        created.push(events);
    }
    if let Ok(limits) = convert(&spec["attempts"]) {
        created.push(json!(bus_streams::attempts(name, &limits, replicas)));
    }
    let mut triggers = spec["triggers"].as_object().into_iter().flat_map(Map::values);
    if triggers.any(|trigger| trigger["delivery"]["deadLetterSink"].is_null()) {
        created.push(json!(bus_streams::dead_letters(name, bus, replicas)));
    }
    created
}

impl Stream {
    fn is_implied_by(&self, created: &Value, bus: &str, dead_letters: &[String]) -> bool {
        let mut filters = self.config["subjects"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let takes_dead_letters = filters
            .any(|filter| dead_letters.iter().any(|own| subject::matches(filter.as_bytes(), own.as_bytes())));
        // Release 0.2 did not mark the streams of buses.
        let mut marked = self.config.clone();
        marked["metadata"][bus_streams::MARK] = bus.into();
        self.consumers.is_empty() && !takes_dead_letters && jetstream::yields(created, &marked)
    }
}

/// The sections `streams` and `buckets`.
fn sections(all: BTreeMap<String, Stream>, is_cluster: bool) -> (Map<String, Value>, Map<String, Value>) {
    let (mut streams, mut buckets) = (Map::new(), Map::new());
    for (name, Stream { mut config, consumers, is_of_bus }) in all {
        // In a cluster, a stream without a count gets more than one replica.
        let names_one = is_cluster && config["num_replicas"] == 1;
        let with_count = |mut settings: Value| {
            if names_one {
                settings["replicas"] = 1.into();
            }
            settings
        };
        if let Some((bucket, settings)) = jetstream::as_bucket(&config).filter(|_| consumers.is_empty()) {
            buckets.insert(bucket, with_count(settings));
            continue;
        }
        if is_of_bus {
            config["max_age"] = 0.into();
        }
        let mut settings = with_count(jetstream::shown(&Target::Stream(name.clone()), &config));
        nest(&mut settings, "consumers", consumers);
        let is_mqtts = [MQTT_MESSAGES, MQTT_REFUSED, MQTT_RETAINED, MQTT_SESSIONS].contains(&name.as_str());
        let mut keys = settings.as_object().into_iter().flat_map(Map::keys);
        let limits_sessions =
            settings.get("max_consumers").is_some_and(|max| *max != levee_mqtt::CONSUMERS_DEFAULT);
        if !is_mqtts || limits_sessions || keys.any(|key| !SET_BY_MQTT.contains(&key.as_str())) {
            streams.insert(name, settings);
        }
    }
    (streams, buckets)
}
