//! `levee option`: shows and changes single options of a stream or a consumer.

mod list;

use std::fmt;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use levee_client::{Client, require_floor};
use levee_protocol::api::consumer_policy::DEFAULT_DEAD_LETTER;
use levee_protocol::api::duration_text::{parse_duration, storable};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::kept_options::{self, Metadata, keeps};
use levee_protocol::api::options::{
    CLEANUP_POLICY_KEY, Definition, INTERNAL, KEEP_KEY, PREFIX, Scope, Values,
};
use levee_protocol::api::site::{SYNC_SITE_KEY, StatusRequest};
use levee_protocol::api::stream_metadata::is_topic_config;
use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::api::{StreamConfig, call, leader_tags};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::topic::{PARTITIONS_KEY, configs};
use serde_json::{Value, json};

use crate::apply;
use crate::connection::AccountConnection;
use crate::exit::{Exit, OrInvalid as _};
use crate::progress::confirm;
use crate::table::{print, print_json, printable};

/// Show or change Levee's options of a stream or a consumer: list, set, unset.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Options {
    /// Show each option with its value, the source of that value, and its meaning.
    ///
    /// Without a stream, it shows the options that have a value, for all streams and consumers.
    List(list::List),
    /// Set options, and leave the others as they are.
    Set {
        #[command(flatten)]
        owner: Owner,
        /// Such as sync_site=west. `levee option list` shows the names.
        #[arg(required = true, value_name = "NAME=VALUE")]
        options: Vec<String>,
        #[command(flatten)]
        mode: Mode,
        /// Do not ask before partitions are added or compaction is turned on.
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove options, and leave the others as they are.
    Unset {
        #[command(flatten)]
        owner: Owner,
        /// Such as sync_site.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        mode: Mode,
    },
}

impl Options {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::List(list) => crate::run("option list", list.run()),
            Self::Set { owner, options, mode, yes } => {
                crate::run("option set", set(&owner, &options, mode, yes))
            }
            Self::Unset { owner, names, mode } => crate::run("option unset", unset(&owner, &names, mode)),
        }
    }
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Mode {
    /// Show what would change, or exit with 3 and the reason if the server would refuse it. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Mode {
    /// A dry run that predicts a refusal has done its job.
    const fn refusal(self) -> Exit {
        if self.dry_run { Exit::Problem } else { Exit::Failed }
    }
}

// What has the options. A doc comment would replace the descriptions of the commands.
#[derive(Debug, clap::Args)]
pub(crate) struct Owner {
    /// The stream. That of a bucket is KV_ or OBJ_ and the bucket's name.
    stream: String,
    /// Use this consumer of the stream.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Owner {
    fn scope(&self) -> Scope {
        if self.consumer.is_some() { Scope::Consumer } else { Scope::Stream }
    }

    async fn connect(&self) -> anyhow::Result<Client> {
        StreamName::parse(&self.stream)
            .with_context(|| format!("stream name {:?}", self.stream))
            .or_invalid()?;
        if let Some(name) = &self.consumer {
            ConsumerName::parse(name).with_context(|| format!("consumer name {name:?}")).or_invalid()?;
        }
        self.connection.client("levee option").await
    }

    /// Its configuration, and the metadata in it.
    async fn read(&self, client: &Client) -> anyhow::Result<(Value, Metadata)> {
        let config = match &self.consumer {
            Some(name) => client.consumer_config(&self.stream, name).await?,
            None => client.stream_config(&self.stream).await?,
        };
        let config =
            config.filter(Value::is_object).with_context(|| format!("there is no {self} in this account"))?;
        let metadata: Option<Metadata> = serde_json::from_value(config["metadata"].clone())?;
        Ok((config, metadata.unwrap_or_default()))
    }

    async fn write(&self, client: &Client, config: &Value) -> Result<(), levee_client::Error> {
        let Some(name) = &self.consumer else { return client.update_stream(&self.stream, config).await };
        // The action keeps the request from creating a consumer that was deleted meanwhile.
        let request = json!({ "stream_name": self.stream, "config": config, "action": "update" });
        let target = Endpoint::ConsumerCreate.target(&[self.stream.as_str(), name.as_str()]);
        client.call(call::command(target, request.to_string().into_bytes())).await
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.consumer {
            Some(name) => write!(f, "consumer {name} of stream {}", self.stream),
            None => write!(f, "stream {}", self.stream),
        }
    }
}

async fn set(owner: &Owner, options: &[String], mode: Mode, yes: bool) -> anyhow::Result<()> {
    let changes = parse_all(owner.scope(), options).or_invalid()?;
    let client = owner.connect().await?;
    // A server takes any subject, because streams are created in any order. Not every user may list the streams.
    if let Some(subject) = changes.get(DEFAULT_DEAD_LETTER)
        && client.stream_names(Some(subject.as_str())).await.is_ok_and(|names| names.is_empty())
    {
        return Err(mode.refusal().error(anyhow!("no stream captures {subject:?}: create one for it first")));
    }
    change(owner, &client, changes, mode, yes).await
}

fn parse_all(scope: Scope, words: &[String]) -> anyhow::Result<Metadata> {
    let mut changes = Metadata::new();
    for word in words {
        let (name, value) = word.split_once('=').with_context(|| {
            format!("expected NAME=VALUE, not {word:?}; a consumer is named with --consumer")
        })?;
        let (option, normal) = parse(scope, name, value)?;
        ensure!(changes.insert(option.key.to_owned(), normal).is_none(), "{name} is given twice");
    }
    Ok(changes)
}

/// An option, and its value as it is stored.
pub(crate) fn parse(scope: Scope, name: &str, value: &str) -> anyhow::Result<(&'static Definition, String)> {
    let option = find(scope, name)?;
    // An unset variable of the shell must not turn a protection off.
    ensure!(!value.trim().is_empty(), "{name} has no value; `levee option unset` removes an option");
    let normal = with_stored_durations(option, normalized(option.values, value));
    ensure!(option.values.accepts(&normal), "{name} takes {}, not {value:?}", option.values.describe());
    Ok((option, normal))
}

/// Replicas parse these values, and know only the protocol's units.
fn with_stored_durations(option: &Definition, value: String) -> String {
    let stored = |text: &str| storable(text, |text| parse_duration(text).is_some());
    // A stream's default for its consumers has the form of their own option.
    match option.name().trim_start_matches("consumer.") {
        "disconnect_grace" => stored(&value),
        "nak_delays" => value
            .split(',')
            .map(|delay| delay.replace(delay.trim(), &stored(delay.trim())))
            .collect::<Vec<_>>()
            .join(","),
        "local_retention" => storable(&value, |text| LocalRetention::parse(text).is_some()),
        _ => value,
    }
}

/// Servers take words in any case and lists in any order, so a value that a log line quotes may have either.
fn normalized(values: Values, value: &str) -> String {
    if !matches!(values, Values::OneOf(_)) {
        return value.trim().to_owned();
    }
    let mut words: Vec<&str> = configs::items(value).collect();
    words.sort_unstable();
    words.join(",").to_ascii_lowercase()
}

async fn unset(owner: &Owner, names: &[String], mode: Mode) -> anyhow::Result<()> {
    let client = owner.connect().await?;
    let (_, stored) = owner.read(&client).await?;
    let mut changes = Metadata::new();
    for name in names {
        let key = key_of(name);
        // A stored key that means nothing can be removed too.
        if !stored.contains_key(&key) || INTERNAL.contains(&key.as_str()) || is_topic_config(&key) {
            find(owner.scope(), name).or_invalid()?;
        }
        changes.insert(key, String::new());
    }
    change(owner, &client, changes, mode, true).await
}

/// Sets the keys, and removes those with empty values.
async fn change(
    owner: &Owner,
    client: &Client,
    changes: Metadata,
    mode: Mode,
    yes: bool,
) -> anyhow::Result<()> {
    check_floor(client).await?;
    // The question comes first, so that the update is not based on an old read.
    let (_, asked_about) = owner.read(client).await?;
    let warnings: String =
        irreversible(&asked_about, &changes).map(|warning| format!("{owner} {warning}\n")).collect();
    confirm(&format!("{warnings}Continue?"), yes || mode.dry_run || warnings.is_empty())?;
    let (mut config, stored) = owner.read(client).await?;
    let stream: Option<StreamConfig> =
        serde_json::from_value(config.clone()).ok().filter(|_| owner.consumer.is_none());
    if let Some(site) = stream.as_ref().and_then(StreamConfig::standby_of) {
        mode.refusal().ensure(
            changes.keys().all(|key| key == leader_tags::KEY),
            format!("{owner} is a standby, and takes all options but leader_tags from its origin; change them in site {site}"),
        )?;
    }
    let mut request = stored.clone();
    request.extend(changes.clone());
    if keeps(&request) {
        // The server adds the other options, so a concurrent change of one of them is not undone.
        request.retain(|key, _| !key.starts_with(PREFIX) || key == KEEP_KEY || changes.contains_key(key));
    } else {
        kept_options::remove_empty(&mut request);
        kept_options::name_removals(&mut request, &stored);
    }
    if mode.dry_run {
        kept_options::merge(&mut request, &stored);
        apply::try_metadata(client, &owner.stream, owner.consumer.as_deref(), &request).await?;
    } else {
        config["metadata"] = json!(request);
        owner.write(client, &config).await?;
    }
    // A stream that has changed sites takes this for an application's declaration, and may keep its own value.
    if let Some(site) = changes.get(SYNC_SITE_KEY).filter(|site| !site.is_empty() && !mode.dry_run) {
        let (_, stored) = owner.read(client).await?;
        ensure!(
            stored.get(SYNC_SITE_KEY) == Some(site),
            "sync_site was not set: it must name another site, and one that is not lost"
        );
    }

    report(owner, &stored, &changes, mode)?;
    if mode.dry_run {
        eprint!("{warnings}");
    }
    let has_limits =
        stream.is_some_and(|stream| stream.max_age.0 > 0 || stream.max_bytes > 0 || stream.max_msgs > 0);
    if has_limits && changes.get(CLEANUP_POLICY_KEY).is_some_and(|policy| policy == "compact") {
        eprintln!(
            "The stream's limits still remove old messages, even the last of a key. Change them with `nats stream edit`."
        );
    }
    Ok(())
}

fn report(owner: &Owner, stored: &Metadata, changes: &Metadata, mode: Mode) -> anyhow::Result<()> {
    if mode.json {
        let options = changes.iter().map(|(key, value)| {
            json!({"name": name_of(key), "before": stored.get(key), "after": (!value.is_empty()).then_some(value)})
        });
        return Ok(print_json(&json!({
            "dry_run": mode.dry_run, "stream": owner.stream, "consumer": owner.consumer, "options": Vec::from_iter(options),
        }))?);
    }
    let (set, removed) = if mode.dry_run { ("Would set", "Would remove") } else { ("Set", "Removed") };
    for (key, value) in changes {
        let line = match (name_of(key), value.as_str()) {
            (name, "") if stored.contains_key(key) => format!("{removed} {name} from {owner}."),
            (name, "") => format!("{name} is not set on {owner}."),
            (name, value) => format!("{set} {name}={value} on {owner}."),
        };
        print(&format!("{}\n", printable(&line)));
    }
    Ok(())
}

/// The rest of a sentence about a stream, for each change of its options that cannot be undone.
pub(crate) fn irreversible(stored: &Metadata, changes: &Metadata) -> impl Iterator<Item = String> {
    let compacts = |metadata: &Metadata| {
        metadata.get(CLEANUP_POLICY_KEY).is_some_and(|all| configs::items(all).any(|one| one == "compact"))
    };
    let compaction = (compacts(changes) && !compacts(stored))
        .then(|| "would be compacted, which removes all but the last message of each key.".to_owned());
    partitions_warning(stored, changes).into_iter().chain(compaction)
}

fn partitions_warning(stored: &Metadata, changes: &Metadata) -> Option<String> {
    let count = |metadata: &Metadata| metadata.get(PARTITIONS_KEY)?.parse::<u32>().ok();
    let (before, after) = (count(stored).unwrap_or(1), count(changes)?);
    let effect = if before > 1 {
        "Keys move to other partitions, so new messages can overtake older ones of their key."
    } else {
        "Its messages then have no common order, and requests by sequence must name a partition."
    };
    (after > before).then(|| {
        format!("would have {after} partitions instead of {before}, which can not be undone.\n{effect}")
    })
}

/// A cluster that is too old would store an option and ignore it.
async fn check_floor(client: &Client) -> anyhow::Result<()> {
    // Of the responses that any account gets, only this one has the level.
    let request = StatusRequest::without_streams();
    let status =
        client.call(call::site_status(&request)).await.context("can not read the cluster's feature level")?;
    Ok(require_floor(&status)?)
}

/// The option with this name or key.
fn find(scope: Scope, name: &str) -> anyhow::Result<&'static Definition> {
    let key = key_of(name);
    if let Some(option) = scope.find(&key) {
        return Ok(option);
    }
    if Scope::Consumer.find(&key).is_some() {
        let default = Scope::Stream.find(&key_of(&format!("consumer.{}", name_of(name))));
        let or = default.map(|default| format!(", or use {} for all", default.name())).unwrap_or_default();
        bail!("{name} is an option of consumers; name one with --consumer{or}");
    }
    ensure!(Scope::Stream.find(&key).is_none(), "{name} is an option of streams; leave out --consumer");
    ensure!(!INTERNAL.contains(&key.as_str()), "{name} is not an option; the server maintains it");
    ensure!(!is_topic_config(&key), "{name} is a topic config; change it with Kafka's tools");
    match scope.closest(name_of(&key)) {
        Some(meant) => bail!("there is no option {name:?}; did you mean {meant}?"),
        None => bail!("there is no option {name:?}; `levee option list` shows all"),
    }
}

fn name_of(key: &str) -> &str {
    key.strip_prefix(PREFIX).unwrap_or(key)
}

pub(crate) fn key_of(name: &str) -> String {
    format!("{PREFIX}{}", name_of(name))
}
