//! `/connz`: client connections.

use std::cmp::Reverse;
use std::collections::HashMap;

use levee_config::format_duration;
use levee_frontend::nats::SubscriptionView;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_subset;
use levee_protocol::time::Timestamp;
use levee_router::ConnectionKind;
use serde_json::{Map, Value, json};

use super::{ConnectionFacts, MonitoringSource, Parameters, boolean, count, subsz, uptime};

/// Connections in one page unless the request says otherwise.
const LIMIT_DEFAULT: usize = 1024;

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    let server = source.server();
    let auth = boolean(parameters, "auth")?;
    let subscriptions = boolean(parameters, "subs")?;
    let subscription_details = parameters.get("subs").is_some_and(|text| text == "detail");
    let offset = count(parameters, "offset", 0)?;
    let limit = count(parameters, "limit", LIMIT_DEFAULT)?;
    let one = match parameters.get("cid") {
        None => None,
        Some(text) => Some(
            text.parse::<u64>()
                .map_err(|_| format!("Error decoding uint64 for 'cid': \"{text}\" is no number"))?,
        )
        .filter(|cid| *cid > 0),
    };
    let state = parameters.get("state").map(|state| state.to_ascii_lowercase());
    let state = match (state.as_deref(), one) {
        (None, None) | (Some("open"), _) => State::Open,
        (Some("closed"), _) => State::Closed,
        // A connection requested by id is shown whether open or closed.
        (Some("all" | "any"), _) | (None, Some(_)) => State::All,
        (Some(state), _) => return Err(format!("Error decoding state for {state}")),
    };
    let mut connections = if state == State::Closed { Vec::new() } else { source.connections() };
    if state != State::Open {
        connections.extend(source.closed_connections());
    }
    connections.retain(|connection| {
        one.is_none_or(|cid| connection.cid == cid)
            && parameters
                .get("mqtt_client")
                .is_none_or(|id| connection.kind == ConnectionKind::Mqtt && connection.name == *id)
            && parameters.get("user").is_none_or(|user| connection.user == *user)
            && parameters.get("acc").is_none_or(|account| connection.account == *account)
    });
    sort(&mut connections, parameters.get("sort").map_or("", String::as_str), state, server.now)?;

    let filter = parameters.get("filter_subject").filter(|filter| *filter != ">");
    if filter.is_some() && parameters.get("acc").is_none() {
        return Err("filter by subject only valid with account filtering".to_owned());
    }
    let mut by_connection: HashMap<u64, Vec<SubscriptionView>> = HashMap::new();
    if subscriptions || filter.is_some() {
        for subscription in source.subscriptions() {
            by_connection.entry(subscription.cid).or_default().push(subscription);
        }
    }
    if let Some(filter) = filter {
        let is_within = |own: &SubscriptionView| is_subset(own.subject.as_bytes(), filter.as_bytes());
        connections.retain(|one| by_connection.get(&one.cid).is_some_and(|own| own.iter().any(is_within)));
    }
    if !subscriptions {
        by_connection.clear();
    }
    let total = connections.len();
    let page = connections.iter().skip(offset).take(limit).map(|connection| {
        let mut out = shown(connection, server.now, auth);
        let mut of_this = by_connection.remove(&connection.cid).unwrap_or_default();
        of_this.sort_by(|a, b| a.subject.cmp(&b.subject));
        if subscription_details && !of_this.is_empty() {
            let details: Vec<Value> = of_this.iter().map(subsz::shown).collect();
            out.insert("subscriptions_list_detail".to_owned(), json!(details));
        } else if !of_this.is_empty() {
            let subjects: Vec<&str> =
                of_this.iter().map(|subscription| subscription.subject.as_str()).collect();
            out.insert("subscriptions_list".to_owned(), json!(subjects));
        }
        Value::Object(out)
    });
    let page: Vec<Value> = page.collect();
    Ok(json!({
        "server_id": server.id,
        "now": server.now,
        "num_connections": page.len(),
        "total": total,
        "offset": offset,
        "limit": limit,
        "connections": page,
    }))
}

/// The `state` filter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Open,
    Closed,
    All,
}

fn sort(connections: &mut [ConnectionFacts], by: &str, state: State, now: Timestamp) -> Result<(), String> {
    match by {
        "" | "cid" => connections.sort_by_key(|c| c.cid),
        "start" => connections.sort_by_key(|c| (c.start, c.cid)),
        "subs" => connections.sort_by_key(|c| Reverse(c.subscriptions)),
        "pending" => connections.sort_by_key(|c| Reverse(c.pending_bytes)),
        "msgs_to" => connections.sort_by_key(|c| Reverse(c.out_msgs)),
        "msgs_from" => connections.sort_by_key(|c| Reverse(c.in_msgs)),
        "bytes_to" => connections.sort_by_key(|c| Reverse(c.out_bytes)),
        "bytes_from" => connections.sort_by_key(|c| Reverse(c.in_bytes)),
        "last" => connections.sort_by_key(|c| Reverse(c.last_activity)),
        "idle" => connections.sort_by_key(|c| c.last_activity),
        "uptime" => connections.sort_by_key(|c| until(c, now).0.saturating_sub(c.start.0)),
        "rtt" => connections.sort_by_key(|c| Reverse(c.rtt)),
        "stop" | "reason" if state == State::Open => {
            return Err(format!("sort by {by} only valid on closed connections"));
        }
        "stop" => connections.sort_by_key(|c| Reverse(c.stop.map(|(at, _)| at))),
        "reason" => connections.sort_by_key(|c| c.stop.map(|(_, reason)| reason)),
        _ => return Err(format!("invalid sorting option: {by}")),
    }
    Ok(())
}

/// When a connection ended; now, if it is open.
fn until(connection: &ConnectionFacts, now: Timestamp) -> Timestamp {
    connection.stop.map_or(now, |(at, _)| at)
}

/// A connection as `/connz?auth=true` shows it.
#[must_use]
pub fn connection_document(connection: &ConnectionFacts, now: Timestamp) -> Map<String, Value> {
    shown(connection, now, true)
}

fn shown(connection: &ConnectionFacts, now: Timestamp, auth: bool) -> Map<String, Value> {
    let until = until(connection, now);
    let mut out = Map::new();
    let mut put = |name: &str, value: Value| {
        out.insert(name.to_owned(), value);
    };
    put("cid", json!(connection.cid));
    put("kind", json!("Client"));
    put("type", json!(connection.kind.name()));
    put("ip", json!(connection.ip));
    put("port", json!(connection.port));
    put("start", json!(connection.start));
    put("last_activity", json!(connection.last_activity));
    if let Some((at, reason)) = connection.stop {
        put("stop", json!(at));
        put("reason", json!(reason));
    }
    if let Some(rtt) = connection.rtt {
        put("rtt", json!(format_duration(rtt)));
    }
    put("uptime", json!(uptime(connection.start, until)));
    put("idle", json!(uptime(connection.last_activity, until)));
    put("pending_bytes", json!(connection.pending_bytes));
    put("in_msgs", json!(connection.in_msgs));
    put("out_msgs", json!(connection.out_msgs));
    put("in_bytes", json!(connection.in_bytes));
    put("out_bytes", json!(connection.out_bytes));
    if connection.stalls > 0 {
        put("stalls", json!(connection.stalls));
    }
    put("subscriptions", json!(connection.subscriptions));
    let name = if connection.kind == ConnectionKind::Mqtt { "mqtt_client" } else { "name" };
    for (name, text) in
        [(name, &connection.name), ("lang", &connection.lang), ("version", &connection.version)]
    {
        if !text.is_empty() {
            put(name, json!(text));
        }
    }
    if let Some(encryption) = &connection.encryption {
        put("tls_version", json!(encryption.version));
        put("tls_cipher_suite", json!(encryption.cipher_suite));
        if auth && !encryption.certificates.is_empty() {
            let certificates = encryption.certificates.iter().map(|certificate| {
                json!({
                    "subject": certificate.subject.to_string(),
                    "spki_sha256": certificate.key_digest,
                    "cert_sha256": certificate.digest,
                })
            });
            put("tls_peer_certs", certificates.collect());
        }
        if encryption.is_first {
            put("tls_first", json!(true));
        }
    }
    if auth {
        if !connection.user.is_empty() {
            put("authorized_user", json!(connection.user));
        }
        if *connection.account != *AccountName::global().as_str() {
            put("account", json!(connection.account));
        }
        put("name_tag", json!(connection.account));
    }
    out
}
