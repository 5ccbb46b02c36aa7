//! Which subjects may cross a link, in each direction.

use std::sync::Arc;

use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::permission::{Grant, GroupFilter, Permissions, SubscribeGrant};
use levee_protocol::subject::{Filter, collides, has_wildcard, is_subset};

use super::LOOP_PREFIX;

/// Each side has a JetStream of its own, which the other side reaches only by its domain.
const JETSTREAM_PREFIXES: [&[u8]; 3] = [SUBJECT_START.as_bytes(), b"$KV.", b"$OBJ."];

/// The subjects under which frontends keep their state in streams. Each list has prefixes that end with a dot.
#[derive(Debug, Default)]
pub struct FrontendSubjects {
    /// Those that stay on their side of a link, like JetStream's own. They start with `$`.
    pub local: Vec<&'static str>,
    /// Those of stored messages that cross. A message's topic follows, and permissions apply to that.
    pub stored: Vec<&'static str>,
    /// Those of the topics of stored messages that are copies. The original's topic follows.
    pub copies: Vec<&'static str>,
}

impl FrontendSubjects {
    /// The topic on which a stored message was published.
    #[inline]
    #[must_use]
    pub fn published_topic<'a>(&self, subject: &'a [u8]) -> Option<&'a [u8]> {
        strip_any(&self.stored, subject).map(|topic| strip_any(&self.copies, topic).unwrap_or(topic))
    }

    /// Adds stored messages to a list of allowed subjects, so that an allowed topic crosses whether it is stored or not. Each
    /// message is checked by its topic.
    pub fn allow_stored(&self, grant: &mut SubscribeGrant) {
        if !grant.allow.is_empty() {
            grant.allow.extend(self.stored.iter().map(|prefix| GroupFilter {
                filter: Filter::parse(&format!("{prefix}>")).expect("the prefixes are subjects"),
                queue: None,
            }));
        }
    }
}

#[inline]
fn strip_any<'a>(prefixes: &[&str], subject: &'a [u8]) -> Option<&'a [u8]> {
    prefixes.iter().find_map(|prefix| subject.strip_prefix(prefix.as_bytes()))
}

/// The restrictions of one link.
#[derive(Debug, Default)]
pub struct LinkRules {
    /// Messages to the other server.
    pub outbound: SubjectRules,
    /// Messages from the other server.
    pub inbound: SubjectRules,
    /// `$JS.<domain>.API.` of this node. Requests for its own domain are never sent.
    pub domain_prefix: Option<Box<[u8]>>,
    /// Whether JetStream's subjects cross without a domain, by an empty `default_js_domain`.
    pub shares_jetstream: bool,
    /// The subjects of this node's frontends.
    pub frontends: Arc<FrontendSubjects>,
}

impl LinkRules {
    /// Whether a message may be sent to the other server's plain subscribers, or to those in `queue`.
    pub(crate) fn sends(&self, subject: &[u8], queue: &[u8]) -> bool {
        let is_own_domain = self.domain_prefix.as_ref().is_some_and(|prefix| subject.starts_with(prefix));
        !is_own_domain
            && !self.is_local_jetstream(subject)
            && self.outbound.permits(subject, queue)
            && self.outbound.permits_topic(subject, &self.frontends)
    }

    /// Whether interest is announced: whether any message that matches it would be accepted.
    pub(crate) fn announces(&self, filter: &[u8]) -> bool {
        filter.starts_with(LOOP_PREFIX) || (!self.is_local_jetstream(filter) && self.inbound.overlaps(filter))
    }

    /// Whether a subject or filter belongs to the JetStream of the side that uses it.
    #[inline]
    pub fn is_local_jetstream(&self, subject: &[u8]) -> bool {
        subject.first() == Some(&b'$')
            && !self.shares_jetstream
            && (JETSTREAM_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
                || strip_any(&self.frontends.local, subject).is_some())
    }
}

/// Allowed and denied subjects. The default allows all.
#[derive(Debug, Default)]
pub struct SubjectRules(Option<Permissions>);

impl SubjectRules {
    /// Admits the subjects that `subscribe` allows.
    pub fn new(subscribe: SubscribeGrant) -> Self {
        let is_restricted = subscribe != SubscribeGrant::default();
        Self(is_restricted.then(|| Permissions::new(Grant { subscribe, ..Grant::default() })))
    }

    /// Whether a subject passes, for plain subscribers or for those in `queue`.
    #[inline]
    pub fn permits(&self, subject: &[u8], queue: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|rules| rules.may_subscribe(subject, queue))
    }

    /// Whether every subject that matches `filter` passes.
    pub(crate) fn permits_all(&self, filter: &[u8]) -> bool {
        let Some(rules) = &self.0 else { return true };
        let SubscribeGrant { allow, deny } = &rules.grant().subscribe;
        (allow.is_empty() || allow.iter().any(|entry| is_subset(filter, entry.filter.as_bytes())))
            && !deny.iter().any(|entry| collides(filter, entry.filter.as_bytes()))
    }

    /// Whether the topic of a stored message passes. Other subjects do.
    #[inline]
    pub fn permits_topic(&self, subject: &[u8], frontends: &FrontendSubjects) -> bool {
        let Some(rules) = &self.0 else { return true };
        frontends.published_topic(subject).is_none_or(|topic| rules.may_subscribe(topic, b""))
            && strip_any(&frontends.stored, subject).is_none_or(|topic| !rules.denies_delivery(topic, b""))
    }

    /// Whether a subject that plain subscribers may not get passes for some queue group.
    pub fn permits_some_queue(&self, subject: &[u8]) -> bool {
        self.overlaps(subject)
    }

    /// Whether some subject that matches `filter` may pass.
    fn overlaps(&self, filter: &[u8]) -> bool {
        let Some(rules) = &self.0 else { return true };
        let SubscribeGrant { allow, deny } = &rules.grant().subscribe;
        let covers = |entry: &[u8]| is_subset(filter, entry);
        let touches =
            |entry: &[u8]| if has_wildcard(filter) { collides(filter, entry) } else { covers(entry) };
        (allow.is_empty() || allow.iter().any(|entry| touches(entry.filter.as_bytes())))
            && !deny.iter().any(|entry| entry.queue.is_none() && covers(entry.filter.as_bytes()))
    }

    /// Whether it passes for `queue`, if `filter` is literal. Wildcards are checked for each message.
    pub fn permits_interest(&self, filter: &[u8], queue: &[u8]) -> bool {
        has_wildcard(filter) || self.permits(filter, queue)
    }
}
