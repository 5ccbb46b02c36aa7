//! The text that `levee scrub` prints.

use std::fmt::Write as _;

use indicatif::{HumanBytes, HumanCount};
use levee_protocol::api::scrub::{PassState, Problem, ProblemKind, ScrubPass, ServerScrub};
use levee_protocol::time::Timestamp;
use serde::Serialize;

use crate::table::{self, NONE};

/// The overall result.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Clean,
    Repaired,
    Unrepaired,
    Incomplete,
}

impl Verdict {
    /// The worst that applies: unrepaired corruption, then checks that were not made, then repaired corruption.
    pub(super) fn of(servers: &[ServerScrub]) -> Self {
        let problems = || servers.iter().flat_map(|server| &server.problems);
        let is_incomplete = |server: &ServerScrub| {
            !server.error.is_empty()
                || latest(server)
                    .is_some_and(|pass| pass.state == PassState::Stopped || !pass.skipped.is_empty())
        };
        if problems().any(|problem| !problem.outcome.is_resolved()) {
            Self::Unrepaired
        } else if servers.iter().any(is_incomplete) {
            Self::Incomplete
        } else if problems().next().is_some() {
            Self::Repaired
        } else {
            Self::Clean
        }
    }
}

/// The result of a pass that this command followed.
pub(super) fn result(servers: &[ServerScrub]) -> String {
    let row = |server: &ServerScrub| {
        let cell = |text: fn(&ScrubPass) -> String| latest(server).map_or_else(|| NONE.to_owned(), text);
        [
            server.name.clone(),
            state(server),
            cell(|pass| HumanBytes(pass.bytes_verified).to_string()),
            cell(|pass| HumanCount(pass.replicas_verified).to_string()),
            cell(|pass| HumanCount(pass.streams_compared).to_string()),
            cell(|pass| {
                pass.ended.map_or_else(|| NONE.to_owned(), |ended| table::duration(ended.since(pass.started)))
            }),
        ]
    };
    let passes = table::render(
        ["SERVER", "PASS", "VERIFIED", "REPLICAS", "COMPARED", "TIME"],
        servers.iter().map(row),
    );
    let conclusion = match Verdict::of(servers) {
        Verdict::Clean => "No corruption found.",
        Verdict::Repaired => "Corruption was found, and none remains.",
        Verdict::Unrepaired => "Corruption remains.",
        Verdict::Incomplete => "Some data was not checked.",
    };
    format!("{passes}{}\n{conclusion}\n", findings(servers))
}

/// Each server's latest pass and schedule.
pub(super) fn status(servers: &[ServerScrub]) -> String {
    let row = |server: &ServerScrub| {
        let time = |time: Option<Timestamp>, absent: &str| match time {
            Some(Timestamp(nanos)) => Timestamp(nanos - nanos % 1_000_000_000).to_string(),
            None => (if server.error.is_empty() { absent } else { NONE }).to_owned(),
        };
        [
            server.name.clone(),
            state(server),
            time(server.last_completed, "never"),
            time(server.next_due, "off"),
        ]
    };
    table::render(["SERVER", "PASS", "LAST COMPLETED", "NEXT DUE"], servers.iter().map(row))
        + &findings(servers)
}

fn latest(server: &ServerScrub) -> Option<&ScrubPass> {
    server.scheduled.iter().chain(&server.requested).max_by_key(|pass| pass.started)
}

fn state(server: &ServerScrub) -> String {
    let Some(pass) = latest(server).filter(|_| server.error.is_empty()) else { return NONE.to_owned() };
    let percent = pass.work_done.saturating_mul(100) / pass.work_total.max(1);
    let state = match pass.state {
        PassState::Running => format!("running, {percent}%"),
        PassState::Stopped => format!("stopped at {percent}%"),
        PassState::Completed => "completed".to_owned(),
    };
    if pass.scope.stream.is_empty() { state } else { format!("{state} ({})", pass.scope.stream) }
}

/// One line for each problem and each check that was not made, after an empty line.
fn findings(servers: &[ServerScrub]) -> String {
    let mut text = String::new();
    for server in servers {
        let mut lines: Vec<String> = server.problems.iter().map(problem).collect();
        if server.problems_omitted > 0 {
            lines.push(table::count(server.problems_omitted, "more problem"));
        }
        if !server.error.is_empty() {
            lines.push(format!("not checked: {}", server.error));
        }
        if let Some(pass) = latest(server) {
            lines.extend(pass.skipped.iter().cloned());
            if pass.skipped_omitted > 0 {
                lines.push(table::count(pass.skipped_omitted, "more skipped check"));
            }
        }
        for line in lines {
            let _ = writeln!(text, "{}", table::printable(&format!("{}: {line}", server.name)));
        }
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

fn problem(problem: &Problem) -> String {
    match problem.kind {
        ProblemKind::CorruptFile => problem.to_string(),
        _ if problem.stream.is_empty() => format!("meta group: {problem}"),
        _ => format!("stream '{} > {}': {problem}", problem.account, problem.stream),
    }
}
