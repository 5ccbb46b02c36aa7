//! The requests of all other accounts. A service takes them on the client's node and forwards them to the peers, so an
//! account needs no subscriptions, and costs nothing until it sends one.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use levee_cluster::kinds::Forward;
use levee_config::account::Accounts;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::{ClientInfo, ConnectionKind, Inbound, Resolved, Services, Sink};
use levee_runtime::tasks;
use prost::Message;

use super::System;
use super::respond::{Access, Request};
use super::subjects::{PREFIX, Subject, Target};

/// A request as it is sent to a peer.
#[derive(Message)]
struct Relayed {
    #[prost(string, tag = "1")]
    account: String,
    #[prost(bool, tag = "2")]
    is_unrestricted: bool,
    #[prost(bytes = "bytes", tag = "3")]
    subject: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    reply: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    header: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    payload: Bytes,
}

pub(super) fn register(system: &Arc<System>) {
    system.router().register_services(None, PREFIX.as_bytes(), Arc::new(Relay(Arc::downgrade(system))));
    let receiver = Arc::downgrade(system);
    let receive = move |from: NodeId, frame: Bytes| {
        let Some(system) = receiver.upgrade() else { return };
        match Relayed::decode(frame).ok().and_then(|relayed| system.request_of(relayed)) {
            Some(request) => system.submit_or_refuse(request),
            None => tracing::error!(peer = %from, "invalid system request from a server"),
        }
    };
    system.monitor.peers.on_forward(Forward::SystemRequest, Arc::new(receive));
}

struct Relay(Weak<System>);

impl Services for Relay {
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        let is_served = |system: Arc<System>| Some(system.serves(account, Subject::parse(subject)?));
        if self.0.upgrade().and_then(is_served) != Some(true) {
            return Resolved::default();
        }
        let sink = AccountRequests { system: Weak::clone(&self.0), account: account.clone() };
        Resolved { sinks: vec![Arc::new(sink)], responders: true }
    }
}

struct AccountRequests {
    system: Weak<System>,
    account: AccountName,
}

impl Sink for AccountRequests {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let (system, account) = (self.system.upgrade()?, self.account.to_string());
        let is_unrestricted =
            from.is_unrestricted && matches!(from.kind, ConnectionKind::Nats | ConnectionKind::WebSocket);
        // The client's socket is not read until its requests are admitted.
        let admitted = tasks::spawn("relay system requests", async move {
            for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
                // Copied, so that a waiting request does not pin the read buffer.
                let [subject, reply, header, payload] = [item.subject, item.reply, item.header, item.payload]
                    .map(|part| Bytes::copy_from_slice(part.of(&batch.chunk)));
                let account = account.clone();
                system.relay(Relayed { account, is_unrestricted, subject, reply, header, payload }).await;
            }
        });
        Some(admitted.map(drop).boxed())
    }
}

impl System {
    /// Whether the relay serves a subject in an account. Any other gets "no responders".
    fn serves(&self, account: &AccountName, subject: Subject<'_>) -> bool {
        if *account == self.account {
            return false;
        }
        let (own, peers) = (&self.monitor.id, &self.monitor.peers);
        let exists = match subject.target {
            Target::Server(id) => {
                id == own || peers.all_peers().iter().any(|peer| peers.server_id(peer.node) == id)
            }
            Target::All | Target::Account(_) | Target::OwnAccount => true,
        };
        subject.is_for_every_account() || (exists && self.is_shared(account))
    }

    /// Whether this is the global account of a server without accounts, which operates the cluster.
    fn is_shared(&self, account: &AccountName) -> bool {
        *account == AccountName::global()
            && Accounts::of(&self.monitor.active_config.load().config).operator() == *account
    }

    /// Submits a local client's request here and on all peers, or refuses it once.
    async fn relay(self: &Arc<Self>, relayed: Relayed) {
        let frame = Bytes::from(relayed.encode_to_vec());
        let Some(request) = self.request_of(relayed) else { return };
        if let Err(failure) = request.check() {
            return self.refuse(&request, &failure);
        }
        let permit = self.lane(&request).admit().await;
        let peers = &self.monitor.peers;
        for peer in peers.peers() {
            // A peer that is gone does not respond.
            let _ = peers.forward(peer.node, Forward::SystemRequest, frame.clone());
        }
        self.submit(request, permit);
    }

    /// Each node grants access by its own configuration.
    fn request_of(&self, relayed: Relayed) -> Option<Request> {
        let Relayed { account, is_unrestricted, subject, reply, header, payload } = relayed;
        let account = AccountName::parse(&account).ok()?;
        let access =
            if is_unrestricted && self.is_shared(&account) { Access::Reports } else { Access::OwnAccount };
        Some(Request { account, access, subject, reply, header, payload })
    }
}
