//! Serves the cluster port.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_auth::keyring;
use levee_cluster::{Peers, RouteTls};
use levee_config::ActiveConfig;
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
    if let Ok(address) = listener.local_addr() {
        peers.set_bound_address(address.ip());
    }
    if config.cluster.as_ref().and_then(|cluster| cluster.tls.as_ref()).is_some_and(|tls| tls.insecure) {
        // nats-server's words.
        tracing::warn!(
            "TLS certificate chain and hostname of solicited routes will not be verified. DO NOT USE IN PRODUCTION!"
        );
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
