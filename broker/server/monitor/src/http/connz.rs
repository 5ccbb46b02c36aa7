//! `/connz`: the connections of clients, and leaf links.

use std::cmp::Ordering;
use std::collections::HashMap;

use levee_config::format_duration;
use levee_frontend::nats::SubscriptionView;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_subset;
use levee_protocol::time::Timestamp;
use levee_reports::connz::{Connection, Connz, PeerCertificate};
use levee_router::ConnectionKind;

use super::subsz::Listing;
use super::{ConnectionFacts, InvalidParameter, MonitoringSource, Parameters, subsz, uptime};

/// Connections in one page unless the request says otherwise.
const LIMIT_DEFAULT: usize = 1024;

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Connz, InvalidParameter> {
    let server = source.server();
    let auth = parameters.boolean("auth")?;
    let listing = Listing::of(parameters)?;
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
    let mut connections = Vec::new();
    if state != State::Closed {
        connections.extend(source.connections().into_iter().chain(source.leaf_connections()));
    }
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
    let mut by_connection = HashMap::new();
    if listing != Listing::None || filter.is_some() {
        by_connection =
            subsz::by_connection(source.subscriptions().into_iter().chain(source.leaf_subscriptions()));
    }
    if let Some(filter) = filter {
        let is_within = |own: &SubscriptionView| is_subset(own.subject.as_bytes(), filter.as_bytes());
        connections.retain(|one| by_connection.get(&one.cid).is_some_and(|own| own.iter().any(is_within)));
    }
    let total = connections.len();
    let page = connections.iter().skip(offset).take(limit).map(|connection| {
        let mut report = if auth {
            connection_report(connection, server.now)
        } else {
            without_identity(connection, server.now)
        };
        let own = by_connection.remove(&connection.cid).unwrap_or_default();
        (report.subscriptions_list, report.subscriptions_list_detail) = listing.lists(own);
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
    // A function pointer, so that the sort is compiled once for all keys.
    let compare: fn(&ConnectionFacts, &ConnectionFacts, Timestamp) -> Ordering = match by {
        "" | "cid" => |a, b, _| a.cid.cmp(&b.cid),
        "start" => |a, b, _| (a.start, a.cid).cmp(&(b.start, b.cid)),
        "subs" => |a, b, _| b.subscriptions.cmp(&a.subscriptions),
        "pending" => |a, b, _| b.pending_bytes.cmp(&a.pending_bytes),
        "msgs_to" => |a, b, _| b.out_msgs.cmp(&a.out_msgs),
        "msgs_from" => |a, b, _| b.in_msgs.cmp(&a.in_msgs),
        "bytes_to" => |a, b, _| b.out_bytes.cmp(&a.out_bytes),
        "bytes_from" => |a, b, _| b.in_bytes.cmp(&a.in_bytes),
        "last" => |a, b, _| b.last_activity.cmp(&a.last_activity),
        "idle" => |a, b, _| a.last_activity.cmp(&b.last_activity),
        "uptime" => |a, b, now| {
            let age = |c: &ConnectionFacts| until(c, now).0.saturating_sub(c.start.0);
            age(a).cmp(&age(b))
        },
        "rtt" => |a, b, _| b.rtt.cmp(&a.rtt),
        "stop" | "reason" if state == State::Open => {
            return Err(InvalidParameter::SortOfOpenConnections(by.to_owned()));
        }
        "stop" => |a, b, _| b.stop.map(|(at, _)| at).cmp(&a.stop.map(|(at, _)| at)),
        "reason" => |a, b, _| a.stop.map(|(_, reason)| reason).cmp(&b.stop.map(|(_, reason)| reason)),
        _ => return Err(InvalidParameter::Sort(by.to_owned())),
    };
    connections.sort_by(|a, b| compare(a, b, now));
    Ok(())
}

/// When a connection ended; now, if it is open.
fn until(connection: &ConnectionFacts, now: Timestamp) -> Timestamp {
    connection.stop.map_or(now, |(at, _)| at)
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
    if connection.is_leaf {
        (report.kind, report.protocol) = ("Leafnode".to_owned(), String::new());
    }
    if connection.kind == ConnectionKind::Mqtt {
        report.mqtt_client = std::mem::take(&mut report.name);
    }
    report
}
