//! The settings of the cluster gateway, from one reload to the next.

use std::time::Duration;

use levee_auth::users::{AuthConfig, Secret, User};
use levee_auth::{Authenticator, Credentials};
use levee_config::super_cluster::{ClusterGatewayConfig, RemoteCluster};
use levee_config::tls::RemoteTls;
use levee_config::{Config, Listen, Login};
use levee_protocol::ids::AccountName;
use levee_runtime::net::certificate::Certificate;

use super::documents::Connect;
use crate::nats::Sessions;
use crate::settings::NEVER;

/// The settings in effect.
pub(super) struct Settings {
    pub(super) config: ClusterGatewayConfig,
    pub(super) write_deadline: Duration,
    authenticator: Authenticator,
}

impl Settings {
    pub(super) fn new(gateway: &ClusterGatewayConfig, config: &Config, sessions: &Sessions) -> Self {
        let users = gateway.authorization.iter().map(|login| User {
            name: login.user.clone(),
            password: Secret::new(login.password.clone()),
            account: AccountName::global(),
            permissions: None,
        });
        let maps_certificates = gateway.tls.as_ref().is_some_and(|tls| tls.common.verify_and_map);
        let auth = AuthConfig { users: users.collect(), maps_certificates, ..AuthConfig::default() };
        let write_deadline = gateway.write_deadline.unwrap_or(config.write_deadline);
        Self {
            config: gateway.clone(),
            write_deadline: if gateway.keeps_slow_links { NEVER } else { write_deadline },
            authenticator: sessions.authenticator(auth),
        }
    }

    /// Authenticates a server that has dialed in. The error is for the log.
    pub(super) async fn authenticate(
        &self,
        connect: &Connect,
        certificate: Option<&Certificate>,
    ) -> Result<(), String> {
        if let Some(tls) = &self.config.tls {
            if !tls.common.pins(certificate) {
                return Err("its certificate is not pinned".to_owned());
            }
            // As in nats-server, one of the two options suffices if both are set.
            if tls.checks_known_urls {
                let mut urls = self.config.clusters.iter().flat_map(|cluster| &cluster.urls);
                if certificate.is_some_and(|own| urls.any(|url| own.names_host(&url.address.host))) {
                    return Ok(());
                }
                if !tls.common.verify_and_map {
                    return Err("its certificate names no host of `gateways`".to_owned());
                }
            }
        }
        if self.config.authorization.is_none() {
            return Ok(());
        }
        let credentials =
            Credentials { user: &connect.user, password: &connect.pass, ..Credentials::default() };
        let identity = self.authenticator.authenticate(credentials, certificate).await;
        identity
            .map(drop)
            .map_err(|rejection| format!("authentication error - User {:?}: {rejection}", connect.user))
    }

    /// Whether connections with this other cluster are allowed.
    pub(super) fn admits(&self, cluster: &str) -> bool {
        !self.config.rejects_unknown || self.config.remote(cluster).is_some()
    }

    /// The credentials for an address of a cluster: those of its URL, of another URL of the cluster, or this cluster's own.
    pub(super) fn login(&self, cluster: &str, address: &Listen) -> Option<&Login> {
        let urls = self.config.remote(cluster).map_or(&[][..], |remote| &remote.urls);
        let of_cluster = match urls.iter().find(|url| url.address == *address) {
            Some(url) => url.login.as_ref(),
            None => urls.iter().find_map(|url| url.login.as_ref()),
        };
        let own = self.config.authorization.as_ref();
        of_cluster.or_else(|| {
            let own = own?;
            if !Secret::new(own.password.clone()).is_hash() {
                return Some(own);
            }
            // The password of a hash may stand in a URL.
            let urls = self.config.clusters.iter().flat_map(|cluster| &cluster.urls);
            urls.filter_map(|url| url.login.as_ref()).find(|login| login.user == own.user)
        })
    }

    /// The TLS settings for dialing a cluster, if it is dialed with TLS.
    pub(super) fn dial_tls(&self, remote: Option<&RemoteCluster>) -> Option<RemoteTls> {
        let of_port = || {
            self.config
                .tls
                .as_ref()
                .map(|tls| RemoteTls { common: tls.common.clone(), insecure: tls.insecure })
        };
        remote.and_then(|remote| remote.tls.clone()).or_else(of_port)
    }
}
