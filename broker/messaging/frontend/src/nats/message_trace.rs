//! Message tracing for `nats trace`. The path of a message with a `Nats-Trace-Dest` header is reported to that subject;
//! with `Nats-Trace-Only` the message is not delivered. The publisher's server reports its subscribers, peers and streams,
//! and each [`peer`] its own subscribers. A trace ends at leaf links and at the border of the account.

mod events;
mod peer;

use bytes::BytesMut;
use levee_auth::permissions::Verdict;
use levee_protocol::ids::AccountName;
use levee_protocol::subject;
use levee_protocol::wire::headers::HeaderBlock;
use levee_protocol::wire::{PublishOp, quoted};
use levee_router::publisher::RouteId;
use levee_router::{MessageRef, REPORT_BYTES_MAX, RouteBatch, yield_budget};
use serde_json::{Map, Value, json};

use self::events::{CLIENT, Events};
use self::peer::Notice;
use crate::nats::{Session, Sessions};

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
        let (header, size) = (op.header.of(buf), (op.header.len() + op.payload.len()) as u64);
        let notice = Notice {
            account: account.name.as_str().to_owned(),
            subject: subject.to_vec(),
            report_to: trace.to.to_vec(),
            header: if header.len() > HEADER_BYTES_MAX { Vec::new() } else { header.to_vec() },
            size,
            is_only: trace.is_only,
            ..Notice::default()
        };
        let events = subject::is_valid_literal(trace.to).then(|| self.trace_route(at, notice));
        if !trace.is_only {
            self.stage_publish(at, subject, op, buf);
        }
        let Some(events) = events else {
            tracing::warn!("invalid `Nats-Trace-Dest` subject {}", quoted(trace.to));
            return yield_budget::FULL_BUDGET;
        };
        // The message itself goes first.
        self.publisher.flush_messages();
        let report = self.sessions.send_report(&account.name, trace.to, request(header, size), events);
        self.trace_backpressure.push(report.flush_and_wait());
        yield_budget::FULL_BUDGET
    }

    /// The events of a message on this server. Sends the notice to the peers on its route.
    fn trace_route(&mut self, at: RouteId, mut notice: Notice) -> Events {
        let mut events = Events::new(self.sessions.now(), notice.is_only);
        let subject = String::from_utf8_lossy(&notice.subject);
        let (cid, name) = (self.handle.cid, &self.client.name);
        events.push(
            "in",
            json!({ "kind": CLIENT, "cid": cid, "name": name, "acc": notice.account, "subj": subject }),
        );
        let (mapped, route, stage) = self.publisher.destinations(at);
        if let Some(mapped) = mapped {
            events.push("sm", json!({ "to": String::from_utf8_lossy(mapped) }));
            notice.subject = mapped.to_vec();
        }
        events.add_local(route);
        for (slot, link) in stage.peers(route) {
            let groups =
                route.queues.iter().filter(|group| group.remote.iter().any(|peer| peer.slot == slot));
            let queues = groups.map(|group| group.name.to_vec()).collect();
            let plain = route.links.iter().any(|peer| peer.slot == slot);
            self.sessions.notify_peer(
                link.node(),
                &link.name(),
                Notice { plain, queues, ..notice.clone() },
                &mut events,
            );
        }
        for stream in stage.streams(route) {
            let mut event = json!({ "stream": stream, "subject": String::from_utf8_lossy(&notice.subject) });
            if !route.responders {
                event["error"] = "the stream has no leader".into();
            }
            events.push("js", event);
        }
        events
    }
}

impl Sessions {
    /// Stages this server's report.
    fn send_report(&self, account: &AccountName, to: &[u8], request: Value, events: Events) -> RouteBatch {
        let mut report =
            json!({ "server": self.server_summary(), "request": request, "events": events.list });
        if events.hops > 0 {
            report["hops"] = events.hops.into();
        }
        let (report, mut batch) = (report.to_string(), self.router().batch());
        batch.publish(
            account,
            MessageRef { subject: to, payload: report.as_bytes(), ..MessageRef::default() },
        );
        batch
    }
}

/// The traced message in a report.
fn request(header: &[u8], size: u64) -> Value {
    json!({ "header": shown(header), "msgsize": size })
}

/// Headers by name, each with all its values. Empty for a very large block, which is several times larger in
/// JSON.
fn shown(header: &[u8]) -> Value {
    let mut names = Map::new();
    if header.len() > HEADER_BYTES_MAX {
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
/// The header that places a peer's report in the trace.
const HOP: &str = "Nats-Trace-Hop";
/// The largest header block that reports show.
const HEADER_BYTES_MAX: usize = REPORT_BYTES_MAX / 8;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_auth::users::{AuthConfig, Secret, User};
    use levee_config::connection_limits::SessionLimits;
    use levee_protocol::ids::AccountName;
    use levee_protocol::permission::{Grant, Permissions, PublishGrant};
    use levee_protocol::subject::Filter;

    use super::*;
    use crate::nats::testing::Server;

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
        const COUNT: usize = 4000;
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
        let trace: Value = serde_json::from_str(&text).unwrap();
        let events = trace["events"].as_array().unwrap();
        // The first event is the ingress.
        let left = COUNT - (events.len() - 2);
        assert!(left < COUNT / 2, "{left}");
        let error = format!("{left} more subscriptions are not listed");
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
