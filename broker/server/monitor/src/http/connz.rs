//! `/connz`: client connections.

use std::cmp::Reverse;
use std::collections::HashMap;

use levee_config::format_duration;
use levee_frontend::nats::SubscriptionView;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_subset;
use levee_protocol::time::Timestamp;
use levee_reports::connz::{Connection, Connz, PeerCertificate};
use levee_router::ConnectionKind;
use serde_json::{Map, Value, json};

use super::{ConnectionFacts, InvalidParameter, MonitoringSource, Parameters, subsz, uptime};

/// Connections in one page unless the request says otherwise.
const LIMIT_DEFAULT: usize = 1024;

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Connz, InvalidParameter> {
    let server = source.server();
    let auth = parameters.boolean("auth")?;
    let subscriptions = parameters.boolean("subs")?;
    let subscription_details = parameters.get("subs").is_some_and(|text| text == "detail");
    let offset = parameters.count("offset", 0)?;
    let limit = parameters.count("limit", LIMIT_DEFAULT)?;
    let cid = parameters
        .get("cid")
        .map(|text| text.parse::<u64>().map_err(|_| InvalidParameter::ConnectionId(text.clone())));
    let one = cid.transpose()?.filter(|cid| *cid > 0);
    let state = parameters.get("state").map(|state| state.to_ascii_lowercase());
    let state = match (state.as_deref(), one) {
        (None, None) | (Some("open"), _) => State::Open,
        (Some("closed"), _) => State::Closed,
        // A connection requested by id is shown whether open or closed.
        (Some("all" | "any"), _) | (None, Some(_)) => State::All,
        (Some(state), _) => return Err(InvalidParameter::State(state.to_owned())),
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
        return Err(InvalidParameter::FilterWithoutAccount);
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
        let mut report = if auth {
            connection_report(connection, server.now)
        } else {
            without_identity(connection, server.now)
        };
        let mut own = by_connection.remove(&connection.cid).unwrap_or_default();
        own.sort_by(|a, b| a.subject.cmp(&b.subject));
        if subscription_details {
            report.subscriptions_list_detail = own.into_iter().map(subsz::describe).collect();
        } else {
            report.subscriptions_list = own.into_iter().map(|subscription| subscription.subject).collect();
        }
        report
    });
    let connections: Vec<Connection> = page.collect();
    let num_connections = connections.len();
    Ok(Connz { server_id: server.id, now: server.now, num_connections, total, offset, limit, connections })
}

/// The `state` filter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Open,
    Closed,
    All,
}

fn sort(
    connections: &mut [ConnectionFacts],
    by: &str,
    state: State,
    now: Timestamp,
) -> Result<(), InvalidParameter> {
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
            return Err(InvalidParameter::SortOfOpenConnections(by.to_owned()));
        }
        "stop" => connections.sort_by_key(|c| Reverse(c.stop.map(|(at, _)| at))),
        "reason" => connections.sort_by_key(|c| c.stop.map(|(_, reason)| reason)),
        _ => return Err(InvalidParameter::Sort(by.to_owned())),
    }
    Ok(())
}

/// When a connection ended; now, if it is open.
fn until(connection: &ConnectionFacts, now: Timestamp) -> Timestamp {
    connection.stop.map_or(now, |(at, _)| at)
}

/// The JSON of [`connection_report`].
#[must_use]
pub fn connection_document(connection: &ConnectionFacts, now: Timestamp) -> Map<String, Value> {
    let Value::Object(fields) = json!(connection_report(connection, now)) else {
        unreachable!("a struct is written as an object")
    };
    fields
}

/// A connection as `/connz?auth=true` shows it.
#[must_use]
pub fn connection_report(connection: &ConnectionFacts, now: Timestamp) -> Connection {
    let certificates = connection.encryption.iter().flat_map(|encryption| &encryption.certificates);
    let certificates = certificates.map(|certificate| PeerCertificate {
        subject: certificate.subject.to_string(),
        spki_sha256: certificate.key_digest.clone(),
        cert_sha256: certificate.digest.clone(),
    });
    let is_global = connection.account == AccountName::global().as_str();
    Connection {
        tls_peer_certs: certificates.collect(),
        authorized_user: connection.user.clone(),
        account: if is_global { String::new() } else { connection.account.clone() },
        name_tag: Some(connection.account.clone()),
        ..without_identity(connection, now)
    }
}

fn without_identity(connection: &ConnectionFacts, now: Timestamp) -> Connection {
    let (until, encryption) = (until(connection, now), connection.encryption.as_ref());
    let mut report = Connection {
        cid: connection.cid,
        kind: "Client".to_owned(),
        protocol: connection.kind.name().to_owned(),
        ip: connection.ip.clone(),
        port: connection.port,
        start: connection.start,
        last_activity: connection.last_activity,
        stop: connection.stop.map(|(at, _)| at),
        reason: connection.stop.map(|(_, reason)| reason.to_owned()),
        rtt: connection.rtt.map(format_duration),
        uptime: uptime(connection.start, until),
        idle: uptime(connection.last_activity, until),
        pending_bytes: connection.pending_bytes,
        in_msgs: connection.in_msgs,
        out_msgs: connection.out_msgs,
        in_bytes: connection.in_bytes,
        out_bytes: connection.out_bytes,
        stalls: connection.stalls,
        subscriptions: connection.subscriptions,
        name: connection.name.clone(),
        lang: connection.lang.clone(),
        version: connection.version.clone(),
        tls_version: encryption.map(|encryption| encryption.version.to_owned()),
        tls_cipher_suite: encryption.map(|encryption| encryption.cipher_suite.clone()),
        tls_first: encryption.is_some_and(|encryption| encryption.is_first),
        ..Connection::default()
    };
    if connection.kind == ConnectionKind::Mqtt {
        report.mqtt_client = std::mem::take(&mut report.name);
    }
    report
}
