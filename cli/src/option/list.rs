//! `levee option list`: the options in effect, and where their values come from.

use std::collections::BTreeMap;

use levee_client::Client;
use levee_protocol::api::consumer_policy::ConsumerDefaults;
use levee_protocol::api::kept_options::{Metadata, options_of};
use levee_protocol::api::options::{INTERNAL, Scope};
use levee_protocol::api::stream_metadata::is_topic_config;
use levee_protocol::api::{ConsumerConfig, call};
use serde::Serialize;
use serde_json::json;

use super::{Owner, name_of};
use crate::connection::AccountConnection;
use crate::table::{self, NONE, print};

#[derive(Debug, clap::Args)]
pub(crate) struct List {
    /// The stream. That of a bucket is KV_ or OBJ_ and the bucket's name.
    stream: Option<String>,
    /// Use this consumer of the stream.
    #[arg(long, value_name = "NAME", requires = "stream")]
    consumer: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl List {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { stream, consumer, json, connection } = self;
        let (rows, text) = match stream {
            Some(stream) => of_one(&Owner { stream, consumer, connection }).await?,
            None => of_all(&connection.client("levee option").await?).await?,
        };
        print(&if json { format!("{:#}\n", json!({ "options": rows })) } else { text });
        Ok(())
    }
}

/// The values of options and their sources, by key.
type Settings = BTreeMap<String, (String, &'static str)>;

/// One option of one stream or consumer. The field names are those of the JSON.
#[derive(Serialize)]
struct Row {
    name: String,
    value: Option<String>,
    values: Option<String>,
    meaning: &'static str,
    protects_data: bool,
    source: Option<&'static str>,
    stream: String,
    consumer: Option<String>,
}

async fn of_one(owner: &Owner) -> anyhow::Result<(Vec<Row>, String)> {
    let client = owner.connect().await?;
    let (config, metadata) = owner.read(&client).await?;
    let settings = if owner.consumer.is_some() {
        let defaults = match client.call(call::stream_info(&owner.stream)).await {
            Ok(info) => ConsumerDefaults::of(&info.config),
            // A user may be permitted to read only its consumer.
            Err(error) => {
                eprintln!("The stream's defaults are left out, because it can not be read: {error}");
                None
            }
        };
        serde_json::from_value::<ConsumerConfig>(config)?.options_in_effect(defaults.as_ref())
    } else {
        of_stream(&metadata)
    };
    let rows = rows(&owner.stream, owner.consumer.as_deref(), &settings);
    let lines = rows.iter().map(|row| {
        [Some(row.name.as_str()), row.value.as_deref(), row.source, row.values.as_deref(), Some(row.meaning)]
            .map(cell)
    });
    let text = table::render(["OPTION", "VALUE", "SOURCE", "TAKES", "MEANING"], lines);
    Ok((rows, text))
}

async fn of_all(client: &Client) -> anyhow::Result<(Vec<Row>, String)> {
    let mut all = Vec::new();
    let is_set = |row: &Row| row.value.is_some();
    for info in client.streams().await? {
        let stream = info.config;
        let defaults = ConsumerDefaults::of(&stream);
        // Servers list partitions. What these have in common appears once, under the name of their stream.
        let (whole, is_first) = (stream.whole_name(), stream.partition().is_none_or(|own| own.index == 0));
        if is_first {
            all.extend(rows(whole, None, &of_stream(&stream.metadata)).into_iter().filter(is_set));
        }
        if info.state.consumer_count == 0 {
            continue;
        }
        for config in client.consumer_configs(&stream.name).await? {
            let config: ConsumerConfig = serde_json::from_value(config)?;
            let owner = match config.span() {
                Some(_) if is_first => whole,
                Some(_) => continue,
                None => stream.name.as_str(),
            };
            let name = if config.is_durable() { &config.durable_name } else { &config.name };
            let settings = config.options_in_effect(defaults.as_ref());
            all.extend(rows(owner, Some(name), &settings).into_iter().filter(is_set));
        }
    }
    let lines = all.iter().map(|row| {
        [
            Some(row.stream.as_str()),
            row.consumer.as_deref(),
            Some(row.name.as_str()),
            row.value.as_deref(),
            row.source,
        ]
        .map(cell)
    });
    let text = table::render(["STREAM", "CONSUMER", "OPTION", "VALUE", "SOURCE"], lines);
    Ok((all, text))
}

fn of_stream(metadata: &Metadata) -> Settings {
    options_of(metadata).into_iter().map(|(key, value)| (key, (value, "stream"))).collect()
}

/// A row for each option, and then one for each other `levee.` key.
fn rows(stream: &str, consumer: Option<&str>, settings: &Settings) -> Vec<Row> {
    let scope = if consumer.is_some() { Scope::Consumer } else { Scope::Stream };
    let others = settings.keys().map(String::as_str).filter(|key| scope.find(key).is_none());
    let row = |key: &str| {
        let (option, (value, source)) = (scope.find(key), settings.get(key).cloned().unzip());
        Row {
            name: name_of(key).to_owned(),
            value,
            values: option.map(|option| option.values.describe()),
            meaning: match option {
                Some(option) => option.meaning,
                None if INTERNAL.contains(&key) => "The server maintains this.",
                None if is_topic_config(key) => "A topic config, which Kafka's tools change.",
                None => "This version does not know it.",
            },
            protects_data: option.is_some_and(|option| option.protects_data),
            source,
            stream: stream.to_owned(),
            consumer: consumer.map(str::to_owned),
        }
    };
    scope.options().iter().map(|option| row(option.key)).chain(others.map(row)).collect()
}

fn cell(text: Option<&str>) -> String {
    text.unwrap_or(NONE).to_owned()
}
