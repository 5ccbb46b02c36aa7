//! Hot path: the publishing side of a client, independent of its protocol. A frontend calls
//! [`Publisher::authorize`] and [`Publisher::publish`] for each message of a read chunk, then flushes once.

mod confirmed;
mod leaf;
mod rollups;

use std::sync::Arc;

use levee_auth::permissions::{PermissionChecker, Verdict};
use levee_protocol::api::dead_letter_request;

pub use self::confirmed::ConfirmingStream;
use crate::leaf::{LeafEnd, Origin};
use crate::route::{Route, RouteCache, RouteScope, settle};
use crate::stage::{Recipients, Stage, Staged};
use crate::{AccountTable, InboundItem, MessageRef, Router, Subscriber};

/// One client's route cache and staged messages, with the checks that apply to its publishes.
pub struct Publisher {
    /// The client's account; `None` until it has joined one. Call [`Self::clear_routes`] after a change.
    pub account: Option<Arc<AccountTable>>,
    /// The staged messages, and the client's own output.
    pub stage: Stage,
    router: Arc<Router>,
    /// The receiving side of the same client.
    subscriber: Arc<Subscriber>,
    /// The client's permissions; `None` if unrestricted.
    guard: Option<Arc<PermissionChecker>>,
    /// The leaf link that it publishes for, if that may carry only some subjects.
    limited_link: Option<Arc<LeafEnd>>,
    scope: RouteScope,
    routes: RouteCache,
    /// The subject that a mapping chose for the last refused publish.
    refused_as: Option<Vec<u8>>,
}

/// The route of one message. Valid until the publisher's next lookup or refresh.
#[derive(Clone, Copy, Debug)]
pub struct RouteId(u32);

/// The reason why a publish is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Refusal {
    /// The client has not joined an account.
    NoAccount,
    /// The subject is reserved, or the client's permissions deny it.
    Subject,
    /// The reply subject is reserved.
    Reply,
}

/// The result of staging a publish.
#[derive(Clone, Copy, Debug, Default)]
pub struct Published {
    /// The number of copies staged for subscribers and peers.
    pub copies: usize,
    /// Whether the client is owed [`Publisher::send_no_responders`].
    pub has_no_responders: bool,
}

impl Publisher {
    /// An unrestricted publisher without an account.
    pub fn new(router: Arc<Router>, subscriber: Arc<Subscriber>) -> Self {
        Self {
            account: None,
            stage: Stage::new(Some(&subscriber)),
            router,
            subscriber,
            guard: None,
            limited_link: None,
            scope: RouteScope::default(),
            routes: RouteCache::new(),
            refused_as: None,
        }
    }

    /// The client's permissions; `None` if unrestricted.
    pub fn guard(&self) -> Option<&Arc<PermissionChecker>> {
        self.guard.as_ref()
    }

    /// Sets the client's permissions, for its subscriber too. Existing subscriptions and routes are not
    /// updated.
    pub fn set_guard(&mut self, guard: Option<Arc<PermissionChecker>>) {
        self.subscriber.set_guard(guard.clone());
        self.routes.set_permissions(guard.clone());
        self.guard = guard;
    }

    /// Sets whether the client receives its own messages. Cached routes are not updated.
    pub fn set_echo(&mut self, echo: bool) {
        self.scope.without = (!echo).then_some(self.subscriber.cid);
    }

    /// Looks up the route of a publish. Refuses one that the client's permissions deny or that would
    /// impersonate the system.
    #[inline]
    pub fn authorize(&mut self, subject: &[u8], reply: &[u8]) -> Result<RouteId, Refusal> {
        let Some(account) = &self.account else { return Err(Refusal::NoAccount) };
        let at = self.routes.find(&self.router, account, subject, self.scope, &mut self.stage);
        if matches!(subject.first(), Some(b'_' | b'$')) && RESERVED.iter().any(|own| subject.starts_with(own))
        {
            return Err(Refusal::Subject);
        }
        let route = self.routes.route(at);
        if (route.verdict != Verdict::Allowed || route.is_mapped) && !self.is_permitted(at, subject) {
            return Err(Refusal::Subject);
        }
        if matches!(reply.first(), Some(b'_' | b'$'))
            && RESERVED_REPLIES.iter().any(|own| reply.starts_with(own))
        {
            return Err(Refusal::Reply);
        }
        Ok(RouteId(at))
    }

    /// Looks up the route of a publish that [`Self::authorize`] has accepted earlier.
    pub fn route_again(&mut self, subject: &[u8]) -> Option<RouteId> {
        let account = self.account.as_ref()?;
        Some(RouteId(self.routes.find(&self.router, account, subject, self.scope, &mut self.stage)))
    }

    /// Checks the subject that a mapping chooses, or uses up a permission to respond to a request that the
    /// client received.
    fn is_permitted(&mut self, at: u32, subject: &[u8]) -> bool {
        let Some(guard) = &self.guard else { return true };
        let route = self.routes.route(at);
        let verdict = route.verdict;
        let mapped = if route.is_mapped { route.mapped(self.stage.draw_roll()) } else { None };
        let Some(mapped) = mapped else { return verdict == Verdict::Allowed || guard.take_response(subject) };
        let is_permitted = mapped.route.verdict == Verdict::Allowed || guard.take_response(&mapped.subject);
        self.refused_as = (!is_permitted).then(|| mapped.subject.clone());
        is_permitted
    }

    /// The subject on which the next publish on this authorized route arrives, after the account's mappings. `None` if a
    /// mapping drops it.
    #[inline]
    pub fn destination<'a>(&'a mut self, RouteId(at): RouteId, subject: &'a [u8]) -> Option<&'a [u8]> {
        let route = self.routes.route(at);
        if !route.is_mapped {
            return Some(subject);
        }
        route.mapped(self.stage.next_roll()).map(|mapped| &mapped.subject[..])
    }

    /// After [`Refusal::Subject`]: the subject that was denied, if a mapping chose it.
    pub fn take_refused_subject(&mut self) -> Option<Vec<u8>> {
        self.refused_as.take()
    }

    /// The route of one authorized message, with the queue group members already chosen.
    pub fn route_for_one(&mut self, account: &AccountTable, subject: &[u8]) -> RouteId {
        RouteId(self.routes.find_for_one(&self.router, account, subject, self.scope, &mut self.stage))
    }

    /// The destinations of [`Self::route_for_one`]: the new subject if it is mapped, that subject's route, and the stage
    /// that knows its peers and streams.
    pub fn destinations(&mut self, RouteId(at): RouteId) -> (Option<&[u8]>, &Route, &Stage) {
        let route = self.routes.route(at);
        let roll =
            route.is_mapped.then(|| self.stage.next_roll()).filter(|roll| route.mapped(*roll).is_some());
        match roll {
            Some(roll) => {
                let mapped = route.mapped(roll).expect("the roll was checked");
                (Some(&mapped.subject), &mapped.route, &self.stage)
            }
            None => (None, route, &self.stage),
        }
    }

    /// Stages a message for all destinations of its route. `item` locates it in the chunk that
    /// [`Stage::flush_sinks`] will get.
    #[inline]
    pub fn publish(
        &mut self,
        RouteId(at): RouteId,
        staged: &Staged<'_>,
        item: InboundItem,
        wants_no_responders: bool,
    ) -> Published {
        let is_confined = self.is_confined(at, staged);
        if is_confined && self.refuses_confined(at, staged.message) {
            return Published::default();
        }
        let Some(account) = &self.account else { return Published::default() };
        let route = self.routes.route(at);
        if is_confined {
            self.stage.origin = Origin::CONFINED;
        }
        if let Some(misdirection) = &mut route.misdirection {
            misdirection.note(&self.router, &account.name, self.subscriber.cid);
        }
        let guard = self.guard.as_deref().filter(|_| route.checks_dead_letters);
        let copies = match guard.and_then(|guard| dead_letter_mark(guard, staged)) {
            None => self.stage.deliver(&account.name, at, route, staged, Recipients::All),
            Some(header) => {
                let message = MessageRef { header: &header, ..staged.message };
                let marked = Staged { message, to: staged.to, tail: &[] };
                self.stage.deliver(&account.name, at, route, &marked, Recipients::All)
            }
        };
        self.stage.origin = Origin::NONE;
        // A client retries after "no responders", so this publish must have no effect, even if a stream has a
        // leader by now.
        let has_no_responders =
            copies == 0 && !route.responders && !staged.message.reply.is_empty() && wants_no_responders;
        if !route.sinks.is_empty() && !has_no_responders {
            self.stage.sink(route, item);
        }
        Published { copies, has_no_responders }
    }

    /// Sends "no responders" on the requester's own subscription.
    #[cold]
    pub fn send_no_responders(&mut self, subject: &[u8], reply: &[u8]) {
        let Some(account) = &self.account else { return };
        let (cid, mut looked_up) = (self.subscriber.cid, 0);
        let own = account.find_match(reply, |subscription| {
            looked_up += 1;
            subscription.owner.cid == cid && subscription.queue.is_empty() && subscription.is_open()
        });
        self.routes.add_looked_up(looked_up);
        if let Some(own) = own
            && self.stage.admit_own(&own)
        {
            self.subscriber.encoding.put_no_responders(self.stage.own(), reply, &own.sid, subject);
        }
    }

    /// Flushes messages for other clients and peers.
    pub fn flush_messages(&mut self) {
        let routes = &mut self.routes;
        self.stage.take_uncounted(|at| settle(routes.route(at)));
        self.stage.flush_others(&self.router);
    }

    /// Clears the route cache if it may be stale, and returns whether it did.
    pub fn refresh_routes(&mut self) -> bool {
        self.routes.refresh(&self.router, &mut self.stage)
    }

    /// Clears the route cache, after the client's account, permissions or options changed.
    pub fn clear_routes(&mut self) {
        self.routes.clear(&mut self.stage);
        self.stage.clear_caller();
    }

    /// Whether an idle client should call [`Self::release_routes`].
    pub fn has_large_cache(&self) -> bool {
        self.routes.is_large(&self.stage)
    }

    /// Clears the route cache and frees its memory.
    pub fn release_routes(&mut self) {
        self.routes.release(&mut self.stage);
    }

    /// See [`RouteCache::take_looked_up`].
    #[inline]
    pub fn take_looked_up(&mut self) -> usize {
        self.routes.take_looked_up()
    }
}

/// The headers for a request whose dead-letter subject the user may not write. A server behind a link does not know the user.
#[cold]
fn dead_letter_mark(guard: &PermissionChecker, staged: &Staged<'_>) -> Option<Vec<u8>> {
    let MessageRef { subject, header, payload, .. } = staged.message;
    let may_publish = |subject: &[u8]| guard.may_publish_all(subject);
    dead_letter_request::marked_header(subject, header, payload, may_publish)
}

/// Subjects of the system itself, which no client may use.
const RESERVED: [&[u8]; 3] = [b"_GR_.", b"$GR.", b"$NRG."];
/// Reply subjects that would make a response look like a message of the system itself.
const RESERVED_REPLIES: [&[u8]; 4] = [b"_R_.", b"$JS.ACK.", b"_GR_.", b"$GR."];
