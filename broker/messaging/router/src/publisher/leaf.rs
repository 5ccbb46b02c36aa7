//! Hot path: publishes the messages that arrive on a leaf link.

use std::sync::Arc;

use super::Publisher;
use crate::InboundItem;
use crate::leaf::{LeafEnd, Origin, Role};
use crate::stage::{Recipients, Staged};

impl Publisher {
    /// Makes it the publisher of a link. The link checks its permissions itself.
    pub fn set_leaf(&mut self, end: &Arc<LeafEnd>) {
        self.limited_link = (!end.may_publish_all(b">")).then(|| Arc::clone(end));
        self.scope.origin = end.origin;
        self.scope.from_hub = end.role == Role::Leaf;
        self.stage.origin = end.origin;
    }

    /// Stages a message for plain subscribers and one member of each of `queues`, and for services if `item` locates it
    /// in the chunk. Returns the number of copies. The requester's own server reports "no responders".
    #[inline]
    pub fn publish_from_leaf(
        &mut self,
        staged: &Staged<'_>,
        queues: &[&[u8]],
        item: Option<InboundItem>,
    ) -> usize {
        let Some(account) = &self.account else { return 0 };
        self.stage.server_traffic(&account.name).received.leaves += staged.message.traffic();
        let at = self.routes.find(&self.router, account, staged.to, self.scope, &mut self.stage);
        if self.is_confined(at, staged) {
            // Of the servers that get a hub's message, only the one with the copy for services responds.
            if item.is_some() && self.refuses_confined(at, staged.message) {
                return 0;
            }
            self.stage.origin = Origin::CONFINED;
        }
        let Some(account) = &self.account else { return 0 };
        let route = self.routes.route(at);
        let wanted = Recipients::Named { plain: true, queues };
        self.stage.crossing.is_secondary_copy = item.is_none();
        let copies = self.stage.deliver(&account.name, at, route, staged, wanted);
        self.stage.origin = self.scope.origin;
        if let Some(item) = item {
            self.stage.sink(route, item);
        }
        copies
    }
}
