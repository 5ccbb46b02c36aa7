//! Clients of this server that receive from push consumers of another site.
//!
//! Deliveries cross for a connection that created or looked up the consumer through the link, while that connection
//! subscribes to exactly the deliver subject. Interest alone is not enough: the same application may run in both sites with
//! the same deliver subject, and its instance here must not take the other site's messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_meta::remote_request::frame::{self, Kind};
use levee_protocol::subject::is_valid_literal;
use levee_router::table::Interest;
use levee_router::{AccountTable, MessageRef};
use serde::Deserialize;
use tokio::time::Instant;

use crate::remote_api::interest::{Changes, Watch};

/// How long after a consumer's description a client may subscribe to its deliver subject.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a push consumer delivers.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(default)]
pub(super) struct Target {
    deliver_subject: String,
    deliver_group: String,
}

impl Target {
    /// `None` unless `response` describes a push consumer.
    pub(super) fn of(response: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Info {
            config: Target,
        }

        let target = serde_json::from_slice::<Info>(response).ok()?.config;
        let fits = u16::try_from(target.deliver_subject.len() + target.deliver_group.len()).is_ok();
        let is_group_valid = !target.deliver_group.contains([' ', '\t', '\r', '\n']);
        (fits && is_group_valid && is_valid_literal(target.deliver_subject.as_bytes())).then_some(target)
    }
}

/// The deliver subjects of one channel, by the id under which their deliveries arrive.
#[derive(Default)]
pub(super) struct Pushes {
    bindings: BTreeMap<u64, Binding>,
    ids: BTreeMap<Target, u64>,
}

struct Binding {
    target: Target,
    /// By connection: the time until which it may subscribe, or `None` while it is subscribed.
    clients: BTreeMap<u64, Option<Instant>>,
    /// Whether the other site was asked to subscribe.
    is_subscribed: bool,
    _watch: Watch,
}

impl Pushes {
    pub(super) fn len(&self) -> usize {
        self.bindings.len()
    }

    pub(super) fn deliver_subject(&self, id: u64) -> Option<&[u8]> {
        self.bindings.get(&id).map(|binding| binding.target.deliver_subject.as_bytes())
    }

    /// Records that a connection knows of a consumer. Returns the id of the binding, which is `new_id` if there was none.
    pub(super) fn offer(
        &mut self,
        target: Target,
        cid: u64,
        new_id: u64,
        changes: &Arc<Changes>,
        now: Instant,
    ) -> u64 {
        let id = *self.ids.entry(target.clone()).or_insert(new_id);
        let binding = self.bindings.entry(id).or_insert_with(|| Binding {
            _watch: changes.watch(id, target.deliver_subject.as_bytes()),
            target,
            clients: BTreeMap::new(),
            is_subscribed: false,
        });
        binding.clients.insert(cid, Some(now + SUBSCRIBE_TIMEOUT));
        id
    }

    /// Checks which clients of a binding are subscribed, and appends the frame that informs the other site of a change.
    pub(super) fn refresh(&mut self, id: u64, table: &AccountTable, now: Instant, out: &mut Vec<u8>) {
        let Some(binding) = self.bindings.get_mut(&id) else { return };
        let (subject, group) =
            (binding.target.deliver_subject.as_bytes(), binding.target.deliver_group.as_bytes());
        let mut subscribed = Vec::new();
        table.for_each_match(subject, |interest| {
            if let Interest::Local(one) = interest
                && one.is_open()
                && *one.filter == *subject
                && (group.is_empty() || *one.queue == *group)
            {
                subscribed.push(one.owner.cid);
            }
        });
        binding.clients.retain(|cid, deadline| {
            if subscribed.contains(cid) {
                *deadline = None;
                return true;
            }
            deadline.is_some_and(|deadline| now < deadline)
        });
        let is_wanted = binding.clients.values().any(Option::is_none);
        if is_wanted != binding.is_subscribed {
            let kind = if is_wanted { Kind::Subscribe } else { Kind::Unsubscribe };
            frame::encode(out, kind, id, MessageRef { subject, reply: group, ..MessageRef::default() });
            binding.is_subscribed = is_wanted;
        }
        if binding.clients.is_empty() {
            self.ids.remove(&binding.target);
            self.bindings.remove(&id);
        }
    }

    /// Refreshes the bindings that no notification will: those with an overdue client, and those of a lost channel.
    pub(super) fn prune(&mut self, table: &AccountTable, now: Instant, out: &mut Vec<u8>) {
        let is_due = |binding: &Binding| {
            binding.clients.values().any(|deadline| deadline.map_or(!binding.is_subscribed, |at| at <= now))
        };
        let due: Vec<u64> =
            self.bindings.iter().filter(|(_, binding)| is_due(binding)).map(|(id, _)| *id).collect();
        for id in due {
            self.refresh(id, table, now, out);
        }
    }

    /// The other site's subscriptions ended with the channel. The next call of `prune` renews them.
    pub(super) fn channel_lost(&mut self) {
        self.bindings.values_mut().for_each(|binding| binding.is_subscribed = false);
    }
}
