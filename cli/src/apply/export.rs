//! `levee export`: an account's configuration as a file for `levee apply`.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use levee_client::Client;
use levee_events::json::convert;
use levee_events::resource::Bus;
use serde_json::{Map, Value};

use super::{Target, gateway, jetstream, schedule};
use crate::connection::Connection;

/// Print the streams, consumers, buckets, buses, triggers, event types and hooks of an account, without data or secrets.
#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    /// Print JSON instead of YAML.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Export {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("export", self.export())
    }

    async fn export(self) -> anyhow::Result<()> {
        let client = self.connection.client("levee export").await?;
        let (mut buses, mut hooks, mut implied) = (Map::new(), Map::new(), BTreeSet::new());
        if gateway::is_enabled(&client).await? {
            buses = self::buses(&client, &mut implied).await?;
            hooks = members(&client, "/v1/hooks").await?;
        } else {
            eprintln!("levee export: this server has no event gateway, so buses and hooks are left out");
        }
        let mut file = Value::Object(Map::new());
        let (streams, buckets) = streams(&client, &implied).await?;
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

/// Also collects the streams that buses create by themselves.
async fn buses(client: &Client, implied: &mut BTreeSet<String>) -> anyhow::Result<Map<String, Value>> {
    let mut buses = members(client, "/v1/buses").await?;
    for (name, spec) in &mut buses {
        let bus = Bus::new(name, convert(spec)?)?;
        for children in ["types", "triggers"] {
            nest(spec, children, members(client, &format!("/v1/buses/{name}/{children}")).await?);
        }
        nest(spec, "schedules", schedule::all(client, name, &bus).await?);
        implied.extend(
            bus.spec.stream.is_none().then_some(bus.stream).into_iter().chain([bus.dead_letter_stream]),
        );
    }
    Ok(buses)
}

/// The streams with their durable consumers, and the buckets.
async fn streams(
    client: &Client,
    implied: &BTreeSet<String>,
) -> anyhow::Result<(Map<String, Value>, Map<String, Value>)> {
    let (mut streams, mut buckets) = (Map::new(), Map::new());
    for config in &client.stream_configs().await.context("list the streams")? {
        let mut consumers = Map::new();
        let stream = config["name"].as_str().unwrap_or_default().to_owned();
        let listed = client.consumer_configs(&stream).await;
        for config in &listed.with_context(|| format!("list the consumers of stream {stream}"))? {
            let Some(name) = config["durable_name"].as_str().filter(|name| !name.starts_with("trigger:"))
            else {
                continue;
            };
            let consumer = Target::Consumer { stream: stream.clone(), name: name.to_owned() };
            consumers.insert(name.to_owned(), jetstream::shown(&consumer, config));
        }
        match jetstream::bucket_of(config).filter(|_| consumers.is_empty()) {
            Some(bucket) => {
                drop(buckets.insert(stream["KV_".len()..].to_owned(), jetstream::shown(&bucket, config)))
            }
            None if implied.contains(&stream) && consumers.is_empty() => {}
            None => {
                let mut settings = jetstream::shown(&Target::Stream(stream.clone()), config);
                nest(&mut settings, "consumers", consumers);
                streams.insert(stream, settings);
            }
        }
    }
    Ok((streams, buckets))
}
