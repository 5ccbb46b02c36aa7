//! Which subjects may cross a link, in each direction.

use levee_broker_core::permission::{Grant, GroupFilter, Permissions, SubscribeGrant};
use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::subject::{Filter, collides, has_wildcard, is_subset};

use super::LOOP_PREFIX;

/// Each side has a JetStream of its own, which the other side reaches only by its domain. So it has MQTT sessions of
/// its own too. Stored and retained MQTT messages cross, but only the publisher's side acknowledges them.
const JETSTREAM_PREFIXES: [&[u8]; 8] = [
    SUBJECT_START.as_bytes(),
    b"$KV.",
    b"$OBJ.",
    b"$MQTT.session.",
    b"$MQTT.inbox.",
    b"$MQTT.deliver.",
    b"$MQTT.evict.",
    b"$JS.ACK.$MQTT_messages.",
];

/// The subjects under which MQTT stores messages with QoS 1 and 2, and retained ones. The topic follows.
const MQTT_STORED_PREFIXES: [&str; 2] = ["$MQTT.message.", "$MQTT.retained."];
/// The topic of a retained copy of a Sparkplug birth message. The original topic follows.
const SPARKPLUG_COPY_PREFIX: &[u8] = b"$sparkplug.certificates.";

/// The topic of a stored MQTT message, as a subject.
#[inline]
fn stored_mqtt_topic(subject: &[u8]) -> Option<&[u8]> {
    MQTT_STORED_PREFIXES.iter().find_map(|prefix| subject.strip_prefix(prefix.as_bytes()))
}

/// The topic on which a stored MQTT message was published.
#[inline]
pub fn published_mqtt_topic(subject: &[u8]) -> Option<&[u8]> {
    stored_mqtt_topic(subject).map(|topic| topic.strip_prefix(SPARKPLUG_COPY_PREFIX).unwrap_or(topic))
}

/// Adds stored MQTT messages to a list of allowed subjects, so that an allowed topic crosses with any QoS. Each message
/// is checked by its topic.
pub fn allow_stored_mqtt(grant: &mut SubscribeGrant) {
    if !grant.allow.is_empty() {
        grant.allow.extend(MQTT_STORED_PREFIXES.map(|prefix| GroupFilter {
            filter: Filter::parse(&format!("{prefix}>")).expect("the prefixes are subjects"),
            queue: None,
        }));
    }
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
}

impl LinkRules {
    /// Whether a message may be sent to the other server's plain subscribers, or to those in `queue`.
    pub(crate) fn sends(&self, subject: &[u8], queue: &[u8]) -> bool {
        let is_own_domain = self.domain_prefix.as_ref().is_some_and(|prefix| subject.starts_with(prefix));
        !is_own_domain
            && !self.is_local_jetstream(subject)
            && self.outbound.permits(subject, queue)
            && self.outbound.permits_mqtt_topic(subject)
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
            && JETSTREAM_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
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

    /// Whether the topic of a stored MQTT message passes. Other subjects do.
    #[inline]
    pub fn permits_mqtt_topic(&self, subject: &[u8]) -> bool {
        let Some(rules) = &self.0 else { return true };
        published_mqtt_topic(subject).is_none_or(|topic| rules.may_subscribe(topic, b""))
            && stored_mqtt_topic(subject).is_none_or(|topic| !rules.denies_delivery(topic, b""))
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
