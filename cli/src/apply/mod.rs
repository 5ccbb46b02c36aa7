//! `levee apply` and `levee export`: streams, consumers, buckets and the event gateway's resources as one file.

mod api;
mod export;
mod file;
mod jetstream;
mod knative;
mod schedule;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use levee_events::resource::secrets;
use serde_json::Value;

pub(crate) use self::api::Api;
pub(crate) use self::export::Export;
use self::schedule::Schedule;
use crate::connection::Connection;

/// Create or update the streams, consumers, buckets, buses, triggers, event types and hooks of a file. It deletes nothing.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    /// A YAML or JSON file as `levee export` writes it, or Knative manifests; `-` is standard input. May be repeated.
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Show the differences, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Replace the schemas of event types even if they reject events that were valid.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: Connection,
}

/// One thing that a file describes. The order of the variants is the order in which they can be created.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Target {
    Stream(String),
    Bucket(String),
    Consumer { stream: String, name: String },
    Bus(String),
    Type { bus: String, name: String },
    Trigger { bus: String, name: String },
    Hook(String),
    Schedule { bus: String, name: String },
}

impl std::fmt::Display for Target {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, parent, name) = match self {
            Self::Stream(name) => ("stream", None, name),
            Self::Bucket(name) => ("bucket", None, name),
            Self::Consumer { stream, name } => ("consumer", Some(stream), name),
            Self::Bus(name) => ("bus", None, name),
            Self::Type { bus, name } => ("type", Some(bus), name),
            Self::Trigger { bus, name } => ("trigger", Some(bus), name),
            Self::Hook(name) => ("hook", None, name),
            Self::Schedule { bus, name } => ("schedule", Some(bus), name),
        };
        let parent = parent.map(|parent| format!("{}/", parent.escape_debug())).unwrap_or_default();
        write!(out, "{kind} {parent}{}", name.escape_debug())
    }
}

impl Target {
    /// Its route, if it is a resource of the gateway.
    fn path(&self) -> Option<String> {
        Some(match self {
            Self::Bus(name) => format!("/v1/buses/{name}"),
            Self::Type { bus, name } => format!("/v1/buses/{bus}/types/{}", api::encode_segment(name)),
            Self::Trigger { bus, name } => format!("/v1/buses/{bus}/triggers/{name}"),
            Self::Hook(name) => format!("/v1/hooks/{name}"),
            Self::Stream(_) | Self::Bucket(_) | Self::Consumer { .. } | Self::Schedule { .. } => return None,
        })
    }
}

impl Apply {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("apply", self.apply())
    }

    async fn apply(self) -> anyhow::Result<()> {
        // Everything is validated before anything is changed.
        let wanted = file::read(&self.files)?;
        let api = Api::connect(&self.connection, "levee apply").await?;
        for (target, spec) in &wanted {
            let (before, after) = self.one(&api, target, spec).await.with_context(|| target.to_string())?;
            let outcome = match (&before, self.dry_run) {
                (Some(before), _) if *before == after && secrets::redacted(spec) != *spec => {
                    "unchanged, unless its secrets differ"
                }
                (Some(before), _) if *before == after => "unchanged",
                (Some(_), true) => "would be updated",
                (Some(_), false) => "updated",
                (None, true) => "would be created",
                (None, false) => "created",
            };
            println!("{target}: {outcome}");
            if self.dry_run && before.as_ref() != Some(&after) {
                print!("{}", difference(before, after)?);
            }
        }
        Ok(())
    }

    /// Applies one target, and returns it as it was and as it is now, without secrets.
    async fn one(&self, api: &Api, target: &Target, spec: &Value) -> anyhow::Result<(Option<Value>, Value)> {
        if let Target::Schedule { bus, name } = target {
            let schedule = Schedule::parse(spec)?;
            return schedule::apply(api, (bus, name), &schedule, self.dry_run).await;
        }
        let Some(path) = target.path() else {
            return jetstream::apply(api, target, spec, self.dry_run).await;
        };
        let mut before = api.get(&path).await?;
        let status = before.as_mut().and_then(|before| before.as_object_mut()?.shift_remove("status"));
        if let Some(status) = status.filter(|status| status["state"] == "suspended") {
            let (tense, reason) = (if self.dry_run { "is" } else { "was" }, status["reason"].as_str());
            println!("{target}: {tense} suspended: {}", reason.unwrap_or_default());
        }
        if !self.dry_run {
            let query = if self.force && matches!(target, Target::Type { .. }) { "?force=true" } else { "" };
            api.put(&format!("{path}{query}"), spec).await?;
        }
        Ok((before, secrets::redacted(spec)))
    }
}

/// The changed lines of the two as YAML, with some context.
fn difference(before: Option<Value>, after: Value) -> anyhow::Result<String> {
    let yaml = |mut value: Value| {
        value.sort_all_objects();
        serde_saphyr::to_string(&value)
    };
    let (before, after) = (before.map(yaml).transpose()?.unwrap_or_default(), yaml(after)?);
    let diff = similar::TextDiff::from_lines(&before, &after);
    let changes =
        diff.grouped_ops(2).into_iter().flatten().flat_map(|op| diff.iter_changes(&op).collect::<Vec<_>>());
    Ok(changes.map(|change| format!("  {} {change}", change.tag())).collect())
}
