//! `levee { event_gateway {} }`: the HTTP port for CloudEvents, and the addresses that its webhooks may have.

mod aws_credentials;

use std::fmt::Debug;

use levee_config::frontends::{FrontendBlock, require_same_text};
use levee_config::grammar::{Entry, Problem};
use levee_config::options::{Read, all_or_problems, block_of, each, listen, other, positive, texts};
use levee_config::tls::{self, Tls};
use levee_config::{Config, ConfigError, Listen, Origin};
use levee_events::sink::Network;

pub(crate) use self::aws_credentials::AwsCredentials;

const DEFAULT_PORT: u16 = 8080;
const AWS_CREDENTIALS: &str = "levee.event_gateway.aws_credentials";

/// The gateway's block of the configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GatewayBlock {
    /// Default: `127.0.0.1:8080`.
    pub listen: Listen,
    /// Default: plain HTTP.
    pub tls: Option<Tls>,
    /// The web pages of other origins that may use it. Default: none.
    pub(crate) allowed_origins: Vec<Origin>,
    /// The names under which it serves requests without credentials, besides those that public DNS can not have. Default: none.
    pub(crate) allowed_hosts: Vec<String>,
    /// The only networks that webhooks may be in. Default: `public`.
    pub(crate) allow_sinks: Option<Vec<Network>>,
    /// The limit on HTTP connections. Default: 8192.
    pub(crate) max_connections: usize,
    /// The limit on open event streams and WebSockets. Default: 4096.
    pub(crate) max_open_streams: usize,
    /// The renewed AWS credentials that triggers may use. Default: none.
    pub(crate) aws_credentials: Vec<AwsCredentials>,
}

impl Default for GatewayBlock {
    fn default() -> Self {
        Self {
            listen: Listen { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT },
            tls: None,
            allowed_origins: Vec::new(),
            allowed_hosts: Vec::new(),
            allow_sinks: None,
            max_connections: 8192,
            max_open_streams: 4096,
            aws_credentials: Vec::new(),
        }
    }
}

impl FrontendBlock for GatewayBlock {
    const KEY: &'static str = "levee.event_gateway";
    const NAME: &'static str = "the event gateway";

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        let message = "levee.event_gateway needs JetStream on this server: add `jetstream {}`";
        config.jetstream.as_ref().map(drop).ok_or_else(|| ConfigError::Invalid(message.to_owned()))
    }

    /// All servers that have a gateway must agree, because a trigger runs on its stream's leader.
    fn shared_lists(&self) -> Vec<(&'static str, Vec<&dyn Debug>)> {
        vec![("aws_credentials", self.aws_credentials.iter().map(|one| one as &dyn Debug).collect())]
    }

    fn changes(&self, new: &Self) -> Vec<&'static str> {
        if self.aws_credentials == new.aws_credentials { Vec::new() } else { vec![AWS_CREDENTIALS] }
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
            aws_credentials: _,
        } = self;
        require_same_text("levee.event_gateway.max_connections", *max_connections, new.max_connections)?;
        require_same_text("levee.event_gateway.max_open_streams", *max_open_streams, new.max_open_streams)
    }
}

pub(crate) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let mut gateway = GatewayBlock::default();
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
            "allow_sinks" => {
                list(entry, "public, an address or a network such as 10.0.0.0/8", Network::parse)
                    .map(|networks| gateway.allow_sinks = Some(networks))
            }
            "aws_credentials" => {
                return aws_credentials::read(config, entry, AWS_CREDENTIALS)
                    .map(|all| gateway.aws_credentials = all);
            }
            "max_connections" => count(entry).map(|max| gateway.max_connections = max),
            "max_open_streams" => count(entry).map(|max| gateway.max_open_streams = max),
            _ => other(config, entry, key, &[], &[], "levee.event_gateway."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    config.frontends.insert(gateway);
    Ok(())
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

#[cfg(test)]
mod tests {
    use levee_config::frontends::BlockReader;
    use levee_config::{Flags, Source};

    use super::*;

    struct File(String);

    impl Source for File {
        fn read(&self, _: &str) -> Result<Vec<u8>, String> {
            Ok(self.0.clone().into_bytes())
        }

        fn variable(&self, _: &str) -> Option<String> {
            None
        }
    }

    fn load(text: &str) -> Result<Config, ConfigError> {
        let flags = Flags::parse(["--config=c.conf".to_owned()]).unwrap();
        let readers = vec![BlockReader::new(GatewayBlock::KEY, read)];
        Config::load_with(Config::default(), &flags, &File(format!("jetstream {{}}\n{text}")), readers)
    }

    #[test]
    fn aws_credentials_are_shared_in_any_order_and_their_change_is_logged() {
        let with = |names: [&str; 2]| {
            let list = names.map(|name| format!("{{ name: {name}, file: f, accounts: [A] }}")).join(", ");
            load(&format!("levee {{ event_gateway {{ aws_credentials: [{list}] }} }}")).unwrap()
        };
        let shared = |names| with(names).shared_settings()[AWS_CREDENTIALS];

        assert_eq!(shared(["a", "b"]), shared(["b", "a"]));
        assert_ne!(shared(["a", "b"]), shared(["a", "c"]));
        assert_eq!(with(["a", "b"]).changes(&with(["a", "c"])), [AWS_CREDENTIALS]);
    }
}
