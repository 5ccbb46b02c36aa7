//! `/problemz`: what is wrong, as one server sees it. Only Levee has it (broker/design/operations.md).
//!
//! `levee status`, the console and the alerts all show this list. They [`merge`] the lists of several servers.

pub mod condition;
pub mod inferred;
pub mod kinds;
pub mod missing_account;
pub mod readers;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;

/// A cause can quote the response of another system.
const CAUSE_CHARS_MAX: usize = 500;
const OMISSION: &str = " ... ";

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Problemz {
    pub server_name: String,
    pub now: Timestamp,
    /// The meta leader, if the server is in contact with one.
    #[serde(skip_serializing_if = "is_default")]
    pub meta_leader: Option<String>,
    /// Errors first.
    pub problems: Vec<Problem>,
}

/// One thing that is wrong.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Problem {
    /// The name of a [`Kind`], which may be one of a later release.
    pub kind: String,
    pub severity: Severity,
    #[serde(flatten)]
    pub affected: Affected,
    pub cause: String,
    /// When the server first noticed it. Absent if the problem is [`inferred`].
    #[serde(skip_serializing_if = "is_default")]
    pub since: Option<Timestamp>,
    /// The name of its alert, and of its section in `runbooks.md`.
    pub runbook: String,
}

/// How bad a problem is. The alert of an error is critical.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// It loses data or blocks clients.
    #[default]
    Error,
    /// It can become an error, or concerns only one application.
    Warning,
}

/// What all problems of one kind share. A frontend defines its own kinds, and the rest are in [`kinds`].
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Operators depend on it: never rename one.
    pub name: &'static str,
    pub severity: Severity,
    pub runbook: &'static str,
}

/// The thing that has a problem. With no field set, it is the cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub struct Affected {
    #[serde(skip_serializing_if = "is_default")]
    pub account: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub stream: Option<String>,
    /// With a stream, the server of the affected replica.
    #[serde(skip_serializing_if = "is_default")]
    pub server: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub site: Option<String>,
    /// The origin or the standby of the stream.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_stream: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub bus: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub trigger: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hook: Option<String>,
    /// The first configured address of a leaf remote.
    #[serde(skip_serializing_if = "is_default")]
    pub hub: Option<String>,
    /// Another cluster of the super-cluster, or this one if its servers lack the cluster gateway.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_cluster: Option<String>,
    /// The file of a certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub file: Option<String>,
}

impl Severity {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

impl Kind {
    /// A problem of this kind.
    #[must_use]
    pub fn of(self, affected: Affected, cause: impl AsRef<str>) -> Problem {
        Problem {
            kind: self.name.to_owned(),
            severity: self.severity,
            affected,
            cause: shortened(cause.as_ref()),
            since: None,
            runbook: self.runbook.to_owned(),
        }
    }
}

/// Leaves out the middle of a long cause, because a chain of errors begins with what failed and ends with why.
fn shortened(cause: &str) -> String {
    let (length, kept) = (cause.chars().count(), (CAUSE_CHARS_MAX - OMISSION.len()) / 2);
    if length <= CAUSE_CHARS_MAX {
        return cause.to_owned();
    }
    cause.chars().take(kept).chain(OMISSION.chars()).chain(cause.chars().skip(length - kept)).collect()
}

/// A name or a value in a remedy. Clients choose these, and an operator pastes them into a shell.
#[must_use]
pub fn shell_word(text: &str) -> String {
    shell_escape::unix::escape(text.replace(char::is_control, " ").into()).into_owned()
}

impl Affected {
    #[must_use]
    pub fn server(name: &str) -> Self {
        Self::default().on(name)
    }

    #[must_use]
    pub fn stream(account: &str, name: &str) -> Self {
        Self { account: Some(account.to_owned()), stream: Some(name.to_owned()), ..Self::default() }
    }

    /// The same thing on one server.
    #[must_use]
    pub fn on(self, server: &str) -> Self {
        Self { server: Some(server.to_owned()), ..self }
    }

    /// The account and name of its stream.
    #[must_use]
    pub fn stream_key(&self) -> Option<(String, String)> {
        self.account.clone().zip(self.stream.clone())
    }

    /// The fields that are set, with their names.
    pub fn labels(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let Self {
            account,
            stream,
            server,
            site,
            remote_stream,
            bus,
            trigger,
            hook,
            hub,
            remote_cluster,
            file,
        } = self;
        let fields = [
            ("account", account),
            ("stream", stream),
            ("server", server),
            ("site", site),
            ("remote_stream", remote_stream),
            ("bus", bus),
            ("trigger", trigger),
            ("hook", hook),
            ("hub", hub),
            ("remote_cluster", remote_cluster),
            ("file", file),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)))
    }
}

impl Problem {
    #[must_use]
    pub fn is(&self, kind: Kind) -> bool {
        self.kind == kind.name
    }

    /// Whether it makes a cluster unhealthy: it is an error, or stopping another server now could cause one.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.severity == Severity::Error || kinds::LOST_REDUNDANCY.iter().any(|kind| self.is(*kind))
    }

    /// The cause, after the name of the affected thing unless it begins with that.
    #[must_use]
    pub fn text(&self) -> String {
        let subject = match &self.affected {
            Affected { bus: Some(bus), trigger: Some(trigger), .. } => {
                format!("trigger {trigger} of bus {bus}")
            }
            Affected { hook: Some(hook), .. } => format!("hook {hook}"),
            Affected { stream: Some(stream), .. } => format!("stream {stream}"),
            Affected { server: Some(server), .. } => format!("server {server}"),
            _ => return self.cause.clone(),
        };
        if self.cause.starts_with(&format!("{subject} ")) {
            self.cause.clone()
        } else {
            format!("{subject}: {}", self.cause)
        }
    }
}

/// Sorts problems, and keeps one for each kind and affected thing: the one that was noticed first. Errors come first, and
/// the problems of servers and sites before those of streams, which they often cause. Internal `$` streams come last.
pub fn normalize(problems: &mut Vec<Problem>) {
    fn key(problem: &Problem) -> (Severity, bool, bool, &str, &Affected) {
        let affected = &problem.affected;
        let is_internal = affected.stream.as_ref().is_some_and(|name| name.starts_with('$'));
        (problem.severity, affected.account.is_some(), is_internal, &problem.kind, affected)
    }
    let age = |problem: &Problem| (problem.since.is_none(), problem.since);
    problems.sort_by(|one, other| key(one).cmp(&key(other)).then_with(|| age(one).cmp(&age(other))));
    problems.dedup_by(|later, kept| key(later) == key(kept));
}

/// The problems of a cluster, from the reports of its servers.
#[must_use]
pub fn merge(reports: impl IntoIterator<Item = Problemz>) -> Vec<Problem> {
    let reports = Vec::from_iter(reports);
    // Without a meta leader, it may be an empty server that only has the name of an offline member.
    let running: BTreeSet<String> = reports
        .iter()
        .filter(|report| report.meta_leader.is_some())
        .map(|report| report.server_name.clone())
        .collect();
    let (mut problems, has_meta_leader) = (Vec::new(), !running.is_empty());
    for mut report in reports {
        if has_meta_leader && report.meta_leader.is_none() {
            // A server that is starting or cut off misses every leader. The others know which are really missing.
            report.problems.retain(|problem| !inferred::is_leaderless(problem));
        }
        problems.extend(report.problems.into_iter().map(|problem| match &problem.affected.server {
            Some(server) if problem.is(kinds::SERVER_OFFLINE) && running.contains(server) => {
                Problem { since: problem.since, ..inferred::broken_link(&report.server_name, server) }
            }
            _ => problem,
        }));
    }
    // A server that is cut off from the leader also reports itself as unhealthy.
    problems.retain(|problem| !(has_meta_leader && problem.is(kinds::NO_META_LEADER)));
    normalize(&mut problems);
    problems
}

/// The servers at the far end of a broken link. They run, even if a reader gets no response from them.
#[must_use]
pub fn behind_broken_links(problems: &[Problem]) -> BTreeSet<String> {
    let links = problems.iter().filter(|problem| problem.is(kinds::SERVERS_PARTITIONED));
    links.filter_map(|problem| problem.affected.server.clone()).collect()
}

/// The first `max` problems of each kind, so that thousands of one kind hide no other.
pub fn first_of_each_kind(problems: &[Problem], max: usize) -> impl Iterator<Item = &Problem> {
    let mut counts = BTreeMap::<String, usize>::new();
    problems.iter().filter(move |problem| {
        let count = counts.entry(problem.kind.clone()).or_default();
        *count += 1;
        *count <= max
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::kinds::{DISK_FILLING, NO_META_LEADER, SERVER_OFFLINE, STREAM_UNAVAILABLE};
    use super::*;

    fn report(problems: &[Problem]) -> Problemz {
        Problemz { problems: problems.to_vec(), ..Problemz::default() }
    }

    #[test]
    fn a_problem_that_several_servers_see_is_listed_once_since_the_first_saw_it() {
        let offline = |since| Problem { since, ..SERVER_OFFLINE.of(Affected::server("n3"), "offline") };
        let filling = DISK_FILLING.of(Affected::server("n1"), "filling");

        let merged = merge([
            report(&[filling.clone(), offline(None)]),
            report(&[offline(Some(Timestamp(9)))]),
            report(&[offline(Some(Timestamp(7)))]),
        ]);

        assert_eq!(merged, [offline(Some(Timestamp(7))), filling]);
    }

    #[test]
    fn a_server_that_gave_its_list_is_not_offline() {
        let offline = ["n2", "n3"].map(inferred::server_offline);
        let of = |name: &str, problems: &[Problem]| Problemz {
            server_name: name.to_owned(),
            meta_leader: Some("n4".to_owned()),
            ..report(problems)
        };

        let merged = merge([of("n1", &offline), of("n2", &[])]);

        assert_eq!(merged, [inferred::server_offline("n3"), inferred::broken_link("n1", "n2")]);
    }

    #[test]
    fn the_meta_leader_is_missing_only_if_no_server_sees_one() {
        let isolated = report(&[NO_META_LEADER.of(Affected::default(), "none")]);
        let led = Problemz { meta_leader: Some("n1".to_owned()), ..Problemz::default() };

        assert_eq!(merge([isolated.clone(), Problemz::default()]), isolated.problems);
        assert_eq!(merge([isolated, led]), []);
    }

    #[test]
    fn a_server_that_is_cut_off_makes_no_stream_unavailable() {
        let isolated = report(&[inferred::no_leader(Affected::stream("A", "S"))]);
        let led = Problemz { meta_leader: Some("n1".to_owned()), ..Problemz::default() };

        assert_eq!(merge([isolated.clone(), Problemz::default()]), isolated.problems);
        assert_eq!(merge([isolated, led]), []);
    }

    #[test]
    fn many_problems_of_one_kind_hide_no_other() {
        let streams = (0..50).map(|name| STREAM_UNAVAILABLE.of(Affected::stream("A", &name.to_string()), ""));
        let problems: Vec<Problem> = streams.chain([DISK_FILLING.of(Affected::server("n1"), "")]).collect();

        let shown: Vec<&str> =
            first_of_each_kind(&problems, 2).map(|problem| problem.kind.as_str()).collect();

        assert_eq!(shown, ["stream_unavailable", "stream_unavailable", "disk_filling"]);
    }

    #[test]
    fn the_problems_of_internal_streams_come_last() {
        let [internal, own] =
            ["$MQTT_sessions", "ORDERS"].map(|name| STREAM_UNAVAILABLE.of(Affected::stream("A", name), ""));

        let merged = merge([report(&[internal.clone(), own.clone()])]);

        assert_eq!(merged, [own, internal]);
    }

    #[test]
    fn a_long_cause_keeps_its_beginning_and_its_end() {
        let cause = format!("can not read /{}: permission denied", "ü".repeat(600));

        let shown = SERVER_OFFLINE.of(Affected::default(), cause).cause;

        assert!(shown.starts_with("can not read /ü") && shown.ends_with("ü: permission denied"), "{shown}");
        assert!(shown.chars().count() <= CAUSE_CHARS_MAX);
    }

    #[test]
    fn an_error_of_a_later_release_is_unhealthy() {
        let later =
            json!({ "kind": "new", "severity": "error", "server": "n1", "rack": "r", "cause": "it burns" });

        let problem: Problem = crate::decode(later).unwrap();

        assert!(problem.is_unhealthy());
        assert_eq!(problem.text(), "server n1: it burns");
    }

    #[test]
    fn a_word_is_quoted_if_a_shell_would_change_or_drop_it() {
        let words = ["nak_delays=1s,30s", "", "$G", "it's\na"].map(shell_word);

        assert_eq!(words, ["nak_delays=1s,30s", "''", "'$G'", r"'it'\''s a'"]);
    }
}
