//! A configuration while its file and its flags are applied.

use std::path::PathBuf;
use std::time::Duration;

use crate::frontends::BlockReader;
use crate::grammar::Position;
use crate::tls::ClusterTls;
use crate::{Cluster, Config, ConfigError, Listen, Login, Route, operator};

/// A configuration being built, with the parts that are only final once both file and flags are applied.
pub(crate) struct Draft {
    pub(crate) config: Config,
    pub(crate) cluster: DraftCluster,
    pub(crate) operator: operator::parse::OperatorDraft,
    /// Kept apart from JetStream, which a later flag may turn on.
    pub(crate) store_dir: Option<PathBuf>,
    /// Whether JetStream is on as `levee serve`'s default, and neither the file nor a flag has mentioned it.
    pub(crate) has_default_jetstream: bool,
    /// Whether the file gives `jetstream { sync_interval }` a duration.
    pub(crate) has_sync_interval: bool,
    /// Only set if explicit: the default depends on `tls`, which a later flag may also enable.
    pub(crate) auth_timeout: Option<Duration>,
    /// Whether monitoring was given as a port alone, and listens where clients do.
    pub(crate) http_host_follows: bool,
    /// The position of `tls` in the file, unless flags replaced its certificates.
    pub(crate) tls_at: Option<Position>,
    /// The position of `websocket.tls` in the file.
    pub(crate) websocket_tls_at: Option<Position>,
    /// The positions of frontends' `tls` in the file, by the key of their block.
    pub(crate) frontend_tls_at: Vec<(&'static str, Position)>,
    pub(crate) readers: Vec<BlockReader>,
}

#[derive(Default)]
pub(crate) struct DraftCluster {
    pub(crate) name: Option<String>,
    pub(crate) host: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) routes: Vec<Route>,
    pub(crate) authorization: Option<Login>,
    pub(crate) auth_timeout: Option<Duration>,
    pub(crate) advertise: Option<String>,
    pub(crate) no_advertise: bool,
    pub(crate) tls: Option<Box<ClusterTls>>,
    pub(crate) tls_at: Option<Position>,
}

impl DraftCluster {
    pub(crate) fn listen(&mut self, (host, port): (String, Option<u16>)) {
        self.host = Some(host);
        self.port = port;
    }

    /// None without a port: as in nats-server, a name alone makes no cluster.
    fn finish(self) -> Result<Option<Cluster>, ConfigError> {
        let Some(port) = self.port else {
            if self.routes.is_empty() {
                return Ok(None);
            }
            let message = "solicited routes require cluster capabilities, e.g. --cluster or cluster.listen";
            return Err(ConfigError::Invalid(message.to_owned()));
        };
        let host = self.host.unwrap_or_else(|| "0.0.0.0".to_owned());
        Ok(Some(Cluster {
            name: self.name,
            listen: Listen { host, port },
            routes: self.routes,
            authorization: self.authorization,
            auth_timeout: self.auth_timeout.unwrap_or_else(|| Config::default().auth_timeout),
            advertise: self.advertise,
            no_advertise: self.no_advertise,
            tls: self.tls,
        }))
    }
}

impl Draft {
    pub(crate) fn new(mut config: Config) -> Self {
        let cluster = config.cluster.take().map_or_else(DraftCluster::default, |cluster| DraftCluster {
            name: cluster.name,
            host: Some(cluster.listen.host),
            port: Some(cluster.listen.port),
            routes: cluster.routes,
            authorization: cluster.authorization,
            auth_timeout: Some(cluster.auth_timeout),
            advertise: cluster.advertise,
            no_advertise: cluster.no_advertise,
            tls: cluster.tls,
            tls_at: None,
        });
        let store_dir = config.jetstream.as_ref().and_then(|jetstream| jetstream.store_dir.clone());
        Self {
            has_default_jetstream: config.jetstream == Config::levee_defaults().jetstream,
            config,
            cluster,
            operator: operator::parse::OperatorDraft::default(),
            store_dir,
            has_sync_interval: false,
            auth_timeout: None,
            http_host_follows: false,
            tls_at: None,
            websocket_tls_at: None,
            frontend_tls_at: Vec::new(),
            readers: Vec::new(),
        }
    }

    /// An empty name changes nothing: streams do not go to the working directory because a variable was not set.
    pub(crate) fn store_in(&mut self, dir: &str) {
        if !dir.is_empty() {
            self.store_dir = Some(dir.into());
        }
    }

    pub(crate) fn finish(mut self) -> Result<Config, ConfigError> {
        let mut config = self.config;
        if let Some(jetstream) = &mut config.jetstream {
            jetstream.store_dir = self.store_dir;
        }
        if self.http_host_follows {
            for monitoring in config.http.iter_mut().chain(&mut config.https) {
                monitoring.host.clone_from(&config.listen.host);
            }
        }
        let auth_timeout =
            config.tls.as_ref().map_or(config.auth_timeout, |tls| tls.timeout + Duration::from_secs(1));
        config.auth_timeout = self.auth_timeout.unwrap_or(auth_timeout);
        // A name alone makes no cluster, but must not contradict the cluster gateway's.
        if let Some(gateway) = &config.cluster_gateway {
            gateway
                .check_cluster_name(self.cluster.name.get_or_insert_with(|| gateway.name.clone()))
                .map_err(ConfigError::Invalid)?;
        }
        config.cluster = self.cluster.finish()?;
        config.expand_denied();
        if self.has_default_jetstream && config.file.is_some() {
            config.unmentioned_jetstream = config.jetstream.take().map(Box::new);
        }
        config.validate()?;
        config.check_permissions()?;
        if self.has_sync_interval {
            config.notes.extend(config.fsync_advice());
        }
        Ok(config)
    }
}
