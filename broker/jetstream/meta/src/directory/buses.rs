//! What the buses of the event gateway change about the way into their streams.

use std::collections::HashMap;

use levee_protocol::ids::{AccountName, GroupId};

use super::Directory;

/// By account and by the name of a stream, the buses that use it.
pub type BusesByStream = HashMap<AccountName, HashMap<String, Buses>>;

/// The buses on one stream.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Buses {
    /// Whether any has `bindings`.
    pub has_bindings: bool,
    /// Whether any has a `transform`.
    pub has_transform: bool,
}

impl Directory {
    /// Replaces what is known of buses. A server without JetStream knows only the streams that they have created.
    pub fn set_buses(&self, buses: BusesByStream) {
        self.streams.write().buses = buses;
        self.bump_generation();
    }

    /// Whether a bus with `bindings` uses a stream.
    #[must_use]
    pub fn has_bindings(&self, account: &AccountName, stream: &str) -> bool {
        self.streams
            .read()
            .buses
            .get(account)
            .and_then(|all| all.get(stream))
            .is_some_and(|buses| buses.has_bindings)
    }

    /// Whether a bus with a transform uses the stream or standby of a subject.
    #[must_use]
    pub fn transforms(&self, account: &AccountName, subject: &[u8]) -> bool {
        let group = self.capturing(account, subject).or_else(|| self.standby_capturing(account, subject));
        let Some(stream) = group.and_then(|group| self.stream_of_buses(group)) else { return false };
        let streams = self.streams.read();
        streams.buses.get(account).and_then(|all| all.get(&stream)).is_some_and(|buses| buses.has_transform)
    }

    /// The name of a group's stream, without a partition's suffix, if a bus may use it. A stream that a bus has created counts
    /// before that bus is known here.
    #[must_use]
    pub fn stream_of_buses(&self, group: GroupId) -> Option<String> {
        let streams = self.streams.read();
        let stream = streams.by_group.get(&group)?;
        let name = stream.partition_of.as_ref().unwrap_or(&stream.settings.name);
        let has_bus = || streams.buses.get(&stream.account).is_some_and(|all| all.contains_key(name));
        (stream.is_of_bus || has_bus()).then(|| name.clone())
    }

    /// If the stream or standby of a subject must have an MQTT message before that is acknowledged: the size of the largest
    /// message that it takes.
    #[must_use]
    pub fn confirms(&self, account: &AccountName, subject: &[u8]) -> Option<usize> {
        let streams = self.streams.read();
        let group = streams.by_account.get(account).and_then(|known| {
            [&known.captures, &known.standby_captures]
                .into_iter()
                .find_map(|all| all.find_match(subject, |_| true))
        });
        let stream = streams.by_group.get(group?)?;
        stream.confirms.then_some(stream.message_bytes_max)
    }
}
