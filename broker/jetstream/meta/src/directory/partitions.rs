//! The partitions of one stream, as a publisher's node needs them.

use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;
use levee_protocol::topic::{KeyRule, Partition};

/// The groups of a partitioned stream, and how a message finds its own.
#[derive(Clone, Debug, Default)]
pub struct Partitions {
    /// The stream's name.
    pub stream: String,
    /// By index. A partition is missing if it was deleted by its own name, or is not restored yet.
    pub groups: Vec<Option<GroupId>>,
    key: KeyRule,
}

impl Partitions {
    /// The partition that stores a message.
    #[must_use]
    pub fn choose(&self, subject: &[u8], header: &[u8]) -> Option<GroupId> {
        self.groups[self.key.partition(subject, header, self.groups.len())]
    }

    pub(super) fn insert(&mut self, partition: Partition<'_>, assignment: &StreamAssignment) {
        partition.stream.clone_into(&mut self.stream);
        self.key = KeyRule::of(&assignment.config);
        self.groups.resize(self.groups.len().max(partition.count as usize), None);
        self.groups[partition.index as usize] = Some(assignment.group);
    }

    /// Returns whether any partition is left.
    pub(super) fn remove(&mut self, group: GroupId) -> bool {
        self.groups.iter_mut().filter(|known| **known == Some(group)).for_each(|known| *known = None);
        self.groups.iter().any(Option::is_some)
    }
}
