//! `levee { kafka {} }`

use std::net::IpAddr;

use levee_config::frontends::{Field, FrontendBlock, ReadBlock, require_equal};
use levee_config::tls::Tls;
use levee_config::{Config, ConfigError, ConnectionTypes, Listen, Problem};
use levee_protocol::topic::PARTITIONS_MAX;

const DEFAULT_PORT: u16 = 9092;
const REPLICAS_MAX: i64 = 5;

/// The settings of the Kafka port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Settings {
    /// The port's address.
    pub listen: Listen,
    pub(crate) advertise: Option<Listen>,
    pub(crate) tls: Option<Tls>,
    pub(crate) no_auth_user: Option<String>,
    pub(crate) auto_create_topics: bool,
    pub(crate) default_partitions: i64,
    pub(crate) default_replicas: Option<i64>,
    pub(crate) cluster_id: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: Listen { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT },
            advertise: None,
            tls: None,
            no_auth_user: None,
            auto_create_topics: true,
            default_partitions: 1,
            default_replicas: None,
            cluster_id: None,
        }
    }
}

impl Settings {
    /// The host and port that clients are sent to, if the listener has this port.
    pub(crate) fn advertised(&self, bound_port: u16) -> (String, u16) {
        let (host, port) =
            self.advertise.as_ref().map_or((&self.listen.host, bound_port), |to| (&to.host, to.port));
        if host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
            return (rustix::system::uname().nodename().to_string_lossy().into_owned(), port);
        }
        (host.clone(), port)
    }
}

impl FrontendBlock for Settings {
    const KEY: &'static str = "levee.kafka";
    const NAME: &'static str = "Kafka clients";

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn admits(types: ConnectionTypes) -> bool {
        types.kafka
    }

    fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        let refuse = |why: &str| Err(ConfigError::Invalid(format!("{}{why}", Self::KEY)));
        if config.jetstream.is_none() {
            return refuse(" needs JetStream on this server");
        }
        if !(1..=PARTITIONS_MAX.into()).contains(&self.default_partitions) {
            return refuse(&format!(".default_partitions must be from 1 to {PARTITIONS_MAX}"));
        }
        if self.default_replicas.is_some_and(|replicas| !(1..=REPLICAS_MAX).contains(&replicas)) {
            return refuse(&format!(".default_replicas must be from 1 to {REPLICAS_MAX}"));
        }
        if self.cluster_id.as_ref().is_some_and(|id| !(1..=255).contains(&id.len())) {
            return refuse(".cluster_id must have 1 to 255 bytes");
        }
        match &self.no_auth_user {
            Some(name) if config.logins().all(|(login, _)| login.user != *name) => {
                refuse(&format!(".no_auth_user {name:?} is not a configured user"))
            }
            _ => Ok(()),
        }
    }

    fn check_reload(&self, new: &Self) -> Result<(), ConfigError> {
        require_equal("levee.kafka.advertise", &self.advertise, &new.advertise)?;
        require_equal("levee.kafka.cluster_id", &self.cluster_id, &new.cluster_id)
    }
}

impl ReadBlock for Settings {
    fn read(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>> {
        match field.key {
            "listen" => self.listen = field.listen(DEFAULT_PORT)?,
            "advertise" => self.advertise = Some(field.listen(DEFAULT_PORT)?),
            "tls" => self.tls = Some(field.tls()?),
            "no_auth_user" => self.no_auth_user = Some(field.text()?),
            "auto_create_topics" => self.auto_create_topics = field.boolean()?,
            "default_partitions" => self.default_partitions = field.integer()?,
            "default_replicas" => self.default_replicas = Some(field.integer()?),
            "cluster_id" => self.cluster_id = Some(field.text()?),
            _ => field.unknown()?,
        }
        Ok(())
    }
}
