//! `levee apply` and `levee export`: streams, consumers, buckets and the event gateway's resources as one file.

mod author;
mod dropped;
mod export;
mod file;
pub(crate) mod gateway;
mod jetstream;
mod knative;
mod nats_json;
mod options;
mod origin;
mod plan;
mod schedule;
mod secret;
mod spelling;
mod units;

use std::path::PathBuf;
use std::process::ExitCode;

use levee_client::Client;
use levee_events::resource::secrets;
use levee_gateway::KeptParts;
use levee_protocol::api::kept_options::Metadata;
use serde_json::{Value, json};
use similar::algorithms::{Capture, Compact, Replace, myers};

use self::dropped::Dropped;
pub(crate) use self::export::Export;
use self::file::{Described, Wanted};
use self::plan::{Flags, Plan, Step};
use self::schedule::Schedule;
use crate::connection::AccountConnection;
use crate::exit::{Exit, OrInvalid as _};
use crate::progress::confirm;
use crate::table::{print, print_json, printable};

/// The unchanged lines that a difference shows around a change.
const CONTEXT_LINES: usize = 2;

/// Create or update the streams, consumers, buckets, object stores and gateway resources of a file.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    /// A YAML or JSON file as `levee export` writes it, the JSON of `nats stream add --config`, or Knative manifests; `-` is standard
    /// input. May be repeated.
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Show the differences, the messages that lower limits would remove, and the first refusal, which exits with 3. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Replace the schemas of event types even if they reject events that were valid.
    #[arg(long)]
    force: bool,
    /// Become the author of the triggers, hooks and schedules. They then work with your permissions.
    #[arg(long)]
    take_over: bool,
    /// Do not ask before messages, a transform or a schema are removed, or before a change that cannot be undone.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

/// One thing that a file describes. The order of the variants is the order in which they can be created.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Target {
    Stream(String),
    Bucket(String),
    ObjectStore(String),
    Consumer { stream: String, name: String },
    Bus(String),
    Type { bus: String, name: String },
    Trigger { bus: String, name: String },
    Hook(String),
    Schedule { bus: String, name: String },
}

impl std::fmt::Display for Target {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, parent, name) = self.parts();
        let parent = parent.map(|parent| format!("{}/", parent.escape_debug())).unwrap_or_default();
        write!(out, "{kind} {parent}{}", name.escape_debug())
    }
}

impl Target {
    /// Its kind, the stream or bus that it belongs to, and its name.
    const fn parts(&self) -> (&'static str, Option<&String>, &String) {
        match self {
            Self::Stream(name) => ("stream", None, name),
            Self::Bucket(name) => ("bucket", None, name),
            Self::ObjectStore(name) => ("object store", None, name),
            Self::Consumer { stream, name } => ("consumer", Some(stream), name),
            Self::Bus(name) => ("bus", None, name),
            Self::Type { bus, name } => ("type", Some(bus), name),
            Self::Trigger { bus, name } => ("trigger", Some(bus), name),
            Self::Hook(name) => ("hook", None, name),
            Self::Schedule { bus, name } => ("schedule", Some(bus), name),
        }
    }

    /// Whether this is a bus without settings, as a file needs it for its triggers. That creates a bus, and changes none.
    fn is_only_named(&self, spec: &Value) -> bool {
        matches!(self, Self::Bus(_)) && spec.as_object().is_some_and(serde_json::Map::is_empty)
    }

    /// The settings that a step removes. Streams and consumers keep those that a file leaves out.
    fn dropped<'a>(&self, step: &'a Step) -> Vec<Dropped<'a>> {
        match (self, &step.before) {
            (Self::Stream(_) | Self::Bucket(_) | Self::ObjectStore(_) | Self::Consumer { .. }, _)
            | (_, None) => Vec::new(),
            (_, Some(before)) => Dropped::between(before, &step.after),
        }
    }

    /// Its route, if it is a resource of the gateway.
    fn path(&self) -> Option<String> {
        Some(match self {
            Self::Bus(name) => format!("/v1/buses/{name}"),
            Self::Type { bus, name } => format!("/v1/buses/{bus}/types/{}", gateway::encode_segment(name)),
            Self::Trigger { bus, name } => format!("/v1/buses/{bus}/triggers/{name}"),
            Self::Hook(name) => format!("/v1/hooks/{name}"),
            Self::Stream(_)
            | Self::Bucket(_)
            | Self::ObjectStore(_)
            | Self::Consumer { .. }
            | Self::Schedule { .. } => return None,
        })
    }
}

impl Apply {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("apply", self.apply())
    }

    async fn apply(self) -> anyhow::Result<()> {
        let wanted = file::read(&self.files).or_invalid()?;
        let client = self.connection.client("levee apply").await?;
        let mut items = Vec::new();
        let result = self.apply_all(&client, &wanted, &mut items).await;
        // A run that stops halfway has changed something.
        if self.json {
            let error = result.as_ref().err().map(crate::describe);
            print_json(&json!({"dry_run": self.dry_run, "items": items, "error": error}))?;
        }
        result
    }

    /// `items` gets the entries for `--json`.
    async fn apply_all(
        &self,
        client: &Client,
        wanted: &Wanted,
        items: &mut Vec<Value>,
    ) -> anyhow::Result<()> {
        let flags = Flags { dry_run: self.dry_run, force: self.force };
        // Everything is planned before anything is changed.
        let (mut plan, mut steps) = (Plan::new(client, flags).await?, Vec::new());
        let mut planned = Ok(());
        for (target, described) in wanted {
            match Self::plan(&mut plan, target, described).await {
                Ok(step) => steps.push((target, described, step)),
                Err(error) => {
                    planned = Err(described.origin.explain(target, error));
                    break;
                }
            }
        }
        if self.dry_run {
            let mut refusal = plan.refusal().await;
            for (index, (target, described, mut step)) in steps.into_iter().enumerate() {
                if let Some((_, error)) = refusal.take_if(|(refused, _)| *refused == index) {
                    return Err(found_in_dry_run(described.origin.explain(target, error)));
                }
                author::predict(&mut step, self.take_over);
                self.report(target, &step, items)?;
            }
            return planned.map_err(found_in_dry_run);
        }
        planned?;
        self.confirm_irreversible(steps.iter().map(|(target, _, step)| (*target, step)))?;
        for (target, Described { spec, origin }, mut step) in steps {
            self.write(client, target, spec, &mut step)
                .await
                .map_err(|error| origin.explain(target, error))?;
            self.report(target, &step, items)?;
        }
        Ok(())
    }

    async fn plan(
        plan: &mut Plan<'_>,
        target: &Target,
        Described { spec, origin }: &Described,
    ) -> anyhow::Result<Step> {
        let kept = plan.without_imported_order(target, spec, origin).await?;
        plan.add(target, kept.as_ref().unwrap_or(spec)).await
    }

    fn confirm_irreversible<'a>(
        &self,
        steps: impl Iterator<Item = (&'a Target, &'a Step)>,
    ) -> anyhow::Result<()> {
        let mut lines = String::new();
        for (target, step) in steps {
            lines.extend(step.losses.iter().map(|loss| format!("{target} {loss}\n")));
            let safeguards = target.dropped(step).into_iter().filter(Dropped::is_safeguard);
            lines.extend(
                safeguards
                    .map(|setting| format!("{target} would lose {}\n", printable(&setting.to_string()))),
            );
        }
        confirm(&format!("{lines}Continue?"), self.yes || lines.is_empty())
    }

    /// Prints the lines for a target, or adds its entry to `items`.
    fn report(&self, target: &Target, step: &Step, items: &mut Vec<Value>) -> anyhow::Result<()> {
        let Step { before, after, request, .. } = step;
        let verb = if self.dry_run { "would remove" } else { "removes" };
        let dropped = target.dropped(step).into_iter().map(|setting| format!("this {verb} {setting}"));
        let notes: Vec<String> = dropped.chain(step.notes.iter().cloned()).collect();
        if self.json {
            let (kind, parent, name) = target.parts();
            let change = match before {
                None => "create",
                Some(_) if step.is_changed => "update",
                Some(_) => "none",
            };
            items.push(json!({
                "kind": kind, "parent": parent, "name": name, "change": change, "before": before, "after": after, "notes": notes,
            }));
            return Ok(());
        }
        let has_secrets = request.as_ref().is_some_and(|spec| secrets::redacted(spec) != *spec);
        let outcome = match (before, self.dry_run) {
            (Some(_), _) if !step.is_changed && has_secrets => "unchanged, unless its secrets differ",
            (Some(_), _) if !step.is_changed => "unchanged",
            (Some(_), true) => "would be updated",
            (Some(_), false) => "updated",
            (None, true) => "would be created",
            (None, false) => "created",
        };
        let mut report = format!("{target}: {outcome}\n");
        if self.dry_run && before.as_ref() != Some(after) {
            report += &difference(before.clone(), after.clone())?;
        }
        report.extend(notes.iter().map(|note| format!("  ! {}\n", printable(note))));
        print(&report);
        Ok(())
    }

    /// Carries out a step, and adds what only its result shows. `entry` is what the files say of the target.
    async fn write(
        &self,
        client: &Client,
        target: &Target,
        entry: &Value,
        step: &mut Step,
    ) -> anyhow::Result<()> {
        let path = match target {
            Target::Schedule { bus, name } => Some(schedule::path(bus, name)),
            _ => target.path(),
        };
        let query = self.query(target, entry, step);
        match (&step.request, target, &path) {
            (None, ..) => {}
            (Some(spec), Target::Schedule { bus, name }, _) => {
                step.is_changed |=
                    schedule::write(client, bus, name, &Schedule::parse(spec)?, &query).await?;
            }
            (Some(spec), _, Some(path)) => gateway::put(client, &format!("{path}{query}"), spec).await?,
            (Some(spec), _, None) => jetstream::write(client, target, spec).await?,
        }
        if let Some(path) = path.filter(|_| step.status["author"].is_string()) {
            author::compare(step, &gateway::get(client, &path).await?.unwrap_or_default()["status"]);
        }
        Ok(())
    }

    /// Only the server can compare secrets and users, and merge a bus with one that was written since the plan.
    fn query(&self, target: &Target, entry: &Value, step: &Step) -> String {
        let keep_author = !self.take_over;
        match target {
            Target::Bus(_) => KeptParts::of_entry(entry).query(),
            Target::Type { .. } if self.force => "?force=true".to_owned(),
            Target::Trigger { .. } => format!("?keep_author={keep_author}&keep_paused={}", !step.is_changed),
            Target::Hook(_) | Target::Schedule { .. } => format!("?keep_author={keep_author}"),
            _ => String::new(),
        }
    }
}

/// Fails if the server would refuse to give a stream or its consumer exactly this metadata.
pub(crate) async fn try_metadata(
    client: &Client,
    stream: &str,
    consumer: Option<&str>,
    metadata: &Metadata,
) -> anyhow::Result<()> {
    let options = Flags { dry_run: true, force: false };
    let (mut plan, mut target) = (Plan::new(client, options).await?, Target::Stream(stream.to_owned()));
    if let Some(name) = consumer {
        target = Target::Consumer { stream: stream.to_owned(), name: name.to_owned() };
    }
    plan.add(&target, &json!({ "metadata": metadata })).await.map_err(found_in_dry_run)?;
    plan.refusal().await.map_or(Ok(()), |(_, error)| Err(found_in_dry_run(error)))
}

/// An error of a dry run's plan is what the run has found, unless a server could not answer.
fn found_in_dry_run(error: anyhow::Error) -> anyhow::Error {
    let cause = error.downcast_ref::<levee_client::Error>();
    let is_unanswered = cause.is_some_and(|cause| cause.api().is_none_or(|error| error.code == 503));
    if is_unanswered { error } else { Exit::Problem.error(error) }
}

/// The changed lines of the two as YAML, with some context.
fn difference(before: Option<Value>, after: Value) -> anyhow::Result<String> {
    let yaml = |mut value: Value| {
        value.sort_all_objects();
        serde_saphyr::to_string(&value)
    };
    let (before, after) = (before.map(yaml).transpose()?.unwrap_or_default(), yaml(after)?);
    let (before, after): (Vec<&str>, Vec<&str>) = (before.lines().collect(), after.lines().collect());
    // `similar::TextDiff` and its feature `text` would compile every algorithm of that crate, in many variants.
    let mut edits = Compact::new(Replace::new(Capture::new()), &before, &after);
    let Ok(()) = myers::diff_deadline_raw(&mut edits, &before, 0..before.len(), &after, 0..after.len(), None);
    let edits = similar::group_diff_ops(edits.into_inner().into_inner().into_ops(), CONTEXT_LINES);
    let changes = edits.iter().flatten().flat_map(|edit| edit.iter_changes(&before, &after));
    Ok(changes.map(|change| format!("  {} {}\n", change.tag(), change.value())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_has_the_changed_lines_and_two_on_each_side() {
        let before = json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": 5});
        let after = json!({"a": 1, "b": 2, "c": 3, "d": 0, "e": 5});

        assert_eq!(
            difference(Some(before), after).unwrap(),
            "    b: 2\n    c: 3\n  - d: 4\n  + d: 0\n    e: 5\n"
        );
        assert_eq!(difference(None, json!({"a": 1})).unwrap(), "  + a: 1\n");
    }
}
