//! `levee { event_gateway {} }`: the HTTP port for CloudEvents, and the addresses that its webhooks may have.

use std::net::IpAddr;

use ipnet::IpNet;

use super::aws_credentials::{self, AwsCredentials};
use super::rate_limits::positive;
use crate::frontends::{FrontendBlock, PortLogin, require_same_text};
use crate::grammar::{Entry, Problem};
use crate::options::{Read, all_or_problems, block_of, each, listen, other, texts};
use crate::tls::{self, Tls};
use crate::{Config, ConfigError, Listen, Origin};

const DEFAULT_PORT: u16 = 8080;
const AWS_CREDENTIALS: &str = "levee.event_gateway.aws_credentials";

/// The event gateway.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EventGateway {
    /// Default: `127.0.0.1:8080`.
    pub listen: Listen,
    /// Default: plain HTTP.
    pub tls: Option<Tls>,
    /// The web pages of other origins that may use it. Default: none.
    pub allowed_origins: Vec<Origin>,
    /// The names under which it serves requests without credentials, besides those that public DNS can not have. Default: none.
    pub allowed_hosts: Vec<String>,
    /// The only networks that webhooks may be in. Default: any but loopback.
    pub allow_sinks: Option<Vec<IpNet>>,
    /// The limit on HTTP connections. Default: 8192.
    pub max_connections: usize,
    /// The limit on open event streams and WebSockets. Default: 4096.
    pub max_open_streams: usize,
}

impl Default for EventGateway {
    fn default() -> Self {
        Self {
            listen: Listen { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT },
            tls: None,
            allowed_origins: Vec::new(),
            allowed_hosts: Vec::new(),
            allow_sinks: None,
            max_connections: 8192,
            max_open_streams: 4096,
        }
    }
}

impl FrontendBlock for EventGateway {
    const KEY: &'static str = "levee.event_gateway";
    const NAME: &'static str = "the event gateway";
    const LOGS_CHANGES: bool = false;

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn login(&self) -> PortLogin<'_> {
        PortLogin { follows_client_port: true, ..PortLogin::default() }
    }

    fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        let message = "levee.event_gateway needs JetStream on this server: add `jetstream {}`";
        config.jetstream.as_ref().map(drop).ok_or_else(|| ConfigError::Invalid(message.to_owned()))
    }

    fn check_reload(&self, new: &Self) -> Result<(), ConfigError> {
        // Every field is named, so that adding one forces a decision here.
        let Self {
            listen: _,
            tls: _,
            allowed_origins: _,
            allowed_hosts: _,
            allow_sinks: _,
            max_connections,
            max_open_streams,
        } = self;
        require_same_text("levee.event_gateway.max_connections", *max_connections, new.max_connections)?;
        require_same_text("levee.event_gateway.max_open_streams", *max_open_streams, new.max_open_streams)
    }
}

impl Config {
    /// The key and the value, if this server has a gateway. All that do must agree, because a trigger runs on its stream's leader.
    pub(crate) fn shared_aws_credentials(&self) -> Option<(&'static str, &[AwsCredentials])> {
        self.levee.event_gateway.as_ref().map(|_| (AWS_CREDENTIALS, self.levee.aws_credentials.as_slice()))
    }
}

pub(super) fn read(
    config: &mut Config,
    entry: &Entry,
    credentials: &mut Vec<AwsCredentials>,
) -> Result<EventGateway, Vec<Problem>> {
    let mut gateway = EventGateway::default();
    let count = |entry: &Entry| positive(entry).map(|count| count.min(u64::from(u32::MAX)) as usize);
    all_or_problems(each(block_of(entry, "levee.event_gateway")?, |entry, key| {
        let done = match key {
            "listen" => listen(entry, "0.0.0.0").map(|(host, port)| {
                gateway.listen = Listen { host, port: port.unwrap_or(DEFAULT_PORT) };
            }),
            "tls" => return tls::read(config, entry).map(|tls| gateway.tls = Some(tls)),
            "allowed_origins" => list(entry, "an origin such as https://app.example.com", Origin::parse)
                .map(|origins| gateway.allowed_origins = origins),
            "allowed_hosts" => list(entry, "a host name without a port, or *", host)
                .map(|hosts| gateway.allowed_hosts = hosts),
            "allow_sinks" => list(entry, "an address or a network such as 10.0.0.0/8", network)
                .map(|networks| gateway.allow_sinks = Some(networks)),
            "aws_credentials" => {
                return aws_credentials::read(config, entry, AWS_CREDENTIALS).map(|all| *credentials = all);
            }
            "max_connections" => count(entry).map(|max| gateway.max_connections = max),
            "max_open_streams" => count(entry).map(|max| gateway.max_open_streams = max),
            _ => other(config, entry, key, &[], &[], "levee.event_gateway."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(gateway)
}

fn list<T>(entry: &Entry, wanted: &str, parse: fn(&str) -> Option<T>) -> Read<Vec<T>> {
    let mut list = Vec::new();
    for (element, text) in texts(entry)? {
        list.push(parse(text).ok_or_else(|| element.problem(format!("expected {wanted}, found {text:?}")))?);
    }
    Ok(list)
}

fn host(text: &str) -> Option<String> {
    let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    (text == "*" || (is_name && !text.is_empty())).then(|| text.to_owned())
}

fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}
