//! Hot path: publishes the messages of an inbound connection, in any account. One route lookup per message, cached as for a
//! client's publishes.

use std::sync::Arc;

use levee_protocol::ids::AccountName;

use super::names_services;
use super::namesakes::Namesakes;
use crate::peer_queue::Link;
use crate::route::{AccountRoutes, RouteScope, RoutesByAccount, settle_uncounted};
use crate::stage::{Recipients, Stage, Staged};
use crate::{AccountTable, InboundItem, MessageRef, Router, Subscriber};

/// The route caches and staged messages of one inbound connection.
pub struct ClusterReceiver {
    /// The staged messages, and the connection's own output.
    pub stage: Stage,
    router: Arc<Router>,
    link: Arc<Subscriber>,
    accounts: RoutesByAccount,
    /// The account of the last message, as an index into `accounts`.
    current: Option<usize>,
    namesakes: Namesakes,
}

/// A message from another cluster.
pub struct Arrived<'a> {
    /// The message.
    pub staged: Staged<'a>,
    /// The subject that it was sent on. A key-value write has its domain there.
    pub addressed: &'a [u8],
    /// The queue groups of which a member in this cluster gets it.
    pub queues: &'a [&'a [u8]],
    /// Its place in the read chunk, for services.
    pub item: InboundItem,
    /// Whether it came with a return path.
    pub is_response: bool,
    /// The peer that this path names. It gets the message even if its interest has not arrived here.
    pub requester: Option<&'a Arc<Link>>,
}

impl ClusterReceiver {
    /// `link` must be that of a cluster gateway.
    pub fn new(router: &Arc<Router>, link: &Arc<Subscriber>) -> Self {
        let mut stage = Stage::new(Some(link));
        stage.crossing.is_from_cluster = true;
        Self {
            stage,
            router: Arc::clone(router),
            link: Arc::clone(link),
            accounts: RoutesByAccount::default(),
            current: None,
            namesakes: Namesakes::default(),
        }
    }

    /// Drops what may be stale. Call it after a flush.
    pub fn refresh(&mut self) {
        self.accounts.refresh(&self.router, &mut self.stage);
        self.namesakes.reset();
    }

    /// Selects the account of the next message. `None` if this node has no such account, and so no interest.
    #[inline]
    pub fn enter(&mut self, account: &[u8]) -> Option<&Arc<AccountTable>> {
        let accounts = &mut self.accounts;
        self.current = self
            .current
            .filter(|at| accounts.at(*at).table.name.as_str().as_bytes() == account)
            .or_else(|| {
                accounts.find(account).or_else(|| {
                    let name = AccountName::parse(str::from_utf8(account).ok()?).ok()?;
                    self.router.find_account(&name).map(|_| accounts.add(&self.router, &name))
                })
            });
        Some(&self.accounts.at(self.current?).table)
    }

    /// Stages a message in the selected account. Returns the number of copies and of subscriptions examined.
    #[inline]
    pub fn publish(&mut self, arrived: &Arrived<'_>) -> usize {
        let Arrived { mut staged, addressed, queues, item, is_response, requester } = *arrived;
        let Some((at, end)) = self.current.zip(self.link.leaf.as_ref()) else { return 0 };
        let AccountRoutes { table, routes } = self.accounts.at(at);
        self.stage.server_traffic(&table.name).received.clusters += staged.message.traffic();
        if end.stays_in_cluster(&table.name, addressed) {
            return 0;
        }
        let Some(from) = &end.cluster else { return 0 };
        let is_for_services = names_services(queues) && !self.namesakes.is_of_sender(table, from, staged.to);
        if let Some(reply) = self.namesakes.qualify(&self.router, table, from, staged.message.reply) {
            staged = Staged { message: MessageRef { reply, ..staged.message }, tail: &[], ..staged };
        }
        let scope = RouteScope { from_cluster: true, ..RouteScope::default() };
        let at = routes.find(&self.router, table, staged.to, scope, &mut self.stage);
        let looked_up = routes.take_looked_up();
        let route = routes.route(at);
        // The sender of a response may not know the queue groups on its subject either.
        let wanted = if is_response && queues.is_empty() {
            Recipients::All
        } else {
            Recipients::Named { plain: true, queues }
        };
        let mut copies = self.stage.deliver(&table.name, at, route, &staged, wanted);
        settle_uncounted(&mut self.stage, route);
        if is_for_services {
            self.stage.sink(route, item);
        }
        if let Some(peer) = requester {
            copies += self.stage.deliver_to_unlisted_peer(peer, &table.name, route, &staged);
        }
        copies + looked_up
    }

    /// Flushes the messages for clients, peers and leaves.
    pub fn flush_messages(&mut self) {
        self.stage.flush_others(&self.router);
    }
}
