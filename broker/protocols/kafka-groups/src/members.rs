//! A group's members and their partitions, in one form for both protocols.

use std::collections::BTreeMap;

use bytes::Buf as _;

use crate::group::Group;
use crate::limits::NAME_BYTES_MAX;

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
        let of_classic = classic.members.iter().map(|(id, member)| MemberSummary {
            id: id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            // Other kinds of groups, such as Connect's, assign other things.
            partitions: Some(&member.assignment[..])
                .filter(|_| classic.protocol_type == "consumer")
                .and_then(assigned)
                .unwrap_or_default(),
        });
        let mut owned = BTreeMap::<_, Vec<_>>::new();
        for topic in &consumer.topics {
            for (partition, slot) in (0..).zip(&topic.owners) {
                owned.entry(slot.abs()).or_default().push((topic.name.clone(), partition));
            }
        }
        let of_consumer = consumer.members.iter().map(|(id, member)| MemberSummary {
            id: id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            partitions: owned.remove(&member.slot).unwrap_or_default(),
        });
        of_classic.chain(of_consumer).collect()
    }
}

/// Reads a classic consumer's assignment, which in every version starts with the version and the partitions by topic.
fn assigned(assignment: &[u8]) -> Option<Vec<(String, i32)>> {
    let (mut rest, mut partitions) = (assignment.get(2..)?, Vec::new());
    for _ in 0..rest.try_get_i32().ok()? {
        let length = usize::from(rest.try_get_u16().ok()?);
        // A client could otherwise make each four bytes of its assignment cost a long name.
        let topic = str::from_utf8(rest.split_off(..length)?).ok().filter(|_| length <= NAME_BYTES_MAX)?;
        for _ in 0..rest.try_get_i32().ok()? {
            partitions.push((topic.to_owned(), rest.try_get_i32().ok()?));
        }
    }
    Some(partitions)
}
