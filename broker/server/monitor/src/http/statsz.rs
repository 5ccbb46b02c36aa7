//! `STATSZ`: the counters of a server's heartbeat, which `nats server list` and nats-surveyor read.

use levee_config::account::Accounts;
use levee_frontend::super_cluster::ClusterGateway;
use levee_reports::statsz::{RouteStats, Statsz, Traffic};

use super::process::Process;
use super::{MonitoringSource, gatewayz, varz};

pub(super) fn document(source: &dyn MonitoringSource, process: &Process) -> Statsz {
    let (server, traffic, accounts) = (source.server(), source.traffic(), source.account_traffic());
    let mut routes = source.routes();
    routes.sort_by_key(|route| route.rid);
    let routes = routes.into_iter().map(|route| RouteStats {
        rid: route.rid,
        name: route.remote_name,
        sent: Traffic { msgs: route.out_msgs, bytes: route.out_bytes },
        received: Traffic { msgs: route.in_msgs, bytes: route.in_bytes },
        pending: route.pending_bytes,
    });
    let mut jetstream = varz::jetstream(source, &server);
    if let Some(config) = jetstream.as_mut().and_then(|jetstream| jetstream.config.as_mut()) {
        config.store_dir = None;
    }
    let (slow, stale) = (traffic.slow_consumers, traffic.stale_connections);
    let gateway = source.cluster_gateway();
    Statsz {
        start: server.start,
        mem: process.memory_bytes().unwrap_or(0),
        cores: varz::cores(),
        cpu: process.cpu_percent().unwrap_or(0.0),
        connections: accounts.values().map(|account| account.connections).sum(),
        total_connections: traffic.total_connections,
        active_accounts: Accounts::of(&server.config).names().count(),
        subscriptions: accounts.values().map(|account| account.subscriptions).sum(),
        sent: Traffic { msgs: traffic.out_msgs, bytes: traffic.out_bytes },
        sent_to_clients: Traffic { msgs: traffic.out_client_msgs, bytes: traffic.out_client_bytes },
        received: Traffic { msgs: traffic.in_msgs, bytes: traffic.in_bytes },
        received_from_clients: Traffic { msgs: traffic.in_client_msgs, bytes: traffic.in_client_bytes },
        slow_consumers: slow,
        active_servers: routes.len() + 1 + gateway.map_or(0, ClusterGateway::remote_servers),
        slow_consumer_stats: (slow > 0).then(|| varz::cut_off(source, &traffic).0),
        stale_connections: stale,
        stale_connection_stats: (stale > 0).then(|| varz::cut_off(source, &traffic).1),
        stalled_clients: traffic.stalled_clients,
        routes: routes.collect(),
        gateways: gateway.map(gatewayz::statistics).unwrap_or_default(),
        jetstream,
    }
}
