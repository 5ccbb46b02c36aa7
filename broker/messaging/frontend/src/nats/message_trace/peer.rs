//! Trace reports of the other nodes. A traced message travels like any other; a separate notice makes the peer report
//! its subscribers.

use std::sync::Arc;

use bytes::Bytes;
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::route::{RouteCache, RouteScope};
use levee_router::stage::Stage;
use prost::Message;
use serde_json::json;

use super::events::{CLIENT, Events, ROUTER};
use super::{HOP, request};
use crate::nats::Sessions;

/// Describes a traced message to a peer that gets it, or would get it.
#[derive(Clone, Message)]
pub(super) struct Notice {
    #[prost(string, tag = "1")]
    pub(super) account: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) subject: Vec<u8>,
    /// The subject for the report.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) report_to: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) header: Vec<u8>,
    /// The size of the header and the payload.
    #[prost(uint64, tag = "5")]
    pub(super) size: u64,
    #[prost(bool, tag = "6")]
    pub(super) is_only: bool,
    /// Whether the peer's plain subscriptions get the message.
    #[prost(bool, tag = "7")]
    pub(super) plain: bool,
    /// The queue groups whose member is on the peer.
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub(super) queues: Vec<Vec<u8>>,
    #[prost(string, tag = "9")]
    pub(super) hop: String,
    /// The name of the publisher's server.
    #[prost(string, tag = "10")]
    pub(super) from: String,
}

impl Sessions {
    /// Sends and serves notices of traced messages.
    pub fn trace_across(self: &Arc<Self>, peers: &Arc<Peers>) {
        let sessions = Arc::downgrade(self);
        let receive = move |from: NodeId, frame: Bytes| match (Notice::decode(frame), sessions.upgrade()) {
            (Ok(notice), Some(sessions)) => sessions.report_notice(&notice),
            (Err(error), _) => tracing::error!(peer = %from, "invalid trace notice from a server: {error}"),
            (_, None) => {}
        };
        peers.on_forward(Forward::TraceNotice, Arc::new(receive));
        self.peers.get_or_init(|| Arc::clone(peers));
    }

    /// Adds the event of a peer, and requests its report.
    pub(super) fn notify_peer(&self, node: NodeId, name: &str, mut notice: Notice, events: &mut Events) {
        let Some(peers) = self.peers.get() else {
            return events.add_untraced(ROUTER, name);
        };
        notice.hop = events.add_hop(name);
        notice.from = self.info().server_name;
        // If the link is down, the client shows the report as missing.
        let _ = peers.forward(node, Forward::TraceNotice, notice.encode_to_vec().into());
    }

    fn report_notice(&self, notice: &Notice) {
        let Ok(account) = AccountName::parse(&notice.account) else { return };
        let (router, mut stage, mut routes) = (self.router(), Stage::new(None), RouteCache::new());
        let scope = RouteScope { local_only: true, ..RouteScope::default() };
        let at = routes.find(router, &router.account(&account), &notice.subject, scope, &mut stage);
        let route = routes.route(at);
        let mut events = Events::new(self.now(), notice.is_only);
        let subject = String::from_utf8_lossy(&notice.subject);
        events.push(
            "in",
            json!({ "kind": ROUTER, "cid": 0, "name": notice.from, "acc": notice.account, "subj": subject }),
        );
        if !notice.plain {
            route.plain.clear();
            route.leaves.clear();
        }
        route.queues.retain(|group| notice.queues.iter().any(|name| **name == *group.name));
        // Which of several members gets the message is decided when it is delivered.
        for group in route.queues.iter_mut().filter(|group| group.members.len() > 1) {
            let name = format!("one of {} members", group.members.len());
            let sub = String::from_utf8_lossy(&group.members[0].subscription.filter);
            let queue = String::from_utf8_lossy(&group.name);
            events.push("eg", json!({ "kind": CLIENT, "cid": 0, "name": name, "sub": sub, "queue": queue }));
            group.members.clear();
        }
        events.add_local(route);
        let mut request = request(&notice.header, notice.size);
        request["header"][HOP] = json!([notice.hop]);
        self.send_report(&account, &notice.report_to, request, events).flush();
    }
}
