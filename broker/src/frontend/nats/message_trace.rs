//! Message tracing for `nats trace`. The path of a message with a `Nats-Trace-Dest` header is reported to
//! that subject; with `Nats-Trace-Only` the message is not delivered. The report covers what this node knows:
//! the local subscribers, the peers and the stream that receive it. Peers report nothing themselves.

use bytes::BytesMut;
use levee_protocol::subject;
use levee_protocol::wire::headers::HeaderBlock;
use levee_protocol::wire::{PublishOp, quoted};
use serde_json::{Map, Value, json};

use crate::auth::permissions::Verdict;
use crate::frontend::nats::Session;
use crate::router::publisher::RouteId;
use crate::router::route::{Route, Target};
use crate::router::{MessageRef, REPORT_BYTES_MAX, yield_budget};

/// The trace request in a message's header.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Trace<'a> {
    /// The subject for the trace report.
    to: &'a [u8],
    is_only: bool,
}

impl<'a> Trace<'a> {
    /// `None` for a message that is to be delivered and not traced.
    #[inline]
    pub(super) fn from_header(header: &'a [u8]) -> Option<Self> {
        let header = HeaderBlock(header);
        let to = header.get("Nats-Trace-Dest")?.trim_ascii();
        let only = header.get("Nats-Trace-Only").unwrap_or_default().trim_ascii();
        let is_only = [&b"1"[..], b"true", b"on"].iter().any(|on| on.eq_ignore_ascii_case(only));
        // A trace-only message is never delivered, even if the destination is invalid.
        (to != DISABLED && (is_only || subject::is_valid_literal(to))).then_some(Self { to, is_only })
    }
}

impl Session {
    /// Publishes a message and its trace report. Returns the work done, in message copies.
    #[cold]
    pub(super) fn publish_traced(
        &mut self,
        trace: &Trace<'_>,
        subject: &[u8],
        op: &PublishOp,
        buf: &BytesMut,
    ) -> usize {
        let Some(account) = self.publisher.account.clone() else { return 0 };
        if self.publisher.guard().is_some_and(|guard| guard.authorize_publish(trace.to) != Verdict::Allowed) {
            self.violation("Publish to", trace.to);
            return 0;
        }
        let at = self.publisher.route_for_one(&account, subject);
        let events = self.events(at, subject, trace.is_only);
        if !trace.is_only {
            self.stage_publish(at, subject, op, buf);
        }
        if !subject::is_valid_literal(trace.to) {
            tracing::warn!("invalid `Nats-Trace-Dest` subject {}", quoted(trace.to));
            return yield_budget::FULL_BUDGET;
        }
        let told = json!({
            "server": self.sessions.server_summary(),
            "request": { "header": shown(op.header.of(buf)), "msgsize": op.header.len() + op.payload.len() },
            "events": events,
        });
        // The message itself goes first.
        self.publisher.flush_messages();
        let told = told.to_string();
        let message = MessageRef { subject: trace.to, payload: told.as_bytes(), ..MessageRef::default() };
        let mut batch = self.sessions.router().batch();
        batch.publish(&account.name, message);
        self.trace_backpressure.push(batch.flush_and_wait());
        yield_budget::FULL_BUDGET
    }

    /// The ingress and egress events of a message, in nats-server's format.
    fn events(&mut self, at: RouteId, subject: &[u8], is_only: bool) -> Vec<Value> {
        let now = json!(self.sessions.now());
        let subject = String::from_utf8_lossy(subject);
        let mut events = vec![json!({
            "type": "in", "ts": now, "kind": CLIENT, "cid": self.handle.cid, "name": self.client.name,
            "acc": self.client.account.as_str(), "subj": subject,
        })];
        let (route, stage) = self.publisher.destinations(at);
        let mut room = REPORT_BYTES_MAX;
        for (told, target) in targets(route).enumerate() {
            let subscription = &target.subscription;
            let mut event = json!({
                "type": "eg", "ts": now, "kind": CLIENT, "cid": subscription.owner.cid,
                "name": subscription.owner.client().name, "sub": String::from_utf8_lossy(&subscription.filter),
            });
            if !subscription.queue.is_empty() {
                event["queue"] = String::from_utf8_lossy(&subscription.queue).into();
            }
            let bytes = event.to_string().len();
            if bytes > room {
                let error = format!("{} more subscriptions have no room here", targets(route).count() - told);
                events.push(json!({ "type": "eg", "ts": now, "kind": CLIENT, "cid": 0, "error": error }));
                break;
            }
            room -= bytes;
            events.push(event);
        }
        for peer in stage.peers(route) {
            let error = if is_only { PEER_NOT_DELIVERED } else { PEER_NOT_TRACED };
            events.push(
                json!({ "type": "eg", "ts": now, "kind": ROUTER, "cid": 0, "name": peer, "error": error }),
            );
        }
        for stream in stage.streams(route) {
            let mut event = json!({ "type": "js", "ts": now, "stream": stream, "subject": subject });
            if !route.responders {
                event["error"] = "the stream has no leader".into();
            }
            events.push(event);
        }
        events
    }
}

fn targets(route: &Route) -> impl Iterator<Item = &Target> {
    route.plain.iter().chain(route.queues.iter().flat_map(|group| &group.members))
}

/// Headers by name, each with all its values. Empty for a very large block, which is several times larger in
/// JSON.
fn shown(header: &[u8]) -> Value {
    let mut names = Map::new();
    if header.len() > REPORT_BYTES_MAX / 8 {
        return names.into();
    }
    for (name, value) in HeaderBlock(header).iter() {
        let values = names.entry(String::from_utf8_lossy(name)).or_insert_with(|| json!([]));
        if let Value::Array(values) = values {
            values.push(String::from_utf8_lossy(value).into());
        }
    }
    names.into()
}

/// Instead of a subject, in messages that were traced before.
const DISABLED: &[u8] = b"trace disabled";
/// Kinds of connections.
const CLIENT: u8 = 0;
const ROUTER: u8 = 1;
/// The texts of nats-server for servers that do not support tracing.
const PEER_NOT_DELIVERED: &str = "Not delivered because remote does not support message tracing";
const PEER_NOT_TRACED: &str =
    "Message delivered but remote does not support message tracing so no trace event generated from there";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_broker_core::permission::{Grant, Permissions, PublishGrant};
    use levee_protocol::ids::AccountName;
    use levee_protocol::subject::Filter;

    use super::*;
    use crate::auth::users::{AuthConfig, Secret, User};
    use crate::config::connection_limits::SessionLimits;
    use crate::frontend::nats::testing::Server;

    fn check(header: &str, expected: Option<(&str, bool)>) {
        let block = format!("NATS/1.0\r\n{header}\r\n\r\n");
        let expected = expected.map(|(to, is_only)| Trace { to: to.as_bytes(), is_only });
        assert_eq!(Trace::from_header(block.as_bytes()), expected, "{header:?}");
    }

    #[test]
    fn a_trace_needs_a_subject_and_keeps_its_message_from_being_delivered_if_asked_to() {
        check("Color: red", None);
        check("Nats-Trace-Dest: t", Some(("t", false)));
        for on in ["1", "true", "on", "TRUE"] {
            check(&format!("Nats-Trace-Only: {on}\r\nNats-Trace-Dest: t"), Some(("t", true)));
        }
        check("Nats-Trace-Dest: t\r\nNats-Trace-Only: 0", Some(("t", false)));
        check("Nats-Trace-Only: 1", None);
        check("Nats-Trace-Dest: t.*", None);
        check("Nats-Trace-Dest: t.*\r\nNats-Trace-Only: 1", Some(("t.*", true)));
        check("Nats-Trace-Dest: trace disabled\r\nNats-Trace-Only: 1", None);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_trace_of_very_many_subscriptions_is_truncated() {
        const COUNT: usize = 100;
        let (server, subject) = (Server::start(), "x".repeat(REPORT_BYTES_MAX / COUNT));
        let mut client = server.client().await;
        client.send("SUB told told\r\n").await;
        for sid in 0..COUNT {
            client.send(&format!("SUB {subject} {sid}\r\n")).await;
        }

        let header = "NATS/1.0\r\nNats-Trace-Dest: told\r\nNats-Trace-Only: 1\r\n\r\n";
        client.send(&format!("HPUB {subject} {0} {0}\r\n{header}\r\n", header.len())).await;

        assert!(client.line().await.starts_with("MSG told told "));
        let text = client.line().await;
        assert!(text.len() < REPORT_BYTES_MAX * 3 / 2, "{} bytes", text.len());
        let told: Value = serde_json::from_str(&text).unwrap();
        let events = told["events"].as_array().unwrap();
        // The first event is the ingress.
        let left = COUNT - (events.len() - 2);
        assert!(left < COUNT / 2, "{left}");
        let error = format!("{left} more subscriptions have no room here");
        assert_eq!(events.last().unwrap()["error"], error);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_trace_is_not_sent_to_a_denied_subject_in_any_spelling() {
        let deny = vec![Filter::parse("$JS.API.>").unwrap()];
        let grant = Grant { publish: PublishGrant { deny, ..PublishGrant::default() }, ..Grant::default() };
        let user = User {
            name: "some".into(),
            password: Secret::new(""),
            account: AccountName::global(),
            permissions: Some(Arc::new(Permissions::new(grant))),
        };
        let auth = AuthConfig { users: vec![user], ..AuthConfig::default() };
        let server = Server::with(SessionLimits::default(), auth);
        let mut client = server.client_with(r#""user":"some","headers":true"#).await;

        for to in ["$JS.API.STREAM.DELETE.S", "$JS.hub.API.STREAM.DELETE.S"] {
            let header = format!("NATS/1.0\r\nNats-Trace-Dest: {to}\r\n\r\n");
            client.send(&format!("HPUB a {0} {0}\r\n{header}\r\n", header.len())).await;

            client.expect(&format!("-ERR 'Permissions Violation for Publish to \"{to}\"'\r\n")).await;
        }
    }
}
