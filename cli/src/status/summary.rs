//! Combines the servers' reports into one view of the cluster. A stream's leader is the authority on its replicas.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StreamConfig;
use levee_reports::healthz::Healthz;
use levee_reports::jsz::{self, Jsz, OfflineStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::reports::Responder;

/// The state of a cluster. `--json` prints it.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(super) healthy: bool,
    /// `None` for a single server.
    pub(super) cluster: Option<String>,
    pub(super) meta_leader: Option<String>,
    /// Problems of the cluster as a whole.
    pub(super) problems: Vec<String>,
    /// Sorted by name.
    pub(super) servers: Vec<Server>,
    /// Those without a leader first, then the other unhealthy ones.
    pub(super) streams: Vec<Stream>,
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
    pub(super) leader: Option<String>,
    pub(super) replicas: BTreeSet<String>,
    /// `None` if no replica responded.
    pub(super) messages: Option<u64>,
    pub(super) problems: Vec<String>,
}

/// The reports of one server.
pub(super) struct Observation<'a> {
    server: &'a Responder,
    jsz: Jsz,
    healthz: Healthz,
    /// Reports that it did not give.
    failures: Vec<String>,
}

/// Streams by account and name.
type Streams = BTreeMap<(String, String), Stream>;

impl<'a> Observation<'a> {
    pub(super) fn new(
        server: &'a Responder,
        jsz: anyhow::Result<Value>,
        healthz: anyhow::Result<Value>,
    ) -> Self {
        let mut failures = Vec::new();
        Self { server, jsz: parse(jsz, &mut failures), healthz: parse(healthz, &mut failures), failures }
    }

    fn describe(&self, streams: &Streams) -> Server {
        let Responder { name, varz, .. } = self.server;
        let errors = self.healthz.errors.iter().filter(|error| error.stream.is_none());
        Server {
            name: name.clone(),
            online: true,
            version: varz.levee.as_ref().unwrap_or(&varz.version).clone(),
            uptime: varz.uptime.clone(),
            connections: varz.connections as u64,
            leaders: streams.values().filter(|stream| stream.leader.as_ref() == Some(name)).count() as u64,
            replicas: self.jsz.streams as u64,
            bytes: self.jsz.bytes,
            problems: errors.map(|error| error.error.clone()).chain(self.failures.iter().cloned()).collect(),
        }
    }
}

fn parse<T: Default + DeserializeOwned>(report: anyhow::Result<Value>, failures: &mut Vec<String>) -> T {
    report.and_then(|report| Ok(levee_reports::decode(report)?)).unwrap_or_else(|error| {
        failures.push(format!("{error:#}"));
        T::default()
    })
}

impl Summary {
    pub(super) fn of(observations: &[Observation<'_>]) -> Self {
        let streams = streams(observations);
        let metas = || {
            observations.iter().filter_map(|seen| Some((&seen.server.name, seen.jsz.meta_cluster.as_ref()?)))
        };
        let meta_leader =
            metas().find(|(name, meta)| meta.leader.as_ref() == Some(*name)).map(|(name, _)| name.clone());
        let mut problems = Vec::new();
        if meta_leader.is_none() && metas().next().is_some() {
            problems.push("the cluster has no meta leader".to_owned());
        }

        let members = metas()
            .flat_map(|(_, meta)| meta.voters.iter().chain(meta.replicas.iter().map(|peer| &peer.name)));
        let offline = |name: &String| Server {
            name: name.clone(),
            replicas: streams.values().filter(|stream| stream.replicas.contains(name)).count() as u64,
            ..Server::default()
        };
        let mut servers: BTreeMap<&String, Server> = members.map(|name| (name, offline(name))).collect();
        servers.extend(observations.iter().map(|seen| (&seen.server.name, seen.describe(&streams))));
        let servers: Vec<Server> = servers.into_values().collect();

        let mut streams: Vec<Stream> = streams.into_values().collect();
        streams.sort_by_key(|stream| (stream.leader.is_some(), stream.problems.is_empty()));
        Self {
            healthy: problems.is_empty()
                && servers.iter().all(|server| server.online && server.problems.is_empty())
                && streams.iter().all(|stream| stream.problems.is_empty()),
            cluster: observations.iter().find_map(|seen| seen.server.varz.cluster.name.clone()),
            meta_leader,
            problems,
            servers,
            streams,
        }
    }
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
    for stream in streams.values_mut().filter(|stream| stream.leader.is_none()) {
        let problem = if stream.messages.is_some() { "no leader" } else { "all replicas are offline" };
        stream.problems.push(problem.to_owned());
    }
    for seen in observations {
        for problem in &seen.healthz.errors {
            let Some((account, stream)) = problem.stream() else { continue };
            entry(&mut streams, account, stream).problems.push(format!(
                "{} {}",
                seen.server.name,
                problem.reason()
            ));
        }
    }
    streams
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
        self.replicas.insert(server.to_owned());
        self.replicas.extend(followers.iter().map(|follower| follower.name.clone()));
        if cluster.is_none_or(|cluster| cluster.leader != server) {
            self.messages.get_or_insert(messages);
            return;
        }
        (self.leader, self.messages) = (Some(server.to_owned()), Some(messages));
        let (actual, wanted) =
            (followers.len() + 1, replica.config.as_ref().map_or(1, StreamConfig::replica_count));
        if actual < wanted {
            self.problems.push(format!("has {actual} of {wanted} replicas"));
        }
        for follower in followers {
            if follower.offline {
                self.problems.push(format!("{} is offline", follower.name));
            } else if !follower.current {
                self.problems.push(format!("{} is catching up", follower.name));
            }
        }
    }
}
