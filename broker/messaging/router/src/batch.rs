//! Messages that the node itself publishes: consumer deliveries, API responses, advisories.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, join_all};
use levee_protocol::ids::AccountName;
use levee_protocol::subject::matches;

use crate::peer_queue::Link;
use crate::route::{AccountRoutes, RouteScope, RoutesByAccount, settle_uncounted};
use crate::sink::{ClientInfo, Inbound, Sink};
use crate::stage::crossings::Capture;
use crate::stage::{Recipients, Stage, Staged};
use crate::{AccountTable, MessageRef, Router, SinkId, repeat};

/// Stages many messages and flushes them once. Keep one for its owner's lifetime, because it caches routes.
pub struct RouteBatch {
    router: Arc<Router>,
    stage: Stage,
    accounts: RoutesByAccount,
    /// Sinks that were full after their last batch, by id, with futures that resolve when they have capacity.
    full: BTreeMap<SinkId, BoxFuture<'static, ()>>,
    /// The same for the sinks that last took deliveries or imported messages.
    full_of_copies: Vec<BoxFuture<'static, ()>>,
}

impl RouteBatch {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        let (stage, accounts) = (Stage::new(None), RoutesByAccount::default());
        Self { router, stage, accounts, full: BTreeMap::new(), full_of_copies: Vec::new() }
    }

    /// Routes to the local and remote subscribers of `to`, which see `message.subject` as the subject.
    /// Streams do not capture it. Returns the number of copies staged.
    pub fn send(&mut self, account: &AccountName, to: &[u8], message: MessageRef<'_>) -> usize {
        self.stage(account, to, message, Capture::None)
    }

    /// Like [`Self::send`], for a push consumer, whose deliveries streams capture too. They receive them at
    /// [`Self::flush_streams`], which must be called without a stream's or consumer's lock.
    pub fn push(&mut self, account: &AccountName, to: &[u8], message: MessageRef<'_>) -> usize {
        self.stage(account, to, message, Capture::Streams)
    }

    /// Like [`Self::push`], for a message that a stream of `account` has stored without a publish. Only the streams of importing
    /// accounts capture it.
    pub fn push_stored(&mut self, account: &AccountName, message: MessageRef<'_>) {
        self.stage(account, message.subject, message, Capture::Importers);
    }

    fn stage(
        &mut self,
        account: &AccountName,
        to: &[u8],
        message: MessageRef<'_>,
        capture: Capture,
    ) -> usize {
        if self.is_full() {
            self.flush();
        }
        self.stage.crossing.capture = capture;
        if self.stage.staged() == 0 {
            self.accounts.refresh(&self.router, &mut self.stage);
        }
        let known = self.accounts.find(account.as_str().as_bytes());
        let account_at = known.unwrap_or_else(|| self.accounts.add(&self.router, account));
        let AccountRoutes { table, routes } = self.accounts.at(account_at);
        let at = routes.find(&self.router, table, to, RouteScope::default(), &mut self.stage);
        let staged = Staged { message, to, tail: &[] };
        let route = routes.route(at);
        let copies = self.stage.deliver(account, at, route, &staged, Recipients::All);
        settle_uncounted(&mut self.stage, route);
        if capture == Capture::Streams && !route.sinks.is_empty() {
            self.stage.sink_copy(route, message);
        }
        copies
    }

    /// Stages a one-way message between servers. It travels in one frame with the messages that are staged for that peer.
    pub fn forward(&mut self, link: &Arc<Link>, kind: u8, payload: &[u8]) {
        self.stage.stage_forward(link, kind, payload);
    }

    /// Whether the next message causes a flush before it is staged.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.stage.staged() > STAGED_MAX
    }

    /// Hands streams the messages that were staged for them.
    pub fn flush_streams(&mut self) {
        let full = self.stage.flush_copies();
        if !full.is_empty() {
            self.full_of_copies = full;
        }
    }

    /// Sends a response to the reply subject `to`.
    pub fn answer(&mut self, account: &AccountName, to: &[u8], payload: &[u8]) {
        self.send(account, to, MessageRef { subject: to, payload, ..MessageRef::default() });
    }

    /// Publishes like a client, to subscribers and to streams that capture the subject. High-volume callers
    /// must wait for [`Self::capacity`].
    pub fn publish(&mut self, account: &AccountName, message: MessageRef<'_>) -> usize {
        let copies = self.stage(account, message.subject, message, Capture::All);
        self.flush_streams();
        let resolved = self.router.services().resolve(account, message.subject);
        self.hand_over(account, message, &resolved.sinks);
        copies + resolved.sinks.len()
    }

    /// Publishes a partition's advisory, which has no header, and repeats it on the subject `second` for those that this misses.
    pub fn publish_and_repeat(
        &mut self,
        account: &AccountName,
        message: MessageRef<'_>,
        second: &[u8],
        id: &str,
    ) {
        let (router, first) = (Arc::clone(&self.router), message.subject);
        let own = router.account(account);
        let sinks =
            |table: &AccountTable, subject: &[u8]| router.services().resolve(&table.name, subject).sinks;
        let takes = |table: &AccountTable, subject: &[u8], id: SinkId| {
            sinks(table, subject).iter().any(|sink| sink.id() == id)
        };
        let had_first = |importer: &AccountTable, got: &dyn Fn(&[u8]) -> bool| {
            own.any_crossing(first, &|table, local| table.name == importer.name && got(local))
        };
        let stream_missed = |importer: &AccountTable, local: &[u8]| {
            sinks(importer, local)
                .iter()
                .any(|sink| !had_first(importer, &|first| takes(importer, first, sink.id())))
        };
        let subscriber_missed = |importer: &AccountTable, local: &[u8]| {
            importer.has_any(local, |filter, _| !had_first(importer, &|first| matches(filter, first)))
        };
        let is_for_importers = own.any_crossing(second, &stream_missed);
        if is_for_importers
            || own.has_any(second, |filter, _| !matches(filter, first))
            || own.any_crossing(second, &subscriber_missed)
        {
            // A stream behind an import or a link may get both, and then stores one.
            let id = format!("Nats-Msg-Id: {id}\r\n\r\n");
            let [header, marked] =
                [&b"NATS/1.0\r\n"[..], repeat::MARK].map(|start| [start, id.as_bytes()].concat());
            self.publish(account, MessageRef { header: &header, ..message });
            let capture = if is_for_importers { Capture::Importers } else { Capture::None };
            self.stage(account, second, MessageRef { subject: second, header: &marked, ..message }, capture);
            self.flush_streams();
        } else {
            self.publish(account, message);
        }
        let mut missed = sinks(&own, second);
        missed.retain(|sink| !takes(&own, first, sink.id()));
        self.hand_over(account, MessageRef { subject: second, ..message }, &missed);
    }

    fn hand_over(&mut self, account: &AccountName, message: MessageRef<'_>, sinks: &[Arc<dyn Sink>]) {
        if sinks.is_empty() {
            return;
        }
        let from = Arc::new(ClientInfo::node(account.clone()));
        let batch = Inbound::one(message);
        for sink in sinks {
            // A full sink has taken the batch nevertheless.
            match sink.accept(&from, batch.clone()) {
                Some(room) => {
                    self.full.insert(sink.id(), room);
                }
                None => {
                    self.full.remove(&sink.id());
                }
            }
        }
    }

    /// Flushes all staged messages. Dropping the batch also flushes.
    pub fn flush(&mut self) {
        self.stage.flush_others(&self.router);
    }

    /// Resolves when the streams that were full after a publish have capacity again; `None` if none was full.
    pub fn capacity(&mut self) -> Option<BoxFuture<'static, ()>> {
        let mut full = std::mem::take(&mut self.full_of_copies);
        full.extend(std::mem::take(&mut self.full).into_values());
        (!full.is_empty()).then(|| join_all(full).map(drop).boxed())
    }

    /// Flushes. Resolves when streams have capacity and other destinations have had a moment to drain.
    pub fn flush_and_wait(mut self) -> BoxFuture<'static, ()> {
        self.flush();
        let wait = async move {
            if let Some(room) = self.capacity() {
                room.await;
            }
            self.wait_for_drain().await;
        };
        wait.boxed()
    }

    /// Whether a destination signalled backpressure at the last flush. A high-volume producer should then
    /// wait in [`Self::wait_for_drain`].
    #[must_use]
    pub fn pressure(&self) -> bool {
        self.stage.is_congested()
    }

    /// Whether that destination is near its limit. If so, it is not waited for, and the caller must stop
    /// sending to it.
    pub fn take_near_limit(&mut self) -> bool {
        self.stage.take_near_limit()
    }

    /// Waits, for a bounded time, until the congested destination has drained.
    pub async fn wait_for_drain(&mut self) {
        self.stage.wait_for_drain().await;
    }

    /// Like [`Self::wait_for_drain`], for a producer that can wait indefinitely and rechecks the pressure.
    pub async fn wait(&mut self) {
        self.stage.wait().await;
    }
}

impl Drop for RouteBatch {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The batch flushes by itself when that much is staged.
const STAGED_MAX: usize = 256 << 10;
