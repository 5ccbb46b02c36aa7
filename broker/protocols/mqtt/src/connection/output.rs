//! Hot path: the packets for the client since the last flush.
//!
//! A QoS 2 PUBLISH or a PUBREL of a stored session must not reach the client before the window is saved with it: after a
//! crash, the next server has to repeat exactly that packet id. Such packets are held, with the stored messages after them.
//! One save is in flight at a time, and covers all packets that were held before it began.

use levee_protocol::time::Timestamp;
use levee_router::MessageRef;
use levee_router::outbound::TrafficCount;

use crate::frontend::Client;
use crate::headers::{self, Flags, Source};
use crate::monitoring::Metrics;
use crate::packet::Version;
use crate::packet::publish::{Property, Publish};
use crate::topic;

/// A message as one subscriber gets it.
pub(super) struct Delivery<'a> {
    pub(super) message: MessageRef<'a>,
    pub(super) flags: Flags<'a>,
    pub(super) source: Source,
    pub(super) qos: u8,
    pub(super) id: u16,
    pub(super) is_duplicate: bool,
    pub(super) retain: bool,
    /// The identifiers of the matching subscriptions.
    pub(super) identifiers: &'a [u32],
}

pub(super) struct Output {
    version: Version,
    /// The client's Maximum Packet Size.
    pub(super) packet_bytes_max: usize,
    /// The bytes of QoS 0 messages since the socket last had room.
    pub(super) live_bytes: usize,
    ready: Vec<u8>,
    /// Waits for the save in flight, if there is one.
    saving: Option<Vec<u8>>,
    /// Waits for that save, and for the next if `needs_save`.
    held: Vec<u8>,
    needs_save: bool,
    /// Whether a retained message may be among the waiting packets, which its updates must not overtake.
    holds_retained: bool,
    tally: TrafficCount,
    topic: Vec<u8>,
    properties: Vec<u8>,
}

impl Output {
    pub(super) fn new(version: Version, packet_bytes_max: usize) -> Self {
        Self {
            version,
            packet_bytes_max,
            live_bytes: 0,
            ready: Vec::new(),
            saving: None,
            held: Vec::new(),
            needs_save: false,
            holds_retained: false,
            tally: TrafficCount::default(),
            topic: Vec::new(),
            properties: Vec::new(),
        }
    }

    /// For packets that are sent at the next flush.
    #[inline]
    pub(super) fn ready(&mut self) -> &mut Vec<u8> {
        &mut self.ready
    }

    /// For packets that keep their order with the held ones.
    pub(super) fn ordered(&mut self) -> &mut Vec<u8> {
        if self.is_holding() { &mut self.held } else { &mut self.ready }
    }

    fn is_holding(&self) -> bool {
        self.needs_save || self.saving.is_some()
    }

    /// Holds the ordered packets from now on until the window is saved.
    pub(super) fn require_save(&mut self) {
        self.needs_save = true;
    }

    /// Whether the caller has to save the window now, and then call [`Self::saved`].
    pub(super) fn begin_save(&mut self) -> bool {
        let begins = self.needs_save && self.saving.is_none();
        if begins {
            (self.saving, self.needs_save) = (Some(std::mem::take(&mut self.held)), false);
        }
        begins
    }

    pub(super) fn saved(&mut self) {
        self.ready.extend(self.saving.take().unwrap_or_default());
        if !self.needs_save {
            self.ready.append(&mut self.held);
            self.holds_retained = false;
        }
    }

    pub(super) fn ready_bytes(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held.len()
    }

    /// Appends a PUBLISH. Returns false if the client can not get the message: it is too large, or its subject is no topic.
    #[inline]
    pub(super) fn put(&mut self, delivery: &Delivery<'_>, now: Timestamp) -> bool {
        let Delivery { message, qos, id, is_duplicate, retain, .. } = *delivery;
        self.properties.clear();
        if self.version == Version::V5 {
            self.set_properties(delivery, now);
        }
        if !topic::set_topic(&mut self.topic, message.subject) {
            return false;
        }
        let (topic, properties, payload) = (&self.topic[..], &self.properties[..], message.payload);
        let is_held = (delivery.source == Source::Stored || self.holds_retained) && self.is_holding();
        self.holds_retained |= is_held && retain;
        let out = if is_held { &mut self.held } else { &mut self.ready };
        let publish = Publish { topic, qos, id, is_duplicate, retain, properties, payload };
        let is_sent = publish.put(out, self.version, self.packet_bytes_max);
        if is_sent {
            self.tally += TrafficCount { msgs: 1, bytes: payload.len() as u64 };
        }
        is_sent
    }

    fn set_properties(&mut self, delivery: &Delivery<'_>, now: Timestamp) {
        let Delivery { message, flags, source, identifiers, .. } = delivery;
        let properties = &mut self.properties;
        if !headers::is_plain(message.header) {
            headers::put_properties(properties, message.header, *source);
        }
        if let Some(secs) = flags.remaining_secs(now) {
            Property::ExpirySecs(secs).put(properties);
        }
        if !message.reply.is_empty() && topic::set_topic(&mut self.topic, message.reply) {
            Property::ResponseTopic(&self.topic).put(properties);
        }
        for identifier in *identifiers {
            Property::SubscriptionId(*identifier).put(properties);
        }
    }

    pub(super) fn send(&mut self, client: &Client, metrics: &Metrics) {
        if !self.ready.is_empty() {
            if self.tally.msgs > 0 {
                metrics.sent.increment(self.tally.msgs);
            }
            client.send(&mut self.ready, std::mem::take(&mut self.tally));
        }
    }

    /// Frees the memory of a busy period.
    pub(super) fn shrink(&mut self) {
        self.ready.shrink_to_fit();
        self.held.shrink_to_fit();
        self.properties = Vec::new();
    }
}
