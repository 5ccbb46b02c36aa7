//! `/gatewayz`, and the cluster gateway in other reports.

use levee_config::format_duration;
use levee_config::super_cluster::ClusterGatewayConfig;
use levee_frontend::super_cluster::{ClusterGateway, ClusterView, ConnectionView};
use levee_protocol::time::Timestamp;
use levee_reports::connz::Connection;
use levee_reports::gatewayz::{AccountInterest, Gatewayz, RemoteGateway};
use levee_reports::statsz::GatewayStats;
use levee_reports::subsz::Subscription;
use levee_reports::varz::{Gateway, GatewayRemote};
use levee_router::super_cluster::interest::InterestView;

use super::{InvalidParameter, MonitoringSource, Parameters, ServerFacts, uptime};
use crate::traffic;

/// `gw_name` selects a cluster. `accs` adds the accounts, `acc_name` one of them, and `subs` their subjects.
pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Gatewayz, InvalidParameter> {
    let ServerFacts { id, now, config, .. } = source.server();
    let mut report = Gatewayz { server_id: id, now, ..Gatewayz::default() };
    let (only_account, with_subjects) = (parameters.get("acc_name"), parameters.boolean("subs")?);
    let with_accounts = parameters.boolean("accs")? || only_account.is_some();
    let is_detailed = parameters.get("subs").is_some_and(|subs| subs.eq_ignore_ascii_case("detail"));
    let Some((gateway, settings)) = source.cluster_gateway().zip(config.cluster_gateway.as_ref()) else {
        return Ok(report);
    };
    (report.name, report.host, report.port) =
        (settings.name.clone(), gateway.listen().host.clone(), gateway.listen().port);
    let is_selected =
        |cluster: &ClusterView| parameters.get("gw_name").is_none_or(|name| *name == cluster.name);
    for cluster in gateway.views(with_accounts && with_subjects).into_iter().filter(is_selected) {
        let remote = |view: &ConnectionView| {
            let is_listed = |one: &&InterestView| {
                with_accounts && only_account.is_none_or(|name| one.account.as_str() == name)
            };
            RemoteGateway {
                configured: cluster.is_configured,
                connection: connection(view, now),
                accounts: view
                    .accounts
                    .iter()
                    .filter(is_listed)
                    .map(|one| interest(one, view.id, is_detailed))
                    .collect(),
            }
        };
        report
            .outbound_gateways
            .extend(cluster.outbound.as_ref().map(|view| (cluster.name.clone(), remote(view))));
        if !cluster.inbound.is_empty() {
            report
                .inbound_gateways
                .insert(cluster.name.clone(), cluster.inbound.iter().map(remote).collect());
        }
    }
    Ok(report)
}

fn connection(view: &ConnectionView, now: Timestamp) -> Connection {
    Connection {
        cid: view.id,
        kind: "Gateway".to_owned(),
        ip: view.address.ip().to_string(),
        port: view.address.port(),
        start: view.started,
        last_activity: view.last_activity,
        rtt: (!view.round_trip.is_zero()).then(|| format_duration(view.round_trip)),
        uptime: uptime(view.started, now),
        idle: uptime(view.last_activity, now),
        pending_bytes: view.pending_bytes,
        in_msgs: view.received.msgs,
        out_msgs: view.sent.msgs,
        in_bytes: view.received.bytes,
        out_bytes: view.sent.bytes,
        subscriptions: u32::try_from(view.subscriptions).unwrap_or(u32::MAX),
        name: view.server_id.clone(),
        tls_version: view.cipher.as_ref().map(|(version, _)| (*version).to_owned()),
        tls_cipher_suite: view.cipher.as_ref().map(|(_, suite)| suite.clone()),
        ..Connection::default()
    }
}

fn interest(view: &InterestView, cid: u64, is_detailed: bool) -> AccountInterest {
    let detail = |(subject, qgroup): &(String, String)| Subscription {
        account: view.account.to_string(),
        subject: subject.clone(),
        qgroup: qgroup.clone(),
        cid,
        ..Subscription::default()
    };
    let (short, detailed) =
        if is_detailed { (&[][..], &view.subjects[..]) } else { (&view.subjects[..], &[][..]) };
    AccountInterest {
        name: view.account.to_string(),
        interest_mode: "Interest-Only".to_owned(),
        num_subs: view.subscriptions,
        num_queue_subs: view.queue_subscriptions,
        subscriptions_list: short.iter().map(|(subject, _)| subject.clone()).collect(),
        subscriptions_list_detail: detailed.iter().map(detail).collect(),
    }
}

/// The `gateway` object of `/varz`.
pub(super) fn settings(gateway: &ClusterGateway, config: &ClusterGatewayConfig) -> Gateway {
    let remote = |cluster: ClusterView| GatewayRemote {
        name: cluster.name,
        urls: cluster.addresses.iter().map(ToString::to_string).collect(),
    };
    Gateway {
        name: config.name.clone(),
        host: gateway.listen().host.clone(),
        port: gateway.listen().port,
        auth_timeout: config.auth_timeout.as_secs_f64(),
        tls_timeout: config.tls.as_ref().map(|tls| tls.common.timeout.as_secs_f64()),
        tls_required: config.tls.is_some(),
        tls_verify: config.tls.is_some(),
        advertise: config.advertise.clone(),
        connect_retries: config.connect_retries,
        gateways: gateway.views(false).into_iter().map(remote).collect(),
        reject_unknown: config.rejects_unknown,
        tls_cert_not_after: gateway.certificate_not_after(),
    }
}

/// The `gateways` of `STATSZ`: the clusters to which the server has a connection.
pub(super) fn statistics(gateway: &ClusterGateway) -> Vec<GatewayStats> {
    let stats = |cluster: ClusterView| {
        Some(GatewayStats {
            gwid: cluster.outbound?.id,
            name: cluster.name,
            sent: traffic(cluster.sent),
            received: traffic(cluster.received),
            inbound_connections: cluster.inbound.len(),
        })
    };
    gateway.views(false).into_iter().filter_map(stats).collect()
}
