//! Parses `mqtt {}`: the port for MQTT clients, and how their state is stored.

use std::time::Duration;

use levee_config::frontends::{
    FrontendBlock, PortLogin, check_tls_reload, port_authorization, require_same_text,
};
use levee_config::grammar::{Entry, Problem};
use levee_config::options::{self, Read, all_or_problems, block_of, boolean, each, integer, optional};
use levee_config::tls::{self, Tls};
use levee_config::{Authorization, Config, ConfigError, ConnectionTypes, Listen};

/// Settings of the MQTT listener. They also apply to MQTT clients of the WebSocket port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Settings {
    /// The listen address. Default host: `0.0.0.0`. Port 0 selects a free port.
    pub(crate) listen: Listen,
    /// TLS from the first byte. Default: none.
    pub(crate) tls: Option<Tls>,
    /// Authentication that overrides that of the client port. Default: no override.
    pub(crate) authorization: Authorization,
    /// Time allowed for CONNECT when authentication is required. Default: as on the client port.
    pub(crate) auth_timeout: Option<Duration>,
    /// The user for clients without credentials. Default: as on the client port.
    pub(crate) no_auth_user: Option<String>,
    /// Time until an unacknowledged message is sent again. Default: 30 s.
    pub(crate) ack_wait: Duration,
    /// Unacknowledged messages per session, and per shared subscription. Default: 1024.
    pub(crate) max_ack_pending: u16,
    /// Filters per session. Default: 20,000.
    pub(crate) max_filters: usize,
    /// Replicas of the streams when they are created. Default: up to 3, by the size of the cluster.
    pub(crate) stream_replicas: Option<usize>,
    /// Time after which the queue of an absent client is dropped. Default: never.
    pub(crate) consumer_inactive_threshold: Option<Duration>,
    /// The JetStream domain with the streams, which must be this server's. Default: none.
    pub(crate) js_domain: Option<String>,
    /// How long a request to the streams may take. Default: 5 s.
    pub(crate) js_api_timeout: Duration,
    /// Whether a QoS 2 publish closes its connection. Default: no.
    pub(crate) reject_qos2_publish: bool,
    /// Whether a subscription that asks for QoS 2 gets QoS 1. Default: no.
    pub(crate) downgrade_qos2_subscribe: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: Listen { host: "0.0.0.0".to_owned(), port: 0 },
            tls: None,
            authorization: Authorization::Open,
            auth_timeout: None,
            no_auth_user: None,
            ack_wait: Duration::from_secs(30),
            max_ack_pending: 1024,
            max_filters: 20_000,
            stream_replicas: None,
            consumer_inactive_threshold: None,
            js_domain: None,
            js_api_timeout: Duration::from_secs(5),
            reject_qos2_publish: false,
            downgrade_qos2_subscribe: false,
        }
    }
}

impl FrontendBlock for Settings {
    const KEY: &'static str = "mqtt";
    const NAME: &'static str = "MQTT";
    const PURPOSE: &'static str = "MQTT clients";
    const RELOAD_NAME: &'static str = "MQTT";

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn login(&self) -> PortLogin<'_> {
        let (authorization, no_auth_user) = (Some(&self.authorization), self.no_auth_user.as_deref());
        PortLogin { authorization, no_auth_user }
    }

    fn admits(types: ConnectionTypes) -> bool {
        types.mqtt
    }

    fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        validate(self, config).map_err(ConfigError::Invalid)
    }

    /// The errors have nats-server's names.
    fn check_reload(&self, new: &Self) -> Result<(), ConfigError> {
        require_same_text("MQTT listen", &self.listen, &new.listen)?;
        check_tls_reload("MQTT TLSConfig", self.tls.as_ref(), new.tls.as_ref())
    }
}

const NO_EFFECT: &[(&str, &str)] = &[
    ("consumer_replicas", "consumers are replicated with their stream"),
    ("consumer_memory_storage", "consumers are stored with their stream"),
];

const REPLICAS_MAX: usize = 5;
const FILTERS_MAX: usize = 100_000;

/// Reads the block. As on nats-server, there is no port if none is named.
pub(crate) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let (mut mqtt, mut port, default) = (Settings::default(), None, Settings::default());
    all_or_problems(each(block_of(entry, "mqtt")?, |entry, key| {
        let done = match key {
            "listen" => options::listen(entry, "0.0.0.0").map(|listen| (mqtt.listen.host, port) = listen),
            "host" | "net" => options::host(entry).map(|host| mqtt.listen.host = host),
            "port" => options::port(entry).map(|asked| port = asked),
            "tls" => {
                mqtt.tls = Some(tls::read(config, entry)?);
                Ok(())
            }
            "authorization" | "authentication" => {
                (mqtt.authorization, mqtt.auth_timeout) = port_authorization(config, "mqtt", entry)?;
                Ok(())
            }
            "no_auth_user" => optional(entry).map(|user| mqtt.no_auth_user = user),
            "ack_wait" | "ackwait" => {
                options::duration_or(default.ack_wait, &mut config.warnings, entry, key)
                    .map(|wait| mqtt.ack_wait = wait)
            }
            "max_ack_pending" | "max_pending" | "max_inflight" => up_to(entry, u16::MAX.into())
                .map(|max| mqtt.max_ack_pending = max.map_or(default.max_ack_pending, |max| max as u16)),
            "max_filters" => {
                up_to(entry, FILTERS_MAX).map(|max| mqtt.max_filters = max.unwrap_or(default.max_filters))
            }
            "stream_replicas" => up_to(entry, REPLICAS_MAX).map(|replicas| mqtt.stream_replicas = replicas),
            "consumer_inactive_threshold" | "consumer_auto_cleanup" => {
                options::duration(&mut config.warnings, entry, key)
                    .map(|idle| mqtt.consumer_inactive_threshold = Some(idle).filter(|idle| !idle.is_zero()))
            }
            "js_domain" => optional(entry).map(|domain| mqtt.js_domain = domain),
            "js_api_timeout" | "api_timeout" => {
                options::duration_or(default.js_api_timeout, &mut config.warnings, entry, key)
                    .map(|timeout| mqtt.js_api_timeout = timeout)
            }
            "reject_qos2_publish" => boolean(entry).map(|on| mqtt.reject_qos2_publish = on),
            "downgrade_qos2_subscribe" => boolean(entry).map(|on| mqtt.downgrade_qos2_subscribe = on),
            _ => options::other(config, entry, key, NO_EFFECT, &[], "mqtt."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let Some(port) = port else {
        config.notes.push(format!("{}: mqtt names no port, so there is none", entry.at));
        return Ok(());
    };
    mqtt.listen.port = port;
    config.frontends.insert(mqtt);
    Ok(())
}

/// A count; 0 selects the default.
fn up_to(entry: &Entry, max: usize) -> Read<Option<usize>> {
    let count = usize::try_from(integer(entry)?).ok().filter(|count| *count <= max);
    let count = count.ok_or_else(|| entry.problem(format!("{} must be between 0 and {max}", entry.key)))?;
    Ok(Some(count).filter(|count| *count > 0))
}

/// Checks the block against the rest of the configuration.
fn validate(mqtt: &Settings, config: &Config) -> Result<(), String> {
    if config.cluster.is_none() && config.jetstream.is_none() {
        return Err(
            "mqtt requires JetStream to be enabled if running in standalone mode: add `jetstream {}`"
                .to_owned(),
        );
    }
    if config.cluster.is_none() && mqtt.stream_replicas.is_some_and(|replicas| replicas > 1) {
        return Err("mqtt.stream_replicas above 1 requires a cluster".to_owned());
    }
    if mqtt.listen.port != 0 && mqtt.listen == config.listen {
        return Err(format!("clients and MQTT can not both listen on {}", config.listen));
    }
    if mqtt.js_domain.is_some()
        && mqtt.js_domain != config.jetstream.as_ref().and_then(|own| own.domain.clone())
    {
        return Err(
            "mqtt.js_domain is not supported yet, unless it names this server's jetstream.domain".to_owned()
        );
    }
    let has_users =
        config.logins().next().is_some() && !matches!(config.authorization, Authorization::User(_));
    if mqtt.authorization != Authorization::Open && has_users {
        return Err("mqtt authentication user or token not compatible with presence of users".to_owned());
    }
    match &mqtt.no_auth_user {
        Some(guest) if config.logins().all(|(login, _)| login.user != *guest) => Err(format!(
            "no_auth_user: \"{guest}\" not present as user or nkey in authorization block or account configuration"
        )),
        _ => Ok(()),
    }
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
        let readers = vec![BlockReader::new(Settings::KEY, read)];
        Config::load_with(Config::levee_defaults(), &flags, &File(text.to_owned()), readers)
    }

    #[test]
    fn the_block_belongs_at_the_top_level() {
        let refusal = load("levee { mqtt { port: 1883 } }").unwrap_err().to_string();

        assert!(refusal.contains("mqtt belongs at the top level"), "{refusal}");
    }
}
