//! `/accountz` and `/accstatz`: accounts and their client traffic.

use std::collections::HashSet;

use levee_config::account::Accounts;
use levee_protocol::ids::AccountName;
use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, boolean};

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    let server = source.server();
    let accounts = Accounts::of(&server.config);
    let mut document =
        json!({ "server_id": server.id, "now": server.now, "system_account": accounts.system() });
    let Some(account) = parameters.get("acc") else {
        document["accounts"] = accounts.names().map(AccountName::as_str).collect();
        return Ok(document);
    };
    let account = accounts
        .names()
        .find(|name| name.as_str() == account)
        .ok_or_else(|| format!("Account {account} does not exist"))?;
    let clients = source.account_traffic().remove(account).unwrap_or_default();
    let has_streams = server.config.jetstream.is_some() && accounts.limits(account).is_some();
    let mut detail = json!({
        "account_name": account,
        "update_time": server.start,
        "expired": false,
        "complete": true,
        "jetstream_enabled": has_streams,
        "leafnode_connections": source.leaves(false).count(account),
        "client_connections": clients.connections,
        "subscriptions": clients.subscriptions,
    });
    if account == accounts.system() {
        detail["is_system"] = json!(true);
    }
    let configured = server.config.accounts.iter().find(|known| known.name == *account);
    if let Some(jwt) =
        configured.and_then(|account| account.jwt.as_ref()).filter(|jwt| !jwt.encoded.is_empty())
    {
        detail["jwt"] = json!(jwt.encoded);
        detail["issuer_key"] = json!(jwt.token.issuer);
        detail["name_tag"] = json!(jwt.token.name);
        detail["expired"] = json!(jwt.token.has_expired(server.now));
    }
    super::sharing::describe(&mut detail, &server.config, account);
    document["account_detail"] = detail;
    Ok(document)
}

/// Client traffic since startup, by account. Accounts without connections are only listed with `unused`. `acc`
/// selects accounts by names that are separated by spaces.
pub(super) fn statistics(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    let unused = boolean(parameters, "unused")?;
    let server = source.server();
    let mut traffic = source.account_traffic();
    let accounts = Accounts::of(&server.config);
    let selected: Option<HashSet<&str>> = parameters.get("acc").map(|names| names.split(' ').collect());
    let names =
        accounts.names().filter(|name| selected.as_ref().is_none_or(|all| all.contains(name.as_str())));
    let leaves = source.leaves(false);
    let shown = names.filter_map(|name| {
        let links = leaves.count(name);
        let of_account = traffic.remove(name).unwrap_or_default();
        (unused || of_account.connections + links > 0).then(|| {
            json!({
                "acc": name,
                "name": name,
                "conns": of_account.connections,
                "leafnodes": links,
                "total_conns": of_account.connections + links,
                "num_subscriptions": of_account.subscriptions,
                "sent": { "msgs": of_account.sent.msgs, "bytes": of_account.sent.bytes },
                "received": { "msgs": of_account.received.msgs, "bytes": of_account.received.bytes },
                "slow_consumers": of_account.slow_consumers,
            })
        })
    });
    let shown: Vec<Value> = shown.collect();
    Ok(json!({ "server_id": server.id, "now": server.now, "account_statz": shown }))
}
