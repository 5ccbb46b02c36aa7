//! Parses `gateway {}`: the port for the other clusters of a super-cluster, and their addresses.

use std::time::Duration;

use super::grammar::{Block, Entry, Problem, Source, Value};
use super::leafnodes::blocks;
use super::options::{self, all_or_problems, boolean, each, integer, mismatch, optional, other, text, texts};
use super::tls::{self, ClusterTls, RemoteTls};
use super::url::parse_address;
use super::{Config, Listen, Login, Route, routes};

const DEFAULT_PORT: u16 = 7222;
/// The longest name of a cluster, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The most other clusters that a server knows.
pub const CLUSTERS_MAX: usize = 256;

/// The settings of the cluster gateway.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterGatewayConfig {
    /// The name of this cluster.
    pub name: String,
    /// The address for other clusters. Default host: `0.0.0.0`.
    pub listen: Listen,
    /// The address advertised to other clusters, `host` or `host:port`. Default: none, the listen address.
    pub advertise: Option<String>,
    /// Credentials required from other clusters, and sent to those whose URLs have none. Default: none.
    pub authorization: Option<Login>,
    /// Time allowed for CONNECT. Default: 2 s; with `tls`, its `timeout` plus one second.
    pub auth_timeout: Duration,
    /// Mutual TLS. Default: none.
    pub tls: Option<ClusterTls>,
    /// `gateways`, which may include this cluster. Default: none.
    pub clusters: Vec<RemoteCluster>,
    /// Whether clusters that are not in `clusters` are refused. Default: no.
    pub rejects_unknown: bool,
    /// How often a discovered cluster is dialed again before it is forgotten. Default: 0.
    pub connect_retries: u64,
    /// Whether the pause between dials doubles. Default: no.
    pub connect_backoff: bool,
    /// How long a write to a connection may take. Default: as for clients.
    pub write_deadline: Option<Duration>,
    /// Whether a connection that misses its write deadline stays open until `max_pending` bytes are pending. Default: yes.
    pub keeps_slow_links: bool,
}

/// An entry of `gateways`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RemoteCluster {
    /// The cluster's name.
    pub name: String,
    /// Some of its servers. At least one.
    pub urls: Vec<Route>,
    /// Default: none, that of the port.
    pub tls: Option<RemoteTls>,
}

/// Whether a cluster may have this name. It becomes a word of the protocol.
#[must_use]
pub fn is_cluster_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|letter: char| letter.is_whitespace() || letter.is_control())
}

/// `gateway {}`
pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    config.cluster_gateway = None;
    let Value::Block(block) = &entry.value else {
        // `false`, `0` and `[]` leave the feature off.
        return other(config, entry, "gateway", &[], &["gateway"], "")
            .map_err(|_| vec![mismatch(entry, "a block")]);
    };
    let mut gateway = ClusterGatewayConfig {
        name: String::new(),
        listen: Listen { host: "0.0.0.0".to_owned(), port: 0 },
        advertise: None,
        authorization: None,
        auth_timeout: Duration::ZERO,
        tls: None,
        clusters: Vec::new(),
        rejects_unknown: false,
        connect_retries: 0,
        connect_backoff: false,
        write_deadline: None,
        keeps_slow_links: true,
    };
    let (mut port, mut auth_timeout) = (None, None);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "authorization" => {
                let read = routes::authorization(config, entry, "Gateway");
                return read.map(|read| (gateway.authorization, auth_timeout) = read);
            }
            "tls" => return tls::cluster::read(config, entry, "gateway").map(|tls| gateway.tls = Some(tls)),
            "gateways" => return clusters(config, entry).map(|clusters| gateway.clusters = clusters),
            "name" => name(entry).map(|name| gateway.name = name),
            "listen" => options::listen(entry, "0.0.0.0").map(|listen| (gateway.listen.host, port) = listen),
            "host" | "net" => options::host(entry).map(|host| gateway.listen.host = host),
            "port" => options::port(entry).map(|number| port = number),
            "advertise" => optional(entry).map(|to| gateway.advertise = to),
            "reject_unknown" | "reject_unknown_cluster" => {
                boolean(entry).map(|rejects| gateway.rejects_unknown = rejects)
            }
            "connect_retries" => {
                integer(entry).map(|count| gateway.connect_retries = count.try_into().unwrap_or(0))
            }
            "connect_backoff" => boolean(entry).map(|doubles| gateway.connect_backoff = doubles),
            "write_deadline" => options::duration(&mut config.warnings, entry, key).map(|deadline| {
                gateway.write_deadline = Some(deadline).filter(|deadline| !deadline.is_zero())
            }),
            "write_timeout" => options::keeps_slow_links(entry).map(|keeps| gateway.keeps_slow_links = keeps),
            _ => other(config, entry, key, &[], &[], "gateway."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let refuse = |message: &str| Err(vec![entry.problem(message)]);
    gateway.listen.port = match (gateway.name.as_str(), port) {
        ("", None) if gateway.clusters.is_empty() => return Ok(()),
        ("", _) => return refuse("gateway has no name: give it that of the cluster"),
        (name, None) => {
            return refuse(&format!("gateway {name:?} has no port specified (select -1 for random port)"));
        }
        (_, Some(port)) => port,
    };
    let tls = gateway.tls.as_ref().map(|tls| &tls.common);
    if tls.is_some_and(|tls| tls.verify_and_map) && gateway.authorization.is_none() {
        return refuse(
            "gateway.tls.verify_and_map needs the `user` of gateway.authorization, which certificates must name",
        );
    }
    let with_tls = tls.map(|tls| tls.timeout + Duration::from_secs(1));
    gateway.auth_timeout = auth_timeout.or(with_tls).unwrap_or_else(|| Config::default().auth_timeout);
    config.cluster_gateway = Some(Box::new(gateway));
    Ok(())
}

/// May be empty.
fn name(entry: &Entry) -> options::Read<String> {
    let name = text(entry)?;
    if name.is_empty() || is_cluster_name(&name) {
        return Ok(name);
    }
    Err(entry
        .problem(format!("gateway name cannot contain spaces, or have more than {NAME_BYTES_MAX} bytes")))
}

/// `gateway { gateways [] }`
fn clusters(config: &mut Config, entry: &Entry) -> Result<Vec<RemoteCluster>, Vec<Problem>> {
    let mut clusters: Vec<RemoteCluster> = Vec::new();
    for (at, block) in blocks(entry)?.into_iter().enumerate() {
        let cluster = cluster(config, block)?;
        let name = &cluster.name;
        let fault = match () {
            () if name.is_empty() => format!("gateway in the list {at} has no name"),
            () if cluster.urls.is_empty() => format!("gateway {name:?} has no URL"),
            () if clusters.iter().any(|known| known.name == *name) => {
                format!("gateway {name:?} is listed twice")
            }
            () if at == CLUSTERS_MAX => format!("there may be at most {CLUSTERS_MAX} gateways"),
            () => {
                clusters.push(cluster);
                continue;
            }
        };
        return Err(vec![entry.problem(fault)]);
    }
    Ok(clusters)
}

fn cluster(config: &mut Config, block: &Block) -> Result<RemoteCluster, Vec<Problem>> {
    let mut cluster = RemoteCluster { name: String::new(), urls: Vec::new(), tls: None };
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "tls" => return tls::remote::read(config, entry).map(|tls| cluster.tls = Some(tls)),
            "name" => name(entry).map(|name| cluster.name = name),
            "url" | "urls" => urls(entry).map(|urls| cluster.urls.extend(urls)),
            _ => other(config, entry, key, &[], &[], "gateway.gateways."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(cluster)
}

/// One URL or a list.
fn urls(entry: &Entry) -> options::Read<Vec<Route>> {
    if let Value::Text(text) = &entry.value {
        return Ok(vec![url(text).map_err(|message| entry.problem(message))?]);
    }
    texts(entry)?
        .into_iter()
        .map(|(element, text)| url(text).map_err(|message| element.problem(message)))
        .collect()
}

/// As on nats-server, the scheme does not matter; `tls` decides on TLS.
fn url(text: &str) -> Result<Route, String> {
    let rest = text.trim();
    let rest = rest.split_once("://").map_or(rest, |(_, rest)| rest);
    // The message leaves out the password.
    let refused = |why| {
        format!("error parsing gateway url {:?}: {why}", rest.rsplit_once('@').map_or(rest, |(_, host)| host))
    };
    let (login, address) =
        routes::login(rest).ok_or_else(|| refused("in user and password, % begins a code like %40"))?;
    let address = parse_address(address.trim_end_matches('/'), DEFAULT_PORT);
    Ok(Route {
        address: address.map_err(|_| refused("it needs a host, and a port between 1 and 65535"))?,
        login,
    })
}

impl ClusterGatewayConfig {
    /// The entry of another cluster in `gateways`.
    #[must_use]
    pub fn remote(&self, name: &str) -> Option<&RemoteCluster> {
        self.remotes().find(|cluster| cluster.name == name)
    }

    /// The entries of the other clusters.
    pub fn remotes(&self) -> impl Iterator<Item = &RemoteCluster> {
        self.clusters.iter().filter(|cluster| cluster.name != self.name)
    }

    pub(super) fn check_cluster_name(&self, name: &str) -> Result<(), String> {
        if name == self.name {
            return Ok(());
        }
        Err(format!(
            "cluster name conflicts between cluster and gateway definitions: {name:?} and {:?}",
            self.name
        ))
    }

    /// Checks the settings against the rest of the configuration.
    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        config.cluster_name().map_or(Ok(()), |name| self.check_cluster_name(name))?;
        let others = [
            Some(&config.listen),
            config.cluster.as_ref().map(|cluster| &cluster.listen),
            config.leafnodes.listen.as_ref(),
        ];
        if self.listen.port != 0 && others.contains(&Some(&self.listen)) {
            return Err(format!("the gateway needs a port of its own, but {} has another use", self.listen));
        }
        if config.jetstream.as_ref().is_some_and(|jetstream| jetstream.domain.is_none()) {
            return Err(format!(
                "cluster {} has a gateway and no JetStream domain: unlike on nats-server, each cluster has its own streams and \
                 buckets, so clients in two clusters could take the same lock; add `domain: {:?}` to the `jetstream` block, and \
                 name that domain in the clients of other clusters that use its streams",
                self.name,
                self.name.replace(['.', '*', '>'], "_")
            ));
        }
        Ok(())
    }

    /// Reports unusable certificates before anything starts.
    pub(super) fn check_files(&self, source: &dyn Source) -> Result<(), String> {
        if let Some(ClusterTls { common: tls, .. }) = &self.tls {
            tls.read(source)
                .and_then(|files| tls.keys(&files))
                .map_err(|error| format!("gateway.tls: {error}"))?;
        }
        for tls in self.remotes().filter_map(|cluster| cluster.tls.as_ref()) {
            tls.keys(source).map_err(|error| format!("gateway.gateways.tls: {error}"))?;
        }
        Ok(())
    }
}
