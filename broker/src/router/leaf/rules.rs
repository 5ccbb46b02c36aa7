//! Which subjects may cross a link, in each direction.

use levee_broker_core::permission::{Grant, Permissions, SubscribeGrant};
use levee_protocol::subject::{collides, has_wildcard, is_subset};

use super::LOOP_PREFIX;

/// Each side has a JetStream of its own, which the other side reaches only by its domain. So it has MQTT sessions of
/// its own too. Stored and retained MQTT messages cross, but only the publisher's side acknowledges them.
const JETSTREAM_PREFIXES: [&[u8]; 7] = [
    b"$JS.API.",
    b"$KV.",
    b"$OBJ.",
    b"$MQTT.session.",
    b"$MQTT.inbox.",
    b"$MQTT.deliver.",
    b"$JS.ACK.$MQTT_messages.",
];

/// The restrictions of one link.
#[derive(Debug, Default)]
pub(crate) struct LinkRules {
    /// Messages to the other server.
    pub(crate) outbound: SubjectRules,
    /// Messages from the other server.
    pub(crate) inbound: SubjectRules,
    /// `$JS.<domain>.API.` of this node. Requests for its own domain are never sent.
    pub(crate) domain_prefix: Option<Box<[u8]>>,
    /// Whether JetStream's subjects cross without a domain, by an empty `default_js_domain`.
    pub(crate) shares_jetstream: bool,
}

impl LinkRules {
    /// Whether a message may be sent to the other server's plain subscribers, or to those in `queue`.
    pub(crate) fn sends(&self, subject: &[u8], queue: &[u8]) -> bool {
        let is_own_domain = self.domain_prefix.as_ref().is_some_and(|prefix| subject.starts_with(prefix));
        !is_own_domain && !self.is_local_jetstream(subject) && self.outbound.permits(subject, queue)
    }

    /// Whether interest is announced: whether any message that matches it would be accepted.
    pub(crate) fn announces(&self, filter: &[u8]) -> bool {
        filter.starts_with(LOOP_PREFIX) || (!self.is_local_jetstream(filter) && self.inbound.overlaps(filter))
    }

    /// Whether a subject or filter belongs to the JetStream of the side that uses it.
    #[inline]
    pub(crate) fn is_local_jetstream(&self, subject: &[u8]) -> bool {
        subject.first() == Some(&b'$')
            && !self.shares_jetstream
            && JETSTREAM_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
    }
}

/// Allowed and denied subjects. The default allows all.
#[derive(Debug, Default)]
pub(crate) struct SubjectRules(Option<Permissions>);

impl SubjectRules {
    pub(crate) fn new(subscribe: SubscribeGrant) -> Self {
        let is_restricted = subscribe != SubscribeGrant::default();
        Self(is_restricted.then(|| Permissions::new(Grant { subscribe, ..Grant::default() })))
    }

    /// Whether a subject passes, for plain subscribers or for those in `queue`.
    #[inline]
    pub(crate) fn permits(&self, subject: &[u8], queue: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|rules| rules.may_subscribe(subject, queue))
    }

    /// Whether a subject that plain subscribers may not get passes for some queue group.
    pub(crate) fn permits_some_queue(&self, subject: &[u8]) -> bool {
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
    pub(crate) fn permits_interest(&self, filter: &[u8], queue: &[u8]) -> bool {
        has_wildcard(filter) || self.permits(filter, queue)
    }
}
