//! `/accountz` and `/accstatz`: accounts and their traffic.

use std::collections::HashSet;

use levee_config::account::Accounts;
use levee_protocol::ids::AccountName;
use levee_reports::accountz::{Account, AccountStats, AccountTraffic, Accountz, Accstatz};
use levee_router::outbound::TrafficCount;
use levee_router::server_traffic::ByLink;

use super::{InvalidParameter, MonitoringSource, Parameters, ServerFacts, sharing};
use crate::traffic;

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Accountz, InvalidParameter> {
    let server = source.server();
    let accounts = Accounts::of(&server.config);
    let mut report = Accountz {
        server_id: server.id.clone(),
        now: server.now,
        system_account: accounts.system().to_string(),
        ..Accountz::default()
    };
    match parameters.get("acc") {
        None => report.accounts = accounts.names().map(ToString::to_string).collect(),
        Some(wanted) => {
            let name = accounts.names().find(|name| name.as_str() == wanted);
            let name = name.ok_or_else(|| InvalidParameter::UnknownAccount(wanted.clone()))?;
            report.account_detail = Some(describe(source, &server, &accounts, name));
        }
    }
    Ok(report)
}

fn describe(
    source: &dyn MonitoringSource,
    server: &ServerFacts,
    accounts: &Accounts,
    name: &AccountName,
) -> Account {
    let clients = source.account_traffic().remove(name).unwrap_or_default();
    let configured = server.config.accounts.iter().find(|known| known.name == *name);
    let jwt = configured.and_then(|account| account.jwt.as_ref()).filter(|jwt| !jwt.encoded.is_empty());
    Account {
        account_name: name.to_string(),
        update_time: server.start,
        expired: jwt.is_some_and(|jwt| jwt.token.has_expired(server.now)),
        complete: true,
        jetstream_enabled: server.config.jetstream.is_some() && accounts.limits(name).is_some(),
        leafnode_connections: source.leaves(false).count(name),
        client_connections: clients.connections,
        subscriptions: clients.subscriptions,
        is_system: name == accounts.system(),
        jwt: jwt.map(|jwt| jwt.encoded.clone()),
        issuer_key: jwt.map(|jwt| jwt.token.issuer.clone()),
        name_tag: jwt.map(|jwt| jwt.token.name.clone()),
        ..sharing::describe(&server.config, name)
    }
}

/// Traffic since startup, by account. Accounts without connections are only listed with `unused`. `acc`
/// selects accounts by names that are separated by spaces.
pub(super) fn statistics(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Accstatz, InvalidParameter> {
    let unused = parameters.boolean("unused")?;
    let server = source.server();
    let selected: Option<Vec<&str>> = parameters.get("acc").map(|names| names.split(' ').collect());
    let mut account_statz = stats_of(source, &server, selected.as_deref());
    account_statz.retain(|account| unused || account.total_conns > 0);
    Ok(Accstatz { server_id: server.id, now: server.now, account_statz })
}

/// The counters of the selected accounts, or of all.
pub(super) fn stats_of(
    source: &dyn MonitoringSource,
    server: &ServerFacts,
    selected: Option<&[&str]>,
) -> Vec<AccountStats> {
    let (mut totals, leaves) = (source.account_traffic(), source.leaves(false));
    let selected: Option<HashSet<&str>> = selected.map(|names| names.iter().copied().collect());
    let accounts = Accounts::of(&server.config);
    let names =
        accounts.names().filter(|name| selected.as_ref().is_none_or(|all| all.contains(name.as_str())));
    let stats = names.map(|name| {
        let (links, clients) = (leaves.count(name), totals.remove(name).unwrap_or_default());
        let servers = source.server_traffic(name);
        AccountStats {
            acc: name.to_string(),
            name: name.to_string(),
            conns: clients.connections,
            leafnodes: links,
            total_conns: clients.connections + links,
            num_subscriptions: clients.subscriptions,
            sent: account_traffic(clients.sent, servers.sent),
            received: account_traffic(clients.received, servers.received),
            slow_consumers: clients.slow_consumers,
        }
    });
    stats.collect()
}

fn account_traffic(clients: TrafficCount, ByLink { peers, clusters, leaves }: ByLink) -> AccountTraffic {
    let all = [clients, peers, clusters, leaves];
    AccountTraffic {
        msgs: all.iter().map(|part| part.msgs).sum(),
        bytes: all.iter().map(|part| part.bytes).sum(),
        gateways: traffic(clusters),
        routes: traffic(peers),
        leafs: traffic(leaves),
    }
}
