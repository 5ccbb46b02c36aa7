//! Permission checks for one connection, with their per-connection state.
//!
//! Publish verdicts are cached in the publisher's routes, and delivery verdicts in the routes to the
//! subscriber. So nothing is checked per message, except for clients with a subscription wider than their
//! permissions and clients with response permissions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::permission::{Permissions, Replies};
use levee_runtime::clock;
use parking_lot::Mutex;

use crate::implied::implied_subject;

/// Whether a client may publish on a subject.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Verdict {
    /// Yes.
    #[default]
    Allowed,
    /// Only as a response to a request that it received.
    ResponsesOnly,
    /// No.
    Denied,
}

/// The permissions of one connection, until its next CONNECT or a change of its user's permissions.
#[derive(Debug)]
pub struct PermissionChecker {
    permissions: Arc<Permissions>,
    /// The prefix of API requests that name this server's domain.
    domain_prefix: Option<Box<[u8]>>,
    /// What publishes are checked against, once a server without JetStream has learned its cluster's domain.
    in_learned_domain: OnceLock<Arc<Permissions>>,
    /// Whether deliveries are filtered, for all subscriptions and until the connection ends. As on
    /// nats-server, the first subscription that is wider than a denied subject turns this on, for earlier and
    /// later ones: until then, a stream's messages on a denied subject reach an inbox.
    narrows: AtomicBool,
    replies: Option<Mutex<Replies>>,
}

impl PermissionChecker {
    /// `domain_prefix` is the API prefix of this server's JetStream domain, if it has one.
    pub fn new(permissions: Arc<Permissions>, domain_prefix: Option<&[u8]>) -> Self {
        let replies = permissions.grant().responses.map(|responses| Mutex::new(Replies::new(responses)));
        let domain_prefix = domain_prefix.map(Into::into);
        Self {
            permissions,
            domain_prefix,
            in_learned_domain: OnceLock::new(),
            narrows: AtomicBool::new(false),
            replies,
        }
    }

    /// The permissions that it was given.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// Makes the deny entries that name `domain` hold as on the servers whose configuration names it. Only the first call counts.
    pub fn learn_domain(&self, domain: &str) {
        self.in_learned_domain.get_or_init(|| {
            let mut grant = self.permissions.grant().clone();
            grant.publish.deny_without_domain(domain);
            if grant == *self.permissions.grant() {
                Arc::clone(&self.permissions)
            } else {
                Arc::new(Permissions::new(grant))
            }
        });
    }

    fn for_publishes(&self) -> &Permissions {
        self.in_learned_domain.get().unwrap_or(&self.permissions)
    }

    /// See [`Permissions::may_publish_all`].
    pub fn may_publish_all(&self, filter: &[u8]) -> bool {
        self.for_publishes().may_publish_all(filter)
    }

    /// Call before adding a permitted subscription. Returns whether it turns delivery filtering on, which
    /// makes cached routes to the client's other subscriptions stale.
    pub fn prepare(&self, filter: &[u8], queue: &[u8]) -> bool {
        self.permissions.needs_delivery_check(filter, queue) && !self.narrows.swap(true, Ordering::Relaxed)
    }

    /// Whether a message on `subject` is denied to a subscription with this queue group, which may be empty.
    pub fn denies_delivery(&self, subject: &[u8], queue: &[u8]) -> bool {
        self.narrows.load(Ordering::Relaxed) && self.permissions.denies_delivery(subject, queue)
    }

    /// Whether each delivery must be checked or recorded.
    pub fn checks_each_delivery(&self) -> bool {
        self.replies.is_some() || self.narrows.load(Ordering::Relaxed)
    }

    /// The cacheable verdict on a subject. An API request gets the same verdict with and without the domain.
    pub fn authorize_publish(&self, subject: &[u8]) -> Verdict {
        let call = self.domain_prefix.as_ref().and_then(|prefix| subject.strip_prefix(&**prefix));
        let call = call.map(|call| [SUBJECT_START.as_bytes(), call].concat());
        let subject = call.as_deref().unwrap_or(subject);
        let may_publish = |subject: &[u8]| self.for_publishes().may_publish(subject);
        match &self.replies {
            _ if implied_subject(subject).is_some_and(|implied| !may_publish(implied.as_bytes())) => {
                Verdict::Denied
            }
            _ if may_publish(subject) => Verdict::Allowed,
            Some(_) => Verdict::ResponsesOnly,
            None => Verdict::Denied,
        }
    }

    /// Whether the deny list covers the API request whose subject is `call` below `$JS.API.`.
    pub fn denies_call(&self, call: &[u8]) -> bool {
        let subject = [SUBJECT_START.as_bytes(), call].concat();
        self.permissions.denies_publish(&subject)
            || implied_subject(&subject)
                .is_some_and(|implied| self.permissions.denies_publish(implied.as_bytes()))
    }

    /// Records the reply subject of a delivered request.
    pub fn record_request(&self, reply: &[u8]) {
        if let Some(replies) = &self.replies
            && !self.permissions.may_publish(reply)
        {
            replies.lock().insert(reply, now());
        }
    }

    /// Whether a publish on a denied subject is a permitted response. If so, it is counted as one.
    pub fn take_response(&self, subject: &[u8]) -> bool {
        self.replies.as_ref().is_some_and(|replies| replies.lock().take(subject, now()))
    }
}

fn now() -> Duration {
    Duration::from_nanos(clock::ticks())
}

#[cfg(test)]
mod tests;
