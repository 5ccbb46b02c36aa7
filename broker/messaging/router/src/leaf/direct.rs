//! Sends one of the node's own messages over a chosen link, where routing would pick any member of a queue group.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::ids::AccountName;

use super::{Role, encode};
use crate::outbound::{Delivery, TrafficCount};
use crate::stage::Staged;
use crate::super_cluster::encode::Address;
use crate::table::Interest;
use crate::{MessageRef, Router, Subscriber};

/// A link of this node whose other end has announced a subject.
pub struct InterestedLink {
    /// This node's role on the link.
    pub role: Role,
    link: Arc<Subscriber>,
    account: AccountName,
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
        let message = MessageRef { subject: self.subject.as_bytes(), reply, header: b"", payload };
        send(&self.link, &self.account, message, self.queues.iter().map(|queue| &**queue));
    }
}

/// Queues a message on a link, without its header.
pub(crate) fn send<'a>(
    link: &Subscriber,
    account: &AccountName,
    message: MessageRef<'_>,
    queues: impl Iterator<Item = &'a [u8]>,
) {
    let (staged, mut bytes) = (Staged { message, to: message.subject, tail: &[] }, Vec::new());
    match link.cluster() {
        Some(cluster) => {
            let address = Address {
                account,
                subject: [message.subject, &[]],
                is_reply_routed: !message.reply.is_empty(),
            };
            cluster.put_message(&mut bytes, &address, &staged, b"", queues);
        }
        None => encode::message(&mut bytes, &staged, b"", queues),
    }
    link.outbound.push(
        &mut bytes,
        TrafficCount { msgs: 1, bytes: message.payload.len() as u64 },
        Delivery::Task,
    );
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
                    account: account.clone(),
                    subject,
                    queues: Vec::new(),
                });
                known.queues.extend((!queue.is_empty()).then(|| Box::from(&**queue)));
            }
        });
        links
    }
}
