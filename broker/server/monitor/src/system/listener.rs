//! The requests of the system account. They arrive through ordinary subscriptions, so they reach every node, also
//! through imports and leaf nodes.

use std::sync::Arc;

use levee_router::local_client::{LocalClient, Received};

use super::respond::{Access, Request};
use super::{System, subjects};

/// Bytes of requests that may be unread. Reading never waits for a response to be built.
const PENDING_MAX: usize = 64 << 20;

/// Subscribes at once. The future reads requests until it is dropped.
pub(super) fn listen(system: Arc<System>) -> impl Future<Output = ()> {
    let subscribe = |system: &System| {
        let client = LocalClient::without_subscription(system.router(), PENDING_MAX);
        let subscriptions: Vec<_> = (subjects::filters(&system.monitor.id).iter().zip(1..))
            .map(|(filter, id)| client.subscriber().subscribe(&system.account, filter.as_bytes(), b"", id))
            .collect();
        (client, subscriptions)
    };
    let mut subscribed = subscribe(&system);
    async move {
        loop {
            subscribed.0.arrival().await;
            for Received { subject, reply, header, payload, .. } in subscribed.0.by_ref() {
                let (account, access) = (system.account.clone(), Access::System);
                system.submit_or_refuse(Request { account, access, subject, reply, header, payload });
                tokio::task::consume_budget().await;
            }
            if subscribed.0.has_overflowed() {
                tracing::warn!("system requests arrived faster than they were read; some were dropped");
                subscribed = subscribe(&system);
            }
        }
    }
}
