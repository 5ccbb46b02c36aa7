//! A group's members and their partitions, in one form for both protocols.

use crate::classic::payload::{self, NamedPartitions};
use crate::group::Group;
use crate::limits::PARTITIONS_MAX;

/// A member of a group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MemberSummary {
    /// The member id.
    pub id: String,
    /// The name that its client has given.
    pub client_id: String,
    /// Its client's address.
    pub client_host: String,
    /// The topics and partitions that it owns.
    pub partitions: Vec<(String, i32)>,
}

impl Group {
    pub(crate) fn members(&self) -> Vec<MemberSummary> {
        let (classic, consumer) = (&self.classic.record, &self.consumer.record);
        // A client could otherwise make each four bytes of its assignments cost a long name.
        let mut partitions_left = PARTITIONS_MAX;
        let of_classic = classic.members.iter().map(|(id, member)| {
            // Other kinds of groups, such as Connect's, assign other things.
            let (mut partitions, _) = (classic.protocol_type == payload::CONSUMER)
                .then_some(&member.assignment[..])
                .and_then(payload::assigned)
                .unwrap_or_default();
            partitions.truncate(partitions_left);
            partitions_left -= partitions.len();
            MemberSummary {
                id: id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                partitions: named(partitions),
            }
        });
        let mut owned = consumer.partitions_by_owner(|owner| Some(owner.abs()));
        let of_consumer = consumer.members.iter().map(|(id, member)| MemberSummary {
            id: id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            partitions: named(owned.remove(&member.slot).unwrap_or_default()),
        });
        of_classic.chain(of_consumer).collect()
    }
}

fn named(partitions: NamedPartitions<'_>) -> Vec<(String, i32)> {
    partitions.into_iter().map(|(topic, partition)| (topic.to_owned(), partition)).collect()
}
