//! The text that `levee status` prints.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use indicatif::{HumanBytes, HumanCount};
use levee_protocol::time::Timestamp;
use levee_reports::problemz::condition::{Condition, Conditions};
use levee_reports::problemz::missing_account::purge_command;
use levee_reports::problemz::{self, Problem, Severity};

use super::kafka;
use super::summary::{Server, Stream, Summary};
use crate::table::{self, NONE, count, printable};

/// So that the servers stay on the screen when one of them fails with thousands of streams.
const UNHEALTHY_SHOWN_MAX: usize = 20;
const SECTION_ROWS_MAX: usize = 10;
const PROBLEMS_PER_KIND_MAX: usize = 5;
/// Where the package installs the runbooks, and the alerts link to. Without the package, they are in the source tree.
const INSTALLED_RUNBOOKS: &str = "/usr/share/doc/levee/reference/runbooks.md";
const SOURCE_RUNBOOKS: &str = "deploy/docs/reference/runbooks.md";

/// The streams to list.
#[derive(Clone, Copy)]
pub(super) enum Streams {
    All,
    Unhealthy,
}

/// `context` is the one that the command was given, for the remedies that it prints.
pub(super) fn render(summary: &Summary, listed: Streams, context: Option<&str>) -> String {
    let unhealthy = summary.streams.iter().filter(|stream| !stream.problems.is_empty()).count();
    let shown = match listed {
        Streams::All => summary.streams.len(),
        Streams::Unhealthy => unhealthy.min(UNHEALTHY_SHOWN_MAX),
    };
    let mut text = problems(&summary.problem_details) + &purges(&summary.removed_accounts, context);
    if shown > 0 {
        let header =
            ["ACCOUNT", "STREAM", "CONDITION", "LEADER", "REPLICAS", "MESSAGES", "SIZE", "FSYNC", "PROBLEMS"];
        text += &table::render(
            header,
            summary.streams.iter().take(shown).flat_map(|stream| stream_rows(stream, listed)),
        );
        if shown < unhealthy {
            let _ = writeln!(text, "... and {} more; --streams lists all", unhealthy - shown);
        }
        text.push('\n');
    }
    let header = ["SERVER", "STATE", "VERSION", "UPTIME", "CLIENTS", "LEADERS", "REPLICAS", "STORED"];
    text += &table::render(header, summary.servers.iter().map(server_row));
    text.push('\n');
    text += &exhausted(&summary.streams, listed);
    text += &kafka::render(&summary.kafka, listed);
    let _ = writeln!(text, "{}", printable(&verdict(summary)));
    text
}

/// A table, of which only the first rows are shown unless all streams are listed.
pub(super) fn section<const N: usize>(
    header: [&str; N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    listed: Streams,
) -> String {
    match (rows.len(), listed) {
        (0, _) => String::new(),
        (..=SECTION_ROWS_MAX, _) | (_, Streams::All) => table::render(header, rows) + "\n",
        (all, Streams::Unhealthy) => {
            let shown = table::render(header, rows.take(SECTION_ROWS_MAX));
            format!("{shown}... and {} more; --streams lists all\n\n", all - SECTION_ROWS_MAX)
        }
    }
}

/// The queues that keep messages which no worker will get again, the fullest first.
fn exhausted(streams: &[Stream], listed: Streams) -> String {
    let mut queues: Vec<&Stream> = streams.iter().filter(|stream| stream.exhausted_messages > 0).collect();
    if queues.is_empty() {
        return String::new();
    }
    queues.sort_by_key(|queue| Reverse(queue.exhausted_messages));
    let rows = queues.into_iter().map(|queue| {
        [queue.account.clone(), queue.name.clone(), HumanCount(queue.exhausted_messages).to_string()]
    });
    "These messages have exhausted their deliveries (max_deliver), and stay in their queue:\n".to_owned()
        + &section(["ACCOUNT", "STREAM", "EXHAUSTED"], rows, listed)
}

fn problems(all: &[Problem]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let shown: Vec<&Problem> = problemz::first_of_each_kind(all, PROBLEMS_PER_KIND_MAX).collect();
    let header = ["SEVERITY", "SINCE", "RUNBOOK", "ACCOUNT", "PROBLEM"];
    let mut text = table::render(header, shown.iter().copied().map(problem_row));
    if shown.len() < all.len() {
        let _ = writeln!(text, "... and {} more of these kinds; --json lists all", all.len() - shown.len());
    }
    let page = match Path::new(INSTALLED_RUNBOOKS).exists() {
        true => format!("file://{INSTALLED_RUNBOOKS}"),
        false => SOURCE_RUNBOOKS.to_owned(),
    };
    text += "\nRunbooks:\n";
    for runbook in BTreeSet::from_iter(shown.iter().map(|problem| &problem.runbook)) {
        let _ = writeln!(text, "  {page}#{}", printable(&runbook.to_lowercase()));
    }
    text + "\n"
}

fn problem_row(problem: &Problem) -> [String; 5] {
    const SECOND: i64 = 1_000_000_000;
    let since = problem.since.map(|since| Timestamp(since.0 / SECOND * SECOND).to_string());
    [
        problem.severity.name().to_owned(),
        since.unwrap_or_else(|| NONE.to_owned()),
        problem.runbook.clone(),
        problem.affected.account.clone().unwrap_or_default(),
        problem.text(),
    ]
}

fn purges(accounts: &[String], context: Option<&str>) -> String {
    if accounts.is_empty() {
        return String::new();
    }
    let mut text = "If you removed an account on purpose, delete its streams for good:\n".to_owned();
    for account in accounts.iter().take(UNHEALTHY_SHOWN_MAX) {
        let _ = writeln!(text, "  {}", printable(&purge_command(account, context)));
    }
    text + "\n"
}

fn verdict(summary: &Summary) -> String {
    let online = summary.servers.iter().filter(|server| server.online).count();
    let mut facts = Vec::new();
    for severity in [Severity::Error, Severity::Warning] {
        let number = summary.problem_details.iter().filter(|problem| problem.severity == severity).count();
        facts.extend((number > 0).then(|| count(number as u64, severity.name())));
    }
    facts.push(format!("{online} of {} online", count(summary.servers.len() as u64, "server")));
    facts.extend(summary.meta_leader.iter().map(|leader| format!("meta leader {leader}")));
    facts.push(conditions(summary.stream_conditions));
    let subject =
        summary.cluster.as_ref().map_or_else(|| "The server".to_owned(), |name| format!("Cluster {name}"));
    format!("{subject} is {}: {}.", if summary.healthy { "healthy" } else { "UNHEALTHY" }, facts.join(", "))
}

/// Such as `2 streams working, 1 at risk, none down`. It never says `0 working`, because streams at risk serve too.
fn conditions(Conditions { working, at_risk, down }: Conditions) -> String {
    let counts = [(working, Condition::Working), (at_risk, Condition::AtRisk), (down, Condition::Down)];
    let mut parts = Vec::new();
    for (number, condition) in counts.into_iter().filter(|(number, _)| *number > 0) {
        let number = if parts.is_empty() { count(number, "stream") } else { HumanCount(number).to_string() };
        parts.push(format!("{number} {}", condition.name()));
    }
    if at_risk > 0 && down == 0 {
        parts.push("none down".to_owned());
    }
    if parts.is_empty() { "no streams".to_owned() } else { parts.join(", ") }
}

/// The row of a stream, and below it those of its partitions.
fn stream_rows(stream: &Stream, listed: Streams) -> Vec<[String; 9]> {
    let partitions: Vec<&Stream> = match listed {
        Streams::All => stream.partitions.iter().collect(),
        Streams::Unhealthy => stream
            .partitions
            .iter()
            .filter(|one| !one.problems.is_empty())
            .take(PROBLEMS_PER_KIND_MAX)
            .collect(),
    };
    let below = partitions.into_iter().map(|one| stream_row(one, format!("  {}", one.name), listed));
    [stream_row(stream, stream.name.clone(), listed)].into_iter().chain(below).collect()
}

fn stream_row(stream: &Stream, name: String, listed: Streams) -> [String; 9] {
    let leaders = stream.partitions.iter().chain([stream]).filter_map(|one| one.leader.as_deref());
    let leaders = Vec::from_iter(BTreeSet::from_iter(leaders));
    [
        stream.account.clone(),
        name,
        stream.condition.name().to_owned(),
        if leaders.is_empty() { NONE.to_owned() } else { leaders.join(",") },
        Vec::from_iter(stream.replicas.iter().map(String::as_str)).join(","),
        stream.messages.map_or_else(|| NONE.to_owned(), |messages| HumanCount(messages).to_string()),
        match listed {
            Streams::All => {
                stream.bytes.map_or_else(|| NONE.to_owned(), |bytes| HumanBytes(bytes).to_string())
            }
            Streams::Unhealthy => String::new(),
        },
        stream.fsync.unwrap_or_default().to_owned(),
        stream.problems.join("; "),
    ]
}

fn server_row(server: &Server) -> [String; 8] {
    // A server behind a broken link is online, and has given no report.
    let if_reported = |cell: String| if server.version.is_empty() { NONE.to_owned() } else { cell };
    [
        server.name.clone(),
        if server.online { "online" } else { "offline" }.to_owned()
            + if server.drained { ", drained" } else { "" },
        if_reported(server.version.clone()),
        if_reported(server.uptime.clone()),
        if_reported(HumanCount(server.connections).to_string()),
        if_reported(HumanCount(server.leaders).to_string()),
        HumanCount(server.replicas).to_string(),
        if_reported(HumanBytes(server.bytes).to_string()),
    ]
}
