//! Logs the start and the end of problems. All problems of one kind in accounts share a line, because one failure can affect
//! thousands of streams.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_reports::problemz::{Affected, Kind, Problem, kinds};
use tokio::time::Instant;

/// No component logs these itself, or not on every port.
const LOGGED_AT_ONCE: [Kind; 10] = [
    kinds::ACCOUNT_MISSING,
    kinds::CLUSTER_BLOCK_MISSING,
    kinds::MEMORY_LOW,
    kinds::SUBJECTS_REFUSED,
    kinds::SERVERS_PARTITIONED,
    kinds::LINK_SATURATED,
    kinds::DISK_SLOW,
    kinds::DISK_OUTLIER,
    kinds::CONNECTIONS_REFUSED,
    kinds::STREAM_TIME_AHEAD,
];
/// Other problems are logged once they have lasted this long, so that an orderly restart causes no warning.
const DELAY: Duration = Duration::from_secs(60);
/// A problem that keeps returning is logged at most once in this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// A kind, and the affected thing unless that belongs to an account.
type Topic = (String, Option<Affected>);

#[derive(Default)]
pub(super) struct ProblemLog {
    current: BTreeMap<Topic, Episode>,
    recently_logged: BTreeMap<Topic, Instant>,
}

struct Episode {
    began: Instant,
    /// The text with which its start was logged.
    logged: Option<String>,
}

#[derive(Debug, PartialEq)]
enum Line {
    Start(String),
    End(String),
}

impl ProblemLog {
    /// Logs what has changed since the previous list.
    pub(super) fn write(&mut self, problems: &[Problem], now: Instant) {
        for line in self.changes(problems, now) {
            match line {
                Line::Start(text) => tracing::warn!("{text}"),
                Line::End(text) => tracing::info!("{text}"),
            }
        }
    }

    fn changes(&mut self, problems: &[Problem], now: Instant) -> Vec<Line> {
        let mut topics = BTreeMap::<Topic, (&Problem, usize)>::new();
        for problem in problems {
            let affected = problem.affected.account.is_none().then(|| problem.affected.clone());
            topics.entry((problem.kind.clone(), affected)).or_insert((problem, 0)).1 += 1;
        }
        self.recently_logged.retain(|_, at| now - *at < REPEAT_INTERVAL);

        let (mut before, mut lines) = (std::mem::take(&mut self.current), Vec::new());
        for (topic, (first, count)) in topics {
            let mut episode = before.remove(&topic).unwrap_or(Episode { began: now, logged: None });
            let is_due = LOGGED_AT_ONCE.iter().any(|kind| first.is(*kind)) || now - episode.began >= DELAY;
            if is_due && episode.logged.is_none() && !self.recently_logged.contains_key(&topic) {
                let text = describe(first, count);
                lines
                    .push(Line::Start(format!("problem {}: {text} (runbook {})", first.kind, first.runbook)));
                episode.logged = Some(text);
                self.recently_logged.insert(topic.clone(), now);
            }
            self.current.insert(topic, episode);
        }
        lines.extend(before.into_iter().filter_map(|((kind, _), Episode { began, logged })| {
            let seconds = (now - began).as_secs();
            Some(Line::End(format!("problem {kind} has ended after {seconds} s (was: {})", logged?)))
        }));
        lines
    }
}

fn describe(first: &Problem, count: usize) -> String {
    let account = first.affected.account.as_ref().map(|name| format!("account {name}, ")).unwrap_or_default();
    let others = if count > 1 { format!("; {} more of this kind", count - 1) } else { String::new() };
    // A cause can quote the response of another system.
    format!("{account}{}{others}", first.text()).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    /// The lines of five minutes, each with its second.
    fn logged(problems_at: impl Fn(u64) -> Vec<Problem>) -> Vec<(u64, Line)> {
        let (mut log, start) = (ProblemLog::default(), clock::monotonic());
        let lines = (0..300).flat_map(|second| {
            let lines = log.changes(&problems_at(second), start + Duration::from_secs(second));
            lines.into_iter().map(move |line| (second, line))
        });
        lines.collect()
    }

    fn seconds(kind: Kind, is_listed: fn(u64) -> bool) -> Vec<u64> {
        let problem = |second: u64| kind.of(Affected::server("n1"), second.to_string());
        let lines = logged(|second| Vec::from_iter(is_listed(second).then(|| problem(second))));
        lines.into_iter().map(|(second, _)| second).collect()
    }

    #[test]
    fn many_streams_share_one_start_and_one_end() {
        let ahead =
            |name: u64| kinds::STREAM_TIME_AHEAD.of(Affected::stream("A", &format!("S{name}")), "a\nb");

        let lines = logged(|second| (second..100).map(ahead).collect());

        let text = "account A, stream S0: a b; 99 more of this kind";
        let start = format!("problem stream_time_ahead: {text} (runbook LeveeStreamTimeAhead)");
        let end = format!("problem stream_time_ahead has ended after 100 s (was: {text})");
        assert_eq!(lines, [(0, Line::Start(start)), (100, Line::End(end))]);
    }

    #[test]
    fn a_restart_is_not_logged_but_an_outage_is() {
        assert!(seconds(kinds::SERVER_OFFLINE, |second| second < 50).is_empty());
        assert_eq!(seconds(kinds::SERVER_OFFLINE, |second| second < 200), [60, 200]);
    }

    #[test]
    fn a_flapping_problem_is_logged_once_a_minute_and_again_if_it_stays() {
        let lines = seconds(kinds::DISK_SLOW, |second| second.is_multiple_of(2) || second > 100);

        assert_eq!(lines, [0, 1, 60, 61, 120]);
    }
}
