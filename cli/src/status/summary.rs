//! Combines the servers' reports into one view of the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_kafka_wire::report as kafka;
use levee_protocol::api::{StreamConfig, fsync};
use levee_protocol::topic;
use levee_reports::jsz::{self, OfflineStream};
use levee_reports::problemz::condition::{Condition, Conditions};
use levee_reports::problemz::missing_account::MissingAccounts;
use levee_reports::problemz::{self, Affected, Problem, Problemz, inferred, kinds};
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

#[derive(Debug, Default, Serialize)]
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
    /// `background` if it acknowledges publishes before the sync.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fsync: Option<&'static str>,
    pub(super) problems: Vec<String>,
    /// By index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) partitions: Vec<Self>,
    #[serde(skip)]
    config: Option<StreamConfig>,
}

/// Streams by account and name.
type Streams = BTreeMap<(String, String), Stream>;

impl Summary {
    /// The streams without a leader, and the cluster if it has no meta leader.
    pub(super) fn leaderless(&self) -> BTreeSet<Affected> {
        let is_meant =
            |problem: &&Problem| inferred::is_leaderless(problem) || problem.is(kinds::NO_META_LEADER);
        self.problem_details.iter().filter(is_meant).map(|problem| problem.affected.clone()).collect()
    }

    pub(super) fn of(observations: &[Observation<'_>]) -> Self {
        let mut streams = streams(observations);
        let mut details =
            problemz::merge(observations.iter().map(|seen| overruled_by_leaders(seen, &streams)));
        // These run, but this command's server cannot forward its requests to them.
        let mut cut_off = problemz::behind_broken_links(&details);
        cut_off.retain(|name| observations.iter().all(|seen| seen.server.name != *name));
        let metas = || {
            observations.iter().filter_map(|seen| Some((&seen.server.name, seen.jsz.meta_cluster.as_ref()?)))
        };
        let meta_leader = metas().find_map(|(name, meta)| {
            meta.leader.clone().filter(|leader| leader == name || cut_off.contains(leader))
        });
        let members = metas()
            .flat_map(|(_, meta)| meta.voters.iter().chain(meta.replicas.iter().map(|peer| &peer.name)));
        let mut servers: BTreeMap<String, Server> =
            members.map(|name| (name.clone(), Server::offline(name, &streams))).collect();
        servers
            .extend(observations.iter().map(|seen| (seen.server.name.clone(), Server::of(seen, &streams))));
        for name in &cut_off {
            servers.insert(name.clone(), Server { online: true, ..Server::offline(name, &streams) });
        }

        // What else did not respond to this command is unavailable, even if the servers have not noticed yet.
        let offline = servers.values().filter(|server| !server.online);
        let mut unseen: Vec<Problem> = offline.map(|server| inferred::server_offline(&server.name)).collect();
        let isolated = forget_isolated_leaders(&details, &mut streams);
        let unexplained = streams.iter().filter(|(key, _)| !isolated.contains(*key));
        unseen.extend(unexplained.filter_map(|(_, stream)| stream.outage(&cut_off)));
        if meta_leader.is_none() && metas().next().is_some() {
            unseen.push(inferred::no_meta_leader());
        }
        details.append(&mut unseen);
        problemz::normalize(&mut details);

        let mut problems = Vec::new();
        for problem in details.iter().filter(|problem| problem.is_unhealthy()) {
            let Affected { account, stream, server, .. } = &problem.affected;
            if let (Some(account), Some(name)) = (account, stream) {
                entry(&mut streams, account, name).add_problem(problem);
            } else if let Some(name) = server.as_ref().filter(|_| account.is_none()) {
                let server = servers.entry(name.clone()).or_insert_with(|| Server::offline(name, &streams));
                if server.online {
                    server.problems.push(problem.cause.clone());
                }
            } else if !problem.is(kinds::QUORUM_AT_RISK) {
                // The server that puts the meta group at risk shows it in its own row.
                problems.push(problem.text());
            }
        }
        let removed_accounts = apply_missing_accounts(&details, observations, &servers, &mut streams);
        let mut streams: Vec<Stream> = with_partitions_inside(streams);
        streams.sort_by_key(|stream| {
            (stream.leader.is_some(), Reverse(stream.condition), stream.name.starts_with('$'))
        });
        Self {
            healthy: !details.iter().any(Problem::is_unhealthy),
            cluster: observations.iter().find_map(|seen| seen.server.varz.cluster.name.clone()),
            meta_leader,
            problems,
            problem_details: details,
            servers: servers.into_values().collect(),
            stream_conditions: streams.iter().map(|stream| stream.condition).collect(),
            streams,
            kafka: kafka::Report::merge(observations.iter().filter_map(Observation::kafka)),
            removed_accounts,
        }
    }
}

impl Server {
    fn of(seen: &Observation<'_>, streams: &Streams) -> Self {
        let Responder { name, varz, .. } = seen.server;
        Self {
            name: name.clone(),
            online: true,
            version: varz.levee.as_ref().unwrap_or(&varz.version).clone(),
            uptime: varz.uptime.clone(),
            connections: varz.connections as u64,
            leaders: streams.values().filter(|stream| stream.leader.as_ref() == Some(name)).count() as u64,
            replicas: seen.jsz.streams as u64,
            bytes: seen.jsz.bytes,
            problems: Vec::new(),
        }
    }

    fn offline(name: &str, streams: &Streams) -> Self {
        let replicas = streams.values().filter(|stream| stream.replicas.contains(name)).count() as u64;
        Self { name: name.to_owned(), replicas, ..Self::default() }
    }
}

/// A server's list. If it misses the leader of a stream that another server reports to lead, that is its own problem.
fn overruled_by_leaders(seen: &Observation<'_>, streams: &Streams) -> Problemz {
    let (mut report, server) = (seen.problemz(), &seen.server.name);
    for problem in report.problems.iter_mut().filter(|problem| inferred::is_leaderless(problem)) {
        let leader = problem.affected.stream_key().and_then(|key| streams.get(&key)?.leader.as_ref());
        if leader.is_some_and(|leader| leader != server) {
            *problem = Problem {
                since: problem.since,
                ..inferred::out_of_contact(problem.affected.clone(), server)
            };
        }
    }
    report
}

/// A server without a `cluster` block reports itself as the leader of all its streams. Returns those that it cannot lead.
fn forget_isolated_leaders(details: &[Problem], streams: &mut Streams) -> BTreeSet<(String, String)> {
    let isolated = details.iter().filter(|problem| problem.is(kinds::CLUSTER_BLOCK_MISSING));
    let isolated: BTreeSet<_> = isolated.filter_map(|problem| problem.affected.stream_key()).collect();
    for (account, name) in &isolated {
        entry(streams, account, name).leader = None;
    }
    isolated
}

/// Gives the streams of missing accounts their problems. Returns the accounts that every server is known to lack.
fn apply_missing_accounts(
    details: &[Problem],
    observations: &[Observation<'_>],
    servers: &BTreeMap<String, Server>,
    streams: &mut Streams,
) -> Vec<String> {
    let missing = MissingAccounts::among(details);
    for stream in streams.values_mut() {
        for effect in missing.effects(&stream.account, &stream.name, stream.leader.as_deref()) {
            stream.add_problem(&effect);
        }
    }
    let without_jetstream = observations.iter().filter(|seen| seen.jsz.disabled).count();
    missing.on_all(servers.len().saturating_sub(without_jetstream)).map(str::to_owned).collect()
}

fn streams(observations: &[Observation<'_>]) -> Streams {
    let mut streams = Streams::new();
    for seen in observations {
        for account in seen.jsz.account_details.iter().flatten() {
            for replica in account.stream_detail.iter().flatten() {
                entry(&mut streams, &account.name, &replica.name).add_replica(&seen.server.name, replica);
            }
            for OfflineStream { name, servers } in &account.offline_streams {
                entry(&mut streams, &account.name, name).replicas.extend(servers.iter().cloned());
            }
        }
    }
    streams
}

/// Moves each partition into the entry of its stream.
fn with_partitions_inside(mut streams: Streams) -> Vec<Stream> {
    for ((account, whole), names) in topic::assemble(&streams, |stream| stream.config.as_ref()) {
        let partitions =
            names.into_iter().filter_map(|name| streams.remove(&(account.clone(), name))).collect();
        entry(&mut streams, &account, &whole).partitions = partitions;
    }
    streams.into_values().map(Stream::with_totals).collect()
}

fn entry<'a>(streams: &'a mut Streams, account: &str, name: &str) -> &'a mut Stream {
    let key = (account.to_owned(), name.to_owned());
    streams.entry(key).or_insert_with(|| Stream {
        account: account.to_owned(),
        name: name.to_owned(),
        ..Stream::default()
    })
}

impl Stream {
    fn add_replica(&mut self, server: &str, replica: &jsz::Stream) {
        let (cluster, messages) = (replica.cluster.as_ref(), replica.state.messages);
        let followers = cluster.map(|cluster| cluster.replicas.as_slice()).unwrap_or_default();
        self.config = self.config.take().or_else(|| replica.config.clone());
        self.fsync = self.config.as_ref().is_some_and(fsync::is_background).then_some(fsync::BACKGROUND);
        self.replicas.insert(server.to_owned());
        self.replicas.extend(followers.iter().map(|follower| follower.name.clone()));
        if cluster.is_none_or(|cluster| cluster.leader != server) {
            self.messages.get_or_insert(messages);
            return;
        }
        (self.leader, self.messages) = (Some(server.to_owned()), Some(messages));
    }

    fn add_problem(&mut self, problem: &Problem) {
        self.problems.push(problem.cause.clone());
        self.condition = self.condition.max(Condition::of([problem]));
    }

    fn with_totals(mut self) -> Self {
        let Some(first) = self.partitions.first() else { return self };
        let all = &self.partitions;
        self.leader = first.leader.clone().filter(|_| all.iter().all(|one| one.leader.is_some()));
        self.replicas.extend(all.iter().flat_map(|one| one.replicas.iter().cloned()));
        self.condition = all.iter().map(|one| one.condition).fold(self.condition, Ord::max);
        self.fsync = all.iter().find_map(|one| one.fsync);
        self.messages = all.iter().map(|one| one.messages).sum();
        let unhealthy = all.iter().filter(|one| !one.problems.is_empty()).count();
        self.problems
            .extend((unhealthy > 0).then(|| format!("problems in {unhealthy} of {} partitions", all.len())));
        self
    }

    /// Its problem if no server has reported itself as its leader.
    fn outage(&self, cut_off: &BTreeSet<String>) -> Option<Problem> {
        let stream = self.leader.is_none().then(|| Affected::stream(&self.account, &self.name))?;
        Some(if let Some(server) = self.replicas.intersection(cut_off).next() {
            kinds::SERVERS_PARTITIONED.of(stream, format!("{server} may lead it behind a broken link"))
        } else if self.messages.is_some() {
            inferred::no_leader(stream)
        } else {
            inferred::all_replicas_offline(stream)
        })
    }
}
