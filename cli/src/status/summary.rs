//! Combines the servers' reports into one view of the cluster. A stream's leader is the authority on its replicas.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::ClusterInfo;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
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

#[derive(Default, Deserialize)]
#[serde(default)]
struct Jsz {
    streams: u64,
    bytes: u64,
    meta_cluster: Option<Meta>,
    account_details: Vec<Account>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Meta {
    leader: String,
    replicas: Vec<Named>,
    voters: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}

/// A stream that has no replica on a connected server.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OfflineStream {
    name: String,
    servers: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Account {
    name: String,
    stream_detail: Vec<Replica>,
    offline_streams: Vec<OfflineStream>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Replica {
    name: String,
    cluster: ClusterInfo,
    config: Value,
    state: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Healthz {
    errors: Vec<HealthError>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HealthError {
    account: String,
    stream: String,
    error: String,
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
        let text = |key: &str| varz[key].as_str().map(str::to_owned);
        let errors = self.healthz.errors.iter().filter(|error| error.stream.is_empty());
        Server {
            name: name.clone(),
            online: true,
            version: text("levee").or_else(|| text("version")).unwrap_or_default(),
            uptime: text("uptime").unwrap_or_default(),
            connections: varz["connections"].as_u64().unwrap_or(0),
            leaders: streams.values().filter(|stream| stream.leader.as_ref() == Some(name)).count() as u64,
            replicas: self.jsz.streams,
            bytes: self.jsz.bytes,
            problems: errors.map(|error| error.error.clone()).chain(self.failures.iter().cloned()).collect(),
        }
    }
}

fn parse<T: Default + DeserializeOwned>(report: anyhow::Result<Value>, failures: &mut Vec<String>) -> T {
    report.and_then(|report| Ok(serde_json::from_value(report)?)).unwrap_or_else(|error| {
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
        let meta_leader = metas().find(|(name, meta)| **name == meta.leader).map(|(name, _)| name.clone());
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
            cluster: observations
                .iter()
                .find_map(|seen| seen.server.varz["cluster"]["name"].as_str())
                .map(str::to_owned),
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
        for account in &seen.jsz.account_details {
            for replica in &account.stream_detail {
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
        for HealthError { account, stream, error } in
            seen.healthz.errors.iter().filter(|error| !error.stream.is_empty())
        {
            // The row already names the stream.
            let reason =
                error.strip_prefix(&format!("JetStream stream '{account} > {stream}' ")).unwrap_or(error);
            entry(&mut streams, account, stream).problems.push(format!("{} {reason}", seen.server.name));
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
    fn add_replica(&mut self, server: &str, replica: &Replica) {
        let followers = &replica.cluster.replicas;
        let messages = replica.state["messages"].as_u64().unwrap_or(0);
        self.replicas.insert(server.to_owned());
        self.replicas.extend(followers.iter().map(|follower| follower.name.clone()));
        if replica.cluster.leader != server {
            self.messages.get_or_insert(messages);
            return;
        }
        (self.leader, self.messages) = (Some(server.to_owned()), Some(messages));
        let (actual, wanted) =
            (followers.len() as u64 + 1, replica.config["num_replicas"].as_u64().unwrap_or(1));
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
