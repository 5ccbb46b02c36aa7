//! The streams whose messages must pass the transform or the schemas of a bus.
//!
//! The index changes together with the resources, so a stream's leader knows of a rule before anything has compiled it.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::AccountName;
use serde_json::Value;

use super::Resource;
use crate::resource_copies::{BUSES, stream_of_bus};

/// By account and by stream, the buses with rules.
#[derive(Clone, Debug, Default)]
pub struct RuledStreams(BTreeMap<AccountName, BTreeMap<String, BTreeSet<String>>>);

impl RuledStreams {
    /// Whether no stream has rules.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this stream has rules. It is named without a partition's suffix.
    #[must_use]
    pub fn contains(&self, account: &AccountName, stream: &str) -> bool {
        self.0.get(account).is_some_and(|streams| streams.contains_key(stream))
    }

    pub(super) fn insert(&mut self, RuledBus { account, stream, bus }: RuledBus) {
        self.0.entry(account).or_default().entry(stream).or_default().insert(bus);
    }

    pub(super) fn remove(&mut self, RuledBus { account, stream, bus }: &RuledBus) {
        let Some(streams) = self.0.get_mut(account) else { return };
        if streams.get_mut(stream).is_some_and(|buses| buses.remove(bus) && buses.is_empty()) {
            streams.remove(stream);
        }
        if streams.is_empty() {
            self.0.remove(account);
        }
    }
}

/// A bus with a transform, or with a `schema_mode` other than `off`.
pub(super) struct RuledBus {
    account: AccountName,
    stream: String,
    bus: String,
}

impl RuledBus {
    pub(super) fn of(resource: &Resource) -> Option<Self> {
        let bus = match &resource.path[..] {
            [kind, bus] if kind == BUSES => bus,
            _ => return None,
        };
        let document: Value = serde_json::from_str(&resource.body).ok()?;
        let (transform, mode) = (&document["spec"]["transform"], &document["spec"]["schema_mode"]);
        (!transform.is_null() || mode.as_str().is_some_and(|mode| mode != "off")).then(|| Self {
            account: resource.account.clone(),
            stream: stream_of_bus(bus, Some(&resource.body)),
            bus: bus.clone(),
        })
    }
}
