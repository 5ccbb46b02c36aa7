//! Serves the cluster port.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_raft::GrpcTransport;

use super::StartError;
use crate::config::InForce;
use crate::frontend::keyring;
use crate::router::peers::{self, Peers, RouteTls};
use crate::runtime::{net, tasks};

/// Reads the certificates of `cluster { tls }`, if there is such a block.
pub(super) fn open_tls(in_force: &Arc<ArcSwap<InForce>>) -> Result<Option<Arc<RouteTls>>, StartError> {
    let config = Arc::clone(&in_force.load().config);
    let settings = config.cluster.as_ref().and_then(|cluster| cluster.tls.as_ref());
    let tls = settings.map(|settings| RouteTls::open(settings, Arc::clone(in_force)));
    tls.transpose().map_err(|reason| StartError::Tls(format!("cluster: {reason}")))
}

/// Accepts other servers from now on. Must run before this server dials any, because it turns TLS on.
pub(super) fn serve(
    listener: net::TcpListener,
    tls: Option<Arc<RouteTls>>,
    in_force: &Arc<ArcSwap<InForce>>,
    peers: &Arc<Peers>,
    transport: &GrpcTransport,
    tasks: &tasks::Scope,
) {
    let config = Arc::clone(&in_force.load().config);
    if let Some(tls) = &tls {
        tracing::info!("TLS required for route connections");
        if let Err(reason) = tls.check_own_name(config.server_name.as_deref().unwrap_or_default()) {
            tracing::error!(
                "cluster.tls: the other servers will refuse this one: {reason}; check `server_name` and `cert_file`"
            );
        }
        peers.require_tls(Arc::clone(tls));
        tasks.spawn("cluster certificates", Arc::clone(tls.keyring()).follow(keyring::LOOK_INTERVAL));
    }
    let in_force = Arc::clone(in_force);
    let patience =
        move || in_force.load().config.cluster.as_ref().map_or(Duration::MAX, |cluster| cluster.auth_timeout);
    let server = GrpcTransport::server()
        .add_routes(peers.services(transport.service()))
        .serve_with_incoming(peers::accept(listener, tls, patience));
    tasks.spawn("cluster port", async move {
        if let Err(error) = server.await {
            tracing::error!("the cluster port stopped: {error}");
        }
    });
}
