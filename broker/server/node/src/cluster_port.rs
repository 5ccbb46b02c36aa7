//! Serves the cluster port, and warns if it is exposed without authentication.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_auth::keyring;
use levee_cluster::{Peers, RouteTls};
use levee_config::{ActiveConfig, Cluster};
use levee_raft::GrpcTransport;
use levee_runtime::net::tcp;
use levee_runtime::tasks;

use super::StartError;

/// Reads the certificates of `cluster { tls }`, if there is such a block.
pub(super) fn open_tls(
    active_config: &Arc<ArcSwap<ActiveConfig>>,
) -> Result<Option<Arc<RouteTls>>, StartError> {
    let config = Arc::clone(&active_config.load().config);
    let settings = config.cluster.as_ref().and_then(|cluster| cluster.tls.as_ref());
    let tls = settings.map(|settings| RouteTls::open(settings, Arc::clone(active_config)));
    tls.transpose().map_err(|reason| StartError::Tls(format!("cluster: {reason}")))
}

/// Accepts other servers from now on. Must run before this server dials any, because it turns TLS on.
pub(super) fn serve(
    listener: tcp::TcpListener,
    tls: Option<Arc<RouteTls>>,
    active_config: &Arc<ArcSwap<ActiveConfig>>,
    peers: &Arc<Peers>,
    transport: &GrpcTransport,
    tasks: &tasks::Scope,
) {
    let config = Arc::clone(&active_config.load().config);
    if let (Some(cluster), Ok(address)) = (&config.cluster, listener.local_addr()) {
        warn_of_exposure(cluster, address);
        peers.set_bound_address(address.ip());
    }
    if let Some(tls) = &tls {
        tracing::info!("TLS required for route connections");
        if let Err(reason) = tls.check_own_name(config.server_name.as_deref().unwrap_or_default()) {
            tracing::error!(
                "cluster.tls: the other servers will refuse this one: {reason}; check `server_name` and `cert_file`"
            );
        }
        peers.require_tls(Arc::clone(tls));
        tasks.spawn("cluster certificates", Arc::clone(tls.keyring()).watch_files(keyring::POLL_INTERVAL));
    }
    let active_config = Arc::clone(active_config);
    let auth_timeout = move || {
        active_config.load().config.cluster.as_ref().map_or(Duration::MAX, |cluster| cluster.auth_timeout)
    };
    tasks
        .spawn("cluster port", levee_cluster::serve(listener, tls, Box::new(auth_timeout), peers, transport));
}

fn warn_of_exposure(cluster: &Cluster, address: SocketAddr) {
    if cluster.tls.as_ref().is_some_and(|tls| tls.insecure) {
        // nats-server's words.
        tracing::warn!(
            "TLS certificate chain and hostname of solicited routes will not be verified. DO NOT USE IN PRODUCTION!"
        );
    }
    if !is_exposed(cluster, address) {
        return;
    }
    let (rule, host, port) = ("*".repeat(100), &cluster.listen.host, address.port());
    tracing::warn!("{rule}");
    tracing::warn!("SECURITY: the cluster port {port} on {host} has neither TLS nor a password.");
    tracing::warn!(
        "Any host that reaches it can join the cluster and read, change or delete the messages of all accounts."
    );
    tracing::warn!(
        "To fix this, run `levee certs` and give every server the `cluster {{ tls }}` block that it prints,"
    );
    tracing::warn!("or set `cluster {{ authorization {{ user, password }} }}`, or listen on 127.0.0.1 only.");
    tracing::warn!("{rule}");
}

fn is_exposed(cluster: &Cluster, address: SocketAddr) -> bool {
    let has_password = cluster.authorization.as_ref().is_some_and(|login| !login.password.is_empty());
    cluster.tls.is_none() && !has_password && !address.ip().to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use levee_config::tls::{ClusterTls, Tls};
    use levee_config::{Listen, Login};

    use super::*;

    #[test]
    fn a_port_beyond_loopback_is_exposed_unless_it_has_tls_or_a_password() {
        let open = Cluster {
            name: None,
            listen: Listen { host: String::new(), port: 0 },
            routes: Vec::new(),
            authorization: None,
            auth_timeout: Duration::ZERO,
            advertise: None,
            no_advertise: false,
            tls: None,
        };
        let with_password = |password: &str| Cluster {
            authorization: Some(Login::unrestricted("node".to_owned(), password.to_owned())),
            ..open.clone()
        };
        let tls = ClusterTls { common: Tls::default(), insecure: false, checks_known_urls: false };
        let check = |cluster: &Cluster, address: &str| is_exposed(cluster, address.parse().unwrap());

        assert!(check(&open, "[::]:6222") && check(&open, "10.0.0.1:6222"));
        assert!(check(&with_password(""), "[::]:6222"));
        assert!(!check(&open, "127.0.0.2:6222") && !check(&open, "[::1]:6222"));
        assert!(!check(&with_password("secret"), "[::]:6222"));
        assert!(!check(&Cluster { tls: Some(Box::new(tls)), ..open }, "[::]:6222"));
    }
}
