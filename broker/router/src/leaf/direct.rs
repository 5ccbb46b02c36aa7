//! Sends one of the node's own messages over a chosen link, where routing would pick any member of a queue group.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::ids::AccountName;

use super::{Role, encode};
use crate::outbound::{Delivery, TrafficCount};
use crate::stage::Staged;
use crate::table::Interest;
use crate::{MessageRef, Router, Subscriber};

/// A link of this node whose other end has announced a subject.
pub struct InterestedLink {
    /// This node's role on the link.
    pub role: Role,
    link: Arc<Subscriber>,
    subject: &'static str,
    queues: Vec<Box<[u8]>>,
}

impl InterestedLink {
    /// The other server's name.
    pub fn name(&self) -> String {
        self.link.client().name.clone()
    }

    /// Sends a message to the subscribers behind the link, and to one member of each of their queue groups.
    pub fn send(&self, reply: &[u8], payload: &[u8]) {
        let (subject, mut bytes) = (self.subject.as_bytes(), Vec::new());
        let staged =
            Staged { message: MessageRef { subject, reply, header: b"", payload }, to: subject, tail: &[] };
        encode::message(&mut bytes, &staged, b"", self.queues.iter().map(|queue| &**queue));
        let count = TrafficCount { msgs: 1, bytes: payload.len() as u64 };
        self.link.outbound.push(&mut bytes, count, Delivery::Task);
    }
}

impl Router {
    /// The links that have announced exactly this subject and may be sent it, by their numbers. A wildcard does not
    /// count, because it shows an observer and no service.
    pub fn interested_links(
        &self,
        account: &AccountName,
        subject: &'static str,
    ) -> BTreeMap<u64, InterestedLink> {
        let mut links = BTreeMap::new();
        self.account(account).for_each_match(subject.as_bytes(), |interest| {
            let Interest::Local(subscription) = interest else { return };
            let (link, queue) = (&subscription.owner, &subscription.queue);
            let Some(end) = &link.leaf else { return };
            if &*subscription.filter == subject.as_bytes() && end.rules.sends(subject.as_bytes(), queue) {
                let known = links.entry(link.cid).or_insert_with(|| InterestedLink {
                    role: end.role,
                    link: Arc::clone(link),
                    subject,
                    queues: Vec::new(),
                });
                known.queues.extend((!queue.is_empty()).then(|| Box::from(&**queue)));
            }
        });
        links
    }
}
