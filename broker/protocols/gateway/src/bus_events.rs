//! Which messages of its stream a bus has, and which events they are. Triggers, readers and schemas all ask here.

use std::borrow::Cow;

use levee_events::Event;
use levee_events::codec::stored::{self, Message};
use levee_events::resource::Bus;
use levee_protocol::subject;

use crate::access::Client;
use crate::catalog::LiveBus;

/// The filters of a bus's subjects, that of its template first.
///
/// A topic stores its records on `kafka.TOPIC`, so a bus on all subjects below that has this one too.
pub(crate) fn subjects(bus: &Bus) -> Vec<String> {
    let (filter, topic) = (bus.template.filter(), format!("kafka.{}", bus.stream));
    if filter.strip_suffix(".>") == Some(topic.as_str()) { vec![filter, topic] } else { vec![filter] }
}

impl LiveBus {
    /// The event that a stored message is, whichever protocol has brought it.
    pub(crate) fn event(&self, message: &Message<'_>, partition: Option<u32>) -> Event {
        if self.rules.spec.bindings {
            message.to_event_by_bindings(partition, self.rules.wrap_as())
        } else {
            message.to_event_in(partition, self.rules.wrap_as())
        }
    }

    /// The event that a publisher has sent, for the rules. They know the forms of all protocols, also without `bindings`.
    pub(crate) fn sent_event(&self, message: &Message<'_>) -> Option<Event> {
        let plain = (!self.rules.spec.bindings).then(|| stored::decode(message.header, message.payload));
        plain
            .flatten()
            .or_else(|| message.decode_by_bindings().map(|_| message.to_event_by_bindings(None, None)))
    }

    /// The subject that filters see. A Kafka record that names none gets the one that HTTP would have given its event.
    pub(crate) fn filtered_subject<'a>(&self, event: &Event, stored: &'a str) -> Cow<'a, str> {
        let is_default = |filter: &String| {
            filter == stored
                || filter.strip_suffix('>').is_some_and(|start| stored.strip_suffix('_') == Some(start))
        };
        if self.rules.spec.bindings && self.subjects.iter().any(is_default) {
            self.rules.template.subject(event).into()
        } else {
            stored.into()
        }
    }

    /// The stream may have other subjects than those of the bus.
    pub(crate) fn has_subject(&self, stored: &[u8]) -> bool {
        self.subjects.iter().any(|filter| subject::matches(filter.as_bytes(), stored))
    }

    /// The subjects that a user gets who may read those of the template. That permission may not cover a topic's own subject.
    pub(crate) fn subjects_for(&self, client: &Client, consumer: &str) -> &[String] {
        let may_read =
            |filter: &String| client.require_consumer(&self.rules.stream, consumer, Some(filter)).is_ok();
        if self.subjects[1..].iter().all(may_read) { &self.subjects } else { &self.subjects[..1] }
    }
}
