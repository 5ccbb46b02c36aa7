//! Decides which options can be reloaded. A change to any other option fails the whole reload, with
//! nats-server's name for that option.

use std::fmt::{Debug, Display};
use std::path::PathBuf;
use std::sync::Arc;

use levee_protocol::time::Timestamp;

use super::levee::Links;
use super::super_cluster::ClusterGatewayConfig;
use super::tls::Tls;
use super::{
    Authorization, Cluster, Config, ConfigError, Encryption, JetStream, Listen, Log, WebSocket,
    format_duration,
};

/// The active configuration of a node.
#[derive(Debug, Default)]
pub struct ActiveConfig {
    /// The configuration.
    pub config: Arc<Config>,
    /// When it was read.
    pub since: Timestamp,
}

impl Config {
    /// Checks that a node started with this configuration can reload `new`. Fails on the first option that
    /// cannot change.
    pub fn may_become(&self, new: &Self) -> Result<(), ConfigError> {
        // Every field is named, so that adding one forces a decision here.
        let Self {
            server_name,
            server_tags: _,
            server_metadata: _,
            listen,
            client_advertise: _,
            http,
            https,
            http_base_path,
            tls,
            allow_non_tls,
            websocket,
            authorization: _,
            has_authorization: _,
            accounts: _,
            operator,
            auth_callout: _,
            mappings: _,
            system_account,
            no_auth_user: _,
            auth_timeout: _,
            max_payload: _,
            max_control_line: _,
            max_pending: _,
            max_connections: _,
            max_subscriptions: _,
            max_subscription_tokens: _,
            ping_interval: _,
            ping_max: _,
            write_deadline: _,
            keeps_slow_clients: _,
            lame_duck_duration: _,
            lame_duck_grace_period: _,
            cluster,
            cluster_gateway,
            leafnodes,
            jetstream,
            unmentioned_jetstream: _,
            strictness: _,
            levee,
            frontends: _,
            log: _,
            pid_file,
            ports_file_dir,
            file: _,
            warnings: _,
            notes: _,
        } = self;
        require_same_text("ServerName", text(server_name), text(&new.server_name))?;
        require_same_text("Host", &listen.host, &new.listen.host)?;
        require_same_text("Port", listen.port, new.listen.port)?;
        require_same_text("HTTPPort", text(http), text(&new.http))?;
        require_same_text("HTTPSPort", text(https), text(&new.https))?;
        require_same_text("HTTPBasePath", http_base_path, &new.http_base_path)?;
        require_same_text("TLSConfig", on_or_off(tls.as_ref()), on_or_off(new.tls.as_ref()))?;
        require_same_text("AllowNonTLS", allow_non_tls, new.allow_non_tls)?;
        require_equal("Websocket", &fixed_part(websocket), &fixed_part(&new.websocket))?;
        let [old_tls, new_tls] = [websocket, &new.websocket].map(|port| port.as_ref()?.tls.as_ref());
        check_tls_reload("Websocket TLSConfig", old_tls, new_tls)?;
        self.check_frontend_reload(new)?;
        require_same_text("SystemAccount", text(system_account), text(&new.system_account))?;
        let [old_operator, new_operator] =
            [operator, &new.operator].map(|mode| mode.as_ref().map(|mode| (&mode.trust, &mode.resolver)));
        require_equal("TrustedOperators and AccountResolver", &old_operator, &new_operator)?;
        check_cluster_reload(cluster.as_ref(), new.cluster.as_ref())?;
        check_gateway_reload(cluster_gateway.as_deref(), new.cluster_gateway.as_deref())?;
        require_same_text("LeafNode listen", text(&leafnodes.listen), text(&new.leafnodes.listen))?;
        check_jetstream_reload(jetstream.as_ref(), new.jetstream.as_ref())?;
        check_links_reload(levee.links.as_ref(), new.levee.links.as_ref())?;
        let [old_timeout, new_timeout] =
            [levee, &new.levee].map(|levee| format_duration(levee.failure_timeout));
        require_same_text("levee.failure_timeout", old_timeout, new_timeout)?;
        require_same_text("levee.cache_size", levee.cache_bytes, new.levee.cache_bytes)?;
        require_same_text("levee.catch_up_log_size", levee.catch_up_log_bytes, new.levee.catch_up_log_bytes)?;
        let [old_age, new_age] = [levee, &new.levee].map(|levee| format_duration(levee.catch_up_log_age));
        require_same_text("levee.catch_up_log_age", old_age, new_age)?;
        require_equal("levee.opentelemetry", &levee.opentelemetry, &new.levee.opentelemetry)?;
        require_equal("levee.tiering", &levee.tiering, &new.levee.tiering)?;
        require_equal("levee.tiering.grace_period", &levee.tier_grace_period, &new.levee.tier_grace_period)?;
        require_same_text("PidFile", path(pid_file), path(&new.pid_file))?;
        require_same_text("PortsFileDir", path(ports_file_dir), path(&new.ports_file_dir))
    }

    /// Lists the reloadable options that differ in `new`, for the log.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<String> {
        let values = |config: &Self| {
            let Log { debug, trace, time, utc, .. } = config.log;
            let jetstream = config.jetstream.as_ref();
            [
                ("server_tags", config.server_tags.join(", ")),
                ("client_advertise", text(&config.client_advertise)),
                ("jetstream.max_file", text(&jetstream.and_then(|jetstream| jetstream.max_storage))),
                ("jetstream.max_mem", text(&jetstream.and_then(|jetstream| jetstream.max_memory))),
                ("debug", debug.to_string()),
                ("trace", trace.to_string()),
                ("logtime", time.to_string()),
                ("logtime_utc", utc.to_string()),
                ("log_file", path(&config.log.file)),
                ("max_connections", text(&config.max_connections)),
                ("max_subscriptions", text(&config.max_subscriptions)),
                ("max_payload", config.max_payload.to_string()),
                ("max_pending", config.max_pending.to_string()),
                ("max_control_line", config.max_control_line.to_string()),
                ("ping_interval", format_duration(config.ping_interval)),
                ("ping_max", config.ping_max.to_string()),
                ("write_deadline", format_duration(config.write_deadline)),
                ("lame_duck_duration", format_duration(config.lame_duck_duration)),
                ("lame_duck_grace_period", format_duration(config.lame_duck_grace_period)),
                (
                    "levee.auto_finalize",
                    config.levee.auto_finalize.map_or_else(|| "off".to_owned(), format_duration),
                ),
                ("levee.backup_max_age", format_duration(config.levee.backup_max_age)),
                ("levee.balance_leaders", config.levee.balance_leaders.to_string()),
                ("levee.catch_up_snapshot_rate", config.levee.catch_up_snapshot_rate.to_string()),
                (
                    "levee.console",
                    if config.levee.names_console { config.levee.console.name() } else { "default" }
                        .to_owned(),
                ),
                ("levee.log_format", config.log.format.to_string()),
                ("levee.low_memory_refuses_subjects", config.levee.low_memory_refuses_subjects.to_string()),
                ("levee.require_store_marker", config.levee.require_store_marker.to_string()),
                ("levee.scrub.interval", format_duration(config.levee.scrub.interval.unwrap_or_default())),
                ("levee.scrub.rate", config.levee.scrub.rate.to_string()),
                ("levee.metrics.max_streams", config.levee.metrics.max_streams.to_string()),
                ("levee.metrics.max_consumers", config.levee.metrics.max_consumers.to_string()),
            ]
        };
        let changed = values(self).into_iter().zip(values(new)).filter(|(old, new)| old != new);
        let mut changes: Vec<String> =
            changed.map(|(_, (name, value))| format!("{name} = {value}")).collect();
        let limits =
            |config: &Self| config.jetstream.as_ref().map(|jetstream| (jetstream.limits, jetstream.batches));
        // These blocks are logged by name only: their contents do not belong in the log.
        let blocks = [
            (
                "authorization",
                self.authorization != new.authorization || self.no_auth_user != new.no_auth_user,
            ),
            ("auth_callout", self.auth_callout != new.auth_callout),
            ("accounts", self.accounts != new.accounts),
            ("levee.account_access", self.levee.account_access != new.levee.account_access),
            ("levee.default_fsync or levee.require_fsync", self.levee.fsync != new.levee.fsync),
            ("levee.removed_accounts", self.levee.removed_accounts != new.levee.removed_accounts),
            ("mappings", self.mappings != new.mappings),
            ("tls", self.tls != new.tls),
            ("websocket", self.websocket != new.websocket),
            ("jetstream.limits", limits(self) != limits(new)),
            ("jetstream.strict", self.strictness != new.strictness),
            ("cluster", self.cluster != new.cluster),
            ("gateway", self.cluster_gateway != new.cluster_gateway),
            ("leafnodes", self.leafnodes != new.leafnodes),
            ("levee.links", self.levee.links != new.levee.links),
        ];
        changes.extend(blocks.iter().filter(|(_, is)| *is).map(|(name, _)| (*name).to_owned()));
        changes.extend(self.changed_frontends(new).into_iter().map(str::to_owned));
        changes
    }
}

fn check_cluster_reload(old: Option<&Cluster>, new: Option<&Cluster>) -> Result<(), ConfigError> {
    let listen = |cluster: Option<&Cluster>| cluster.map(|cluster| cluster.listen.clone());
    let host = |listen: Option<Listen>| listen.map(|listen| listen.host).unwrap_or_default();
    let port = |listen: Option<Listen>| text(&listen.map(|listen| listen.port));
    require_same_text("cluster host", host(listen(old)), host(listen(new)))?;
    require_same_text("cluster port", port(listen(old)), port(listen(new)))?;
    let Some((old, new)) = old.zip(new) else { return Ok(()) };
    let Cluster {
        name,
        listen: _,
        routes: _,
        authorization: _,
        auth_timeout: _,
        advertise,
        no_advertise: _,
        tls,
    } = old;
    require_same_text("cluster name", text(name), text(&new.name))?;
    let [old_tls, new_tls] = [tls, &new.tls].map(|tls| tls.as_ref().map(|tls| &tls.common));
    check_tls_reload("cluster TLSConfig", old_tls, new_tls)?;
    require_same_text("cluster advertise", text(advertise), text(&new.advertise))
}

fn check_gateway_reload(
    old: Option<&ClusterGatewayConfig>,
    new: Option<&ClusterGatewayConfig>,
) -> Result<(), ConfigError> {
    require_same_text("Gateway", old.is_some(), new.is_some())?;
    let Some((old, new)) = old.zip(new) else { return Ok(()) };
    require_same_text("Gateway name", &old.name, &new.name)?;
    require_same_text("Gateway listen", &old.listen, &new.listen)?;
    require_same_text("Gateway advertise", text(&old.advertise), text(&new.advertise))?;
    let [old_tls, new_tls] = [old, new].map(|gateway| gateway.tls.as_ref().map(|tls| &tls.common));
    check_tls_reload("Gateway TLSConfig", old_tls, new_tls)
}

fn check_jetstream_reload(old: Option<&JetStream>, new: Option<&JetStream>) -> Result<(), ConfigError> {
    require_same_text("JetStream", old.is_some(), new.is_some())?;
    let Some((old, new)) = old.zip(new) else { return Ok(()) };
    let JetStream {
        store_dir: _,
        max_memory: _,
        max_storage,
        domain,
        unique_tag,
        sync_interval: _,
        batches: _,
        limits: _,
        encryption,
    } = old;
    require_same_text("StoreDir", old.data_dir().display(), new.data_dir().display())?;
    if new.max_storage.is_none() {
        // The default depends on the space that was free at the start.
        require_same_text("JetStreamMaxStore", text(max_storage), "")?;
    }
    require_same_text("JetStreamDomain", text(domain), text(&new.domain))?;
    require_same_text("JetStreamUniqueTag", text(unique_tag), text(&new.unique_tag))?;
    check_encryption_reload(encryption.as_ref(), new.encryption.as_ref())
}

/// `prev_key` matters only at the start, so a reload may remove it.
fn check_encryption_reload(old: Option<&Encryption>, new: Option<&Encryption>) -> Result<(), ConfigError> {
    if old.map(|old| &old.key) != new.map(|new| &new.key) {
        let masked = |encryption: Option<&Encryption>| encryption.map_or("", |_| "[masked]");
        return Err(refused("JetStreamKey", masked(old), masked(new)));
    }
    old.zip(new).map_or(Ok(()), |(old, new)| require_same_text("JetStreamCipher", old.cipher, new.cipher))
}

fn check_links_reload(old: Option<&Links>, new: Option<&Links>) -> Result<(), ConfigError> {
    require_same_text("levee.links", old.is_some(), new.is_some())?;
    let Some((old, new)) = old.zip(new) else { return Ok(()) };
    let Links { listen, tls, remotes: _ } = old;
    require_same_text("levee.links.listen", text(listen), text(&new.listen))?;
    check_tls_reload("levee.links.tls", Some(tls), Some(&new.tls))
}

/// The rule for a port whose open connections are not checked again: TLS stays on or off, and no key loses its access.
pub fn check_tls_reload(field: &str, old: Option<&Tls>, new: Option<&Tls>) -> Result<(), ConfigError> {
    require_same_text(field, on_or_off(old), on_or_off(new))?;
    let Some((old, new)) = old.zip(new).map(|(old, new)| (&old.pinned_certs, &new.pinned_certs)) else {
        return Ok(());
    };
    if new.is_empty() || (!old.is_empty() && old.is_subset(new)) {
        return Ok(());
    }
    Err(ConfigError::Invalid(format!(
        "config reload not supported for {field}: `pinned_certs` would exclude keys that open connections may have; restart the server"
    )))
}

fn on_or_off(tls: Option<&Tls>) -> &'static str {
    if tls.is_some() { "enabled" } else { "disabled" }
}

/// The non-reloadable WebSocket settings: all but authentication, TLS and the ping interval.
fn fixed_part(websocket: &Option<WebSocket>) -> Option<WebSocket> {
    let websocket = websocket.clone()?;
    Some(WebSocket {
        authorization: Authorization::Open,
        auth_timeout: None,
        no_auth_user: None,
        ping_interval: None,
        tls: None,
        ..websocket
    })
}

/// Requires an unchanged value, compared by its displayed form.
pub fn require_same_text(field: &str, old: impl Display, new: impl Display) -> Result<(), ConfigError> {
    let (old, new) = (old.to_string(), new.to_string());
    if old == new { Ok(()) } else { Err(refused(field, &old, &new)) }
}

/// Requires an unchanged value, compared with `PartialEq` because its displayed form is incomplete.
pub fn require_equal<T: Debug + PartialEq>(field: &str, old: &T, new: &T) -> Result<(), ConfigError> {
    if old == new { Ok(()) } else { Err(refused(field, &format!("{old:?}"), &format!("{new:?}"))) }
}

/// Builds the error with nats-server's text.
fn refused(field: &str, old: &str, new: &str) -> ConfigError {
    ConfigError::Invalid(format!("config reload not supported for {field}: old={old}, new={new}"))
}

fn text(value: &Option<impl ToString>) -> String {
    value.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn path(path: &Option<PathBuf>) -> String {
    path.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Login;

    fn login(password: &str) -> Authorization {
        Authorization::User(Login::unrestricted("ann".to_owned(), password.to_owned()))
    }

    #[test]
    fn non_reloadable_changes_fail_with_nats_server_errors() {
        let old = Config { server_name: Some("a".to_owned()), ..Config::default() };
        let check = |new: Config, expected: &str| {
            let refusal = old.may_become(&new).unwrap_err().to_string();
            assert_eq!(refusal, format!("config reload not supported for {expected}"));
        };
        let listen = |host: &str, port| Listen { host: host.to_owned(), port };

        check(Config { server_name: Some("b".to_owned()), ..old.clone() }, "ServerName: old=a, new=b");
        check(Config { listen: listen("::", 4222), ..old.clone() }, "Host: old=0.0.0.0, new=::");
        check(Config { listen: listen("0.0.0.0", 1), ..old.clone() }, "Port: old=4222, new=1");
        check(Config { http_base_path: "/x".to_owned(), ..old.clone() }, "HTTPBasePath: old=, new=/x");
        check(
            Config { jetstream: Some(JetStream::default()), ..old.clone() },
            "JetStream: old=false, new=true",
        );
    }

    #[test]
    fn websocket_credentials_are_reloadable_but_compression_is_not() {
        let config = |password: &str, compression| {
            let websocket = WebSocket { authorization: login(password), compression, ..WebSocket::default() };
            Config { websocket: Some(websocket), ..Config::default() }
        };
        let old = config("secret", false);

        assert_eq!(old.may_become(&config("other", false)), Ok(()));
        let refusal = old.may_become(&config("other", true)).unwrap_err().to_string();
        assert!(refusal.starts_with("config reload not supported for Websocket: old="), "{refusal}");
        assert!(!refusal.contains("secret") && !refusal.contains("other"), "{refusal}");
    }

    #[test]
    fn tls_stays_on_or_off_and_only_the_client_port_may_lose_pinned_keys() {
        let pinning = |keys: &str| {
            Some(Tls { pinned_certs: keys.chars().map(String::from).collect(), ..Tls::default() })
        };
        let of_clients = |tls| Config { tls, ..Config::default() };
        let of_websocket =
            |tls| Config { websocket: Some(WebSocket { tls, ..WebSocket::default() }), ..Config::default() };
        let may_pin = |old, new| of_websocket(pinning(old)).may_become(&of_websocket(pinning(new))).is_ok();

        assert_eq!(
            of_clients(pinning("")).may_become(&of_clients(None)).unwrap_err().to_string(),
            "config reload not supported for TLSConfig: old=enabled, new=disabled"
        );
        assert!(of_websocket(None).may_become(&of_websocket(pinning(""))).is_err());
        assert_eq!(of_clients(pinning("ab")).may_become(&of_clients(pinning("b"))), Ok(()));
        assert!(may_pin("a", "ab") && may_pin("a", ""));
        assert!(!may_pin("ab", "b") && !may_pin("", "a"));
    }

    #[test]
    fn changes_are_listed_without_secrets() {
        let old = Config { authorization: login("secret"), ..Config::default() };
        let new = Config { authorization: login("other"), max_payload: 10, ping_max: 3, ..Config::default() };

        assert_eq!(old.may_become(&new), Ok(()));
        assert_eq!(old.changes(&new), ["max_payload = 10", "ping_max = 3", "authorization"]);
        assert!(new.changes(&new).is_empty());
    }
}
