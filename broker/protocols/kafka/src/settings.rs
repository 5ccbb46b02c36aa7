//! `levee { kafka {} }`

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use levee_config::frontends::{Field, FrontendBlock, NamedListener, PortLogin, ReadBlock, require_equal};
use levee_config::tls::Tls;
use levee_config::{Config, ConfigError, ConnectionTypes, Listen, Problem};
use levee_kafka_groups::limits::TRANSACTION_TIMEOUT_MS_MAX;
use levee_kafka_wire::permission::names_hash;
use levee_protocol::subject::Filter;
use levee_protocol::topic::PARTITIONS_MAX;

const DEFAULT_PORT: u16 = 9092;
const REPLICAS_MAX: i64 = 5;
const NAMED_LISTENERS_MAX: usize = 8;
const LISTENER_NAME_BYTES_MAX: usize = 32;
const TRANSACTION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);

/// The settings of the Kafka port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Settings {
    /// The port's address.
    pub(crate) listen: Listen,
    pub(crate) first: Listener,
    /// `listeners`, with their addresses.
    pub(crate) named: BTreeMap<String, (Listen, Listener)>,
    pub(crate) auto_create_topics: bool,
    pub(crate) default_partitions: i64,
    pub(crate) default_replicas: Option<i64>,
    pub(crate) cluster_id: Option<String>,
    pub(crate) max_transaction_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: Listen { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT },
            first: Listener::default(),
            named: BTreeMap::new(),
            auto_create_topics: true,
            default_partitions: 1,
            default_replicas: None,
            cluster_id: None,
            max_transaction_timeout: Duration::from_millis(TRANSACTION_TIMEOUT_MS_MAX as u64),
        }
    }
}

impl Settings {
    fn read_listener(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>> {
        let (name, entry) = (field.key, field.entry);
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        if !(1..=LISTENER_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_legal) {
            let rule =
                format!("a listener's name has 1 to {LISTENER_NAME_BYTES_MAX} letters, digits, `_` or `-`");
            return Err(entry.problem(rule).into());
        }
        let (mut listen, mut listener) = (None, Listener::default());
        field.block(|own| match own.key {
            "listen" => own.listen(DEFAULT_PORT).map(|address| listen = Some(address)),
            _ => listener.read(own),
        })?;
        let listen = listen.ok_or_else(|| entry.problem(format!("the listener {name:?} needs `listen`")))?;
        self.named.insert(name.to_owned(), (listen, listener));
        Ok(())
    }
}

/// What each port sets for itself, besides its address. A named one takes nothing from the first.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Listener {
    advertise: Option<Listen>,
    pub(crate) tls: Option<Tls>,
    /// Empty for none, whatever the server has.
    no_auth_user: Option<String>,
}

impl Listener {
    /// The host and port that its clients are sent to, if it is bound to this port of `listen`.
    pub(crate) fn advertised(&self, listen: &Listen, bound_port: u16) -> (String, u16) {
        let (host, port) =
            self.advertise.as_ref().map_or((&listen.host, bound_port), |to| (&to.host, to.port));
        if host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
            return (rustix::system::uname().nodename().to_string_lossy().into_owned(), port);
        }
        (host.clone(), port)
    }

    fn login(&self) -> PortLogin<'_> {
        PortLogin { authorization: None, no_auth_user: self.no_auth_user.as_deref() }
    }

    fn read(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>> {
        match field.key {
            "advertise" => self.advertise = Some(field.listen(DEFAULT_PORT)?),
            "tls" => self.tls = Some(field.tls()?),
            "no_auth_user" => self.no_auth_user = Some(field.text()?),
            _ => field.unknown()?,
        }
        Ok(())
    }
}

/// Refuses a permission that would have no effect, because in a deny list it would leave a group or a transactional id open.
fn check_permissions(config: &Config) -> Result<(), ConfigError> {
    for (login, account) in config.logins() {
        let Some(grant) = &login.permissions else { continue };
        let filters = grant.publish.allow.iter().chain(&grant.publish.deny);
        if let Some(filter) = filters.map(Filter::as_str).find(|filter| names_hash(filter)) {
            return Err(ConfigError::Invalid(format!(
                "the permission {filter:?} in account {account} would have no effect: in place of `~` and the hash, write the \
                 full name of the Kafka group or of that part of the transactional id, percent-encoded outside A-Za-z0-9_-"
            )));
        }
    }
    Ok(())
}

impl FrontendBlock for Settings {
    const KEY: &'static str = "levee.kafka";
    const NAME: &'static str = "Kafka clients";

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.first.tls.as_ref()
    }

    fn login(&self) -> PortLogin<'_> {
        self.first.login()
    }

    fn named_listeners(&self) -> Vec<NamedListener<'_>> {
        let named = self.named.iter().map(|(name, (listen, own))| NamedListener {
            name,
            listen,
            tls: own.tls.as_ref(),
            login: own.login(),
        });
        named.collect()
    }

    fn admits(types: ConnectionTypes) -> bool {
        types.kafka
    }

    fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        let refuse = |why: &str| Err(ConfigError::Invalid(format!("{}{why}", Self::KEY)));
        if config.jetstream.is_none() {
            return refuse(" needs JetStream on this server: add `jetstream {}`");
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
        if !TRANSACTION_TIMEOUTS.contains(&self.max_transaction_timeout) {
            return refuse(".max_transaction_timeout must be from 1s to 24h");
        }
        if self.named.len() > NAMED_LISTENERS_MAX {
            return refuse(&format!(" has more than {NAMED_LISTENERS_MAX} listeners"));
        }
        check_permissions(config)?;
        for port in config.frontend_ports().filter(|port| port.key == Self::KEY) {
            if let Some(name) = port.login.no_auth_user.filter(|name| !name.is_empty())
                && config.logins().all(|(login, _)| login.user != name)
            {
                let path = port.path();
                return Err(ConfigError::Invalid(format!(
                    "{path}.no_auth_user {name:?} is not a configured user"
                )));
            }
        }
        Ok(())
    }

    fn shared_settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("listeners", format!("{:?}", self.named.keys())),
            ("cluster_id", format!("{:?}", self.cluster_id)),
            ("auto_create_topics", self.auto_create_topics.to_string()),
            ("default_partitions", self.default_partitions.to_string()),
            ("default_replicas", format!("{:?}", self.default_replicas)),
            ("max_transaction_timeout", format!("{:?}", self.max_transaction_timeout)),
        ]
    }

    fn check_reload(&self, new: &Self) -> Result<(), ConfigError> {
        require_equal("levee.kafka.advertise", &self.first.advertise, &new.first.advertise)?;
        for (name, (_, old)) in &self.named {
            if let Some((_, new)) = new.named.get(name) {
                require_equal(
                    &format!("levee.kafka.listeners.{name}.advertise"),
                    &old.advertise,
                    &new.advertise,
                )?;
            }
        }
        require_equal("levee.kafka.cluster_id", &self.cluster_id, &new.cluster_id)
    }
}

impl ReadBlock for Settings {
    fn read(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>> {
        match field.key {
            "listen" => self.listen = field.listen(DEFAULT_PORT)?,
            "listeners" => field.block(|named| self.read_listener(named))?,
            "auto_create_topics" => self.auto_create_topics = field.boolean()?,
            "default_partitions" => self.default_partitions = field.integer()?,
            "default_replicas" => self.default_replicas = Some(field.integer()?),
            "cluster_id" => self.cluster_id = Some(field.text()?),
            "max_transaction_timeout" => self.max_transaction_timeout = field.duration()?,
            _ => self.first.read(field)?,
        }
        Ok(())
    }
}
