//! The view of the cluster as `levee status` presents it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_kafka_wire::report as kafka;
use levee_protocol::api::fsync;
use levee_reports::problemz::condition::{Condition, Conditions};
use levee_reports::problemz::missing_account::MissingAccounts;
use levee_reports::problemz::{Affected, Problem, inferred, kinds};
use levee_reports::view::{self, Reports, View};
use serde::Serialize;

use super::observation::Observation;
use crate::reports::Responder;

/// The state of a cluster. `--json` prints it.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(super) healthy: bool,
    /// `None` for a single server.
    pub(super) cluster: Option<String>,
    pub(super) meta_leader: Option<String>,
    /// The problems that make it unhealthy, apart from those in `servers` and `streams`.
    pub(super) problems: Vec<String>,
    /// The merged lists of the servers, warnings included.
    pub(super) problem_details: Vec<Problem>,
    /// Sorted by name.
    pub(super) servers: Vec<Server>,
    /// Those without a leader first, then by their condition. Among equals, internal `$` streams come last.
    pub(super) streams: Vec<Stream>,
    pub(super) stream_conditions: Conditions,
    pub(super) kafka: kafka::Report,
    /// The accounts that have streams, and that no server has.
    #[serde(skip)]
    pub(super) removed_accounts: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) online: bool,
    /// Whether it gets no new replicas.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) drained: bool,
    pub(super) version: String,
    pub(super) uptime: String,
    pub(super) connections: u64,
    /// Streams that it leads.
    pub(super) leaders: u64,
    pub(super) replicas: u64,
    /// The messages of its replicas, on disk and in memory.
    pub(super) bytes: u64,
    pub(super) problems: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Stream {
    pub(super) account: String,
    pub(super) name: String,
    /// Of a partitioned stream: the worst of its own and its partitions'.
    pub(super) condition: Condition,
    /// Of a partitioned stream: that of its first partition, if all have one.
    pub(super) leader: Option<String>,
    pub(super) replicas: BTreeSet<String>,
    /// `None` if no replica responded, of the stream or of one of its partitions.
    pub(super) messages: Option<u64>,
    /// The size of those messages in one replica.
    pub(super) bytes: Option<u64>,
    /// Those that stay in a work queue or an interest stream because they have exceeded `max_deliver`.
    pub(super) exhausted_messages: u64,
    /// `background` if it acknowledges publishes before the sync.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fsync: Option<&'static str>,
    pub(super) problems: Vec<String>,
    /// By index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) partitions: Vec<Self>,
}

impl Summary {
    /// The streams without a leader, and the cluster if it has no meta leader.
    pub(super) fn leaderless(&self) -> BTreeSet<Affected> {
        let is_meant =
            |problem: &&Problem| inferred::is_leaderless(problem) || problem.is(kinds::NO_META_LEADER);
        self.problem_details.iter().filter(is_meant).map(|problem| problem.affected.clone()).collect()
    }

    pub(super) fn of(observations: &[Observation<'_>]) -> Self {
        let mut reports = Reports::default();
        observations.iter().for_each(|seen| seen.add_to(&mut reports));
        let view = View::of(reports);

        let row = |name: &str, online| {
            let seen = observations.iter().find(|seen| seen.server.name == name);
            let server =
                seen.map_or_else(|| Server::unreported(name, online, &view), |seen| Server::of(seen, &view));
            let mut metas = observations.iter().filter_map(|seen| seen.jsz.meta_cluster.as_ref());
            Server { drained: metas.any(|meta| meta.drained.iter().any(|drained| drained == name)), ..server }
        };
        let mut servers: BTreeMap<&String, Server> =
            view.servers.iter().map(|(name, online)| (name, row(name, *online))).collect();
        let mut problems = Vec::new();
        let unhealthy = view.problems.iter().filter(|problem| problem.is_unhealthy());
        for problem in unhealthy.filter(|problem| problem.affected.stream_key().is_none()) {
            if let Affected { server: Some(name), account: None, .. } = &problem.affected {
                let server = servers.entry(name).or_insert_with(|| row(name, false));
                if server.online {
                    server.problems.push(problem.cause.clone());
                }
            } else if !problem.is(kinds::QUORUM_AT_RISK) {
                // The server that puts the meta group at risk shows it in its own row.
                problems.push(problem.text());
            }
        }
        let without_jetstream = observations.iter().filter(|seen| seen.jsz.disabled).count();
        let missing = MissingAccounts::among(&view.problems);
        let removed = missing.on_all(servers.len().saturating_sub(without_jetstream)).map(str::to_owned);
        let mut streams: Vec<Stream> = view.whole_streams().map(|stream| Stream::of(stream, &view)).collect();
        streams.sort_by_key(|stream| {
            (stream.leader.is_some(), Reverse(stream.condition), stream.name.starts_with('$'))
        });
        let has_meta_group = observations.iter().any(|seen| seen.jsz.meta_cluster.is_some());
        Self {
            healthy: !view.problems.iter().any(Problem::is_unhealthy),
            cluster: observations.iter().find_map(|seen| seen.server.varz.cluster.name.clone()),
            meta_leader: view.meta_leader.clone().filter(|_| has_meta_group),
            problems,
            problem_details: view.problems.clone(),
            servers: servers.into_values().collect(),
            stream_conditions: streams.iter().map(|stream| stream.condition).collect(),
            streams,
            kafka: kafka::Report::merge(observations.iter().filter_map(Observation::kafka)),
            removed_accounts: removed.collect(),
        }
    }
}

impl Server {
    fn of(seen: &Observation<'_>, view: &View) -> Self {
        let Responder { name, varz, .. } = seen.server;
        Self {
            name: name.clone(),
            online: true,
            drained: false,
            version: varz.levee.as_ref().unwrap_or(&varz.version).clone(),
            uptime: varz.uptime.clone(),
            connections: varz.connections as u64,
            leaders: view.groups().filter(|stream| stream.leader() == Some(name.as_str())).count() as u64,
            replicas: seen.jsz.streams as u64,
            bytes: seen.jsz.bytes,
            problems: Vec::new(),
        }
    }

    fn unreported(name: &str, online: bool, view: &View) -> Self {
        let replicas = view.groups().filter(|stream| stream.servers.contains(name)).count() as u64;
        Self { name: name.to_owned(), online, replicas, ..Self::default() }
    }
}

impl Stream {
    fn of(stream: &view::Stream, view: &View) -> Self {
        let partitions: Vec<Self> = view.partitions(stream).map(|(_, one)| Self::of(one, view)).collect();
        let own = stream.problems.iter().filter(|problem| problem.is_unhealthy());
        let unhealthy = partitions.iter().filter(|one| !one.problems.is_empty()).count();
        let of_partitions =
            (unhealthy > 0).then(|| format!("problems in {unhealthy} of {} partitions", partitions.len()));
        let (leader, fsync) = match partitions.first() {
            Some(first) => (
                first.leader.clone().filter(|_| partitions.iter().all(|one| one.leader.is_some())),
                partitions.iter().find_map(|one| one.fsync),
            ),
            None => (
                stream.leader().map(str::to_owned),
                stream.config.as_ref().is_some_and(fsync::is_background).then_some(fsync::BACKGROUND),
            ),
        };
        Self {
            account: stream.account.clone(),
            name: stream.name.clone(),
            condition: stream.condition,
            leader,
            replicas: stream.servers.clone(),
            messages: stream.state.as_ref().map(|state| state.messages),
            bytes: stream.state.as_ref().map(|state| state.bytes),
            exhausted_messages: stream.exhausted_messages,
            fsync,
            problems: own.map(|problem| problem.cause.clone()).chain(of_partitions).collect(),
            partitions,
        }
    }
}
