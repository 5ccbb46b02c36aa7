//! The events of one server's trace report, in nats-server's format.

use levee_protocol::time::Timestamp;
use levee_router::REPORT_BYTES_MAX;
use levee_router::route::{Route, Target};
use serde_json::{Value, json};

/// Kinds of connections.
pub(super) const CLIENT: u8 = 0;
pub(super) const ROUTER: u8 = 1;
const GATEWAY: u8 = 2;
const LEAF: u8 = 4;

/// The events so far.
pub(super) struct Events {
    pub(super) list: Vec<Value>,
    /// The number of peers that send reports of their own.
    pub(super) hops: usize,
    now: Timestamp,
    /// Whether the message is not delivered.
    is_only: bool,
}

impl Events {
    pub(super) fn new(now: Timestamp, is_only: bool) -> Self {
        Self { list: Vec::new(), hops: 0, now, is_only }
    }

    pub(super) fn push(&mut self, kind: &str, mut event: Value) {
        event["type"] = kind.into();
        event["ts"] = json!(self.now);
        self.list.push(event);
    }

    /// Adds the subscribers and leaf links of a route whose queue groups have at most one member each.
    pub(super) fn add_local(&mut self, route: &Route) {
        let targets = || route.plain.iter().chain(route.queues.iter().flat_map(|group| &group.members));
        let mut bytes_left = REPORT_BYTES_MAX;
        for (reported, target) in targets().enumerate() {
            let event = subscriber(target);
            let Some(left) = bytes_left.checked_sub(event.to_string().len()) else {
                let error = format!("{} more subscriptions are not listed", targets().count() - reported);
                self.push("eg", json!({ "kind": CLIENT, "cid": 0, "error": error }));
                break;
            };
            bytes_left = left;
            self.push("eg", event);
        }
        for link in route.leaves.iter().filter(|link| link.is_plain) {
            let cluster = link.cluster_name();
            self.add_untraced(if cluster.is_some() { GATEWAY } else { LEAF }, cluster.unwrap_or_default());
        }
    }

    /// Adds a server that sends no report, with nats-server's texts for that.
    pub(super) fn add_untraced(&mut self, kind: u8, name: &str) {
        let error = if self.is_only {
            "Not delivered because remote does not support message tracing"
        } else {
            "Message delivered but remote does not support message tracing so no trace event generated from there"
        };
        self.push("eg", json!({ "kind": kind, "cid": 0, "name": name, "error": error }));
    }

    /// Adds a peer that sends its own report. Returns the hop by which the client joins the two.
    pub(super) fn add_hop(&mut self, name: &str) -> String {
        self.hops += 1;
        let hop = self.hops.to_string();
        self.push("eg", json!({ "kind": ROUTER, "cid": 0, "name": name, "hop": hop }));
        hop
    }
}

fn subscriber(target: &Target) -> Value {
    let subscription = &target.subscription;
    let mut event = json!({
        "kind": CLIENT, "cid": subscription.owner.cid, "name": subscription.owner.client().name,
        "sub": String::from_utf8_lossy(&subscription.filter),
    });
    if !subscription.queue.is_empty() {
        event["queue"] = String::from_utf8_lossy(&subscription.queue).into();
    }
    event
}
