//! `levee export`: an account's configuration as a file for `levee apply`.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;

use levee_events::json::convert;
use levee_events::resource::Bus;
use serde_json::{Map, Value};

use super::api::Api;
use super::{Target, jetstream, schedule};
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
        let api = Api::connect(&self.connection, "levee export").await?;
        let (mut buses, mut hooks, mut implied) = (Map::new(), Map::new(), BTreeSet::new());
        if api.has_gateway().await? {
            buses = self::buses(&api, &mut implied).await?;
            hooks = members(&api, "/v1/hooks").await?;
        } else {
            eprintln!("levee export: this server has no event gateway, so buses and hooks are left out");
        }
        let mut file = Value::Object(Map::new());
        let (streams, buckets) = streams(&api, &implied).await?;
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

async fn members(api: &Api, path: &str) -> anyhow::Result<Map<String, Value>> {
    Ok(api.get(path).await?.and_then(|list| list.as_object().cloned()).unwrap_or_default())
}

/// Also collects the streams that buses create by themselves.
async fn buses(api: &Api, implied: &mut BTreeSet<String>) -> anyhow::Result<Map<String, Value>> {
    let mut buses = members(api, "/v1/buses").await?;
    for (name, spec) in &mut buses {
        let bus = Bus::new(name, convert(spec)?)?;
        for children in ["types", "triggers"] {
            nest(spec, children, members(api, &format!("/v1/buses/{name}/{children}")).await?);
        }
        nest(spec, "schedules", schedule::all(api, name, &bus).await?);
        implied.extend(
            bus.spec.stream.is_none().then_some(bus.stream).into_iter().chain([bus.dead_letter_stream]),
        );
    }
    Ok(buses)
}

/// The streams with their durable consumers, and the buckets.
async fn streams(
    api: &Api,
    implied: &BTreeSet<String>,
) -> anyhow::Result<(Map<String, Value>, Map<String, Value>)> {
    let (mut streams, mut buckets) = (Map::new(), Map::new());
    for info in api.list("STREAM.LIST", "streams").await? {
        let (config, mut consumers) = (&info["config"], Map::new());
        let stream = config["name"].as_str().unwrap_or_default().to_owned();
        for info in api.list(&format!("CONSUMER.LIST.{stream}"), "consumers").await? {
            let Some(name) =
                info["config"]["durable_name"].as_str().filter(|name| !name.starts_with("trigger:"))
            else {
                continue;
            };
            let consumer = Target::Consumer { stream: stream.clone(), name: name.to_owned() };
            consumers.insert(name.to_owned(), jetstream::shown(&consumer, &info["config"]));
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
