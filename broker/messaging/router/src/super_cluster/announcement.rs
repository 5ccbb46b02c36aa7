//! Announces the interest of this cluster on an inbound connection, for every account that has a table.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::watch;

use crate::{AccountTable, Router, Subscriber};

/// While it exists, changes of interest are sent on the connection.
pub struct Announcement {
    router: Arc<Router>,
    link: Arc<Subscriber>,
    tables: watch::Receiver<Vec<Arc<AccountTable>>>,
    /// How many of `tables` are announced.
    attached: usize,
}

impl Announcement {
    /// Sends nothing yet. `link` must be that of a cluster gateway.
    pub fn new(router: &Arc<Router>, link: &Arc<Subscriber>) -> Self {
        let tables = router.tables.subscribe();
        Self { router: Arc::clone(router), link: Arc::clone(link), tables, attached: 0 }
    }

    /// Sends the interest of all accounts, and of those that appear later. Cancel safe.
    pub async fn run(&mut self) -> Infallible {
        loop {
            while self.attach_next() {
                // The lists of all accounts may exceed the connection's limit.
                self.link.outbound.caught_up().await;
                tokio::task::consume_budget().await;
            }
            self.router.announce_imports();
            let attached = self.attached;
            // The router holds the sender.
            let _ = self.tables.wait_for(|tables| tables.len() > attached).await.is_ok();
        }
    }

    /// False if all accounts are announced.
    pub(super) fn attach_next(&mut self) -> bool {
        let Some(table) = self.tables.borrow().get(self.attached).cloned() else { return false };
        self.attached += 1;
        if self.router.local_interest().attach_leaf(&table, &self.link) {
            self.router.services().announce(&table.name);
        }
        true
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.router.leaves().detach_everywhere(self.link.cid);
    }
}
