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
    /// By index: the count that each existing partition states. The highest one holds, and a rejoin can lower it.
    counts: Vec<usize>,
    key: KeyRule,
}

impl Partitions {
    /// The partition that stores a message.
    #[must_use]
    pub fn choose(&self, subject: &[u8], header: &[u8]) -> Option<GroupId> {
        self.groups[self.key.partition(subject, header, self.groups.len())]
    }

    /// The same for the stream of a bus with `bindings`.
    #[must_use]
    pub fn choose_for_event(&self, subject: &[u8], header: &[u8], payload: &[u8]) -> Option<GroupId> {
        self.groups[self.key.partition_of_event(subject, header, payload, self.groups.len())]
    }

    pub(super) fn insert(&mut self, partition: Partition<'_>, assignment: &StreamAssignment) {
        partition.stream.clone_into(&mut self.stream);
        self.key = KeyRule::of(&assignment.config);
        let (index, count) = (partition.index as usize, partition.count as usize);
        self.resize(self.groups.len().max(count));
        (self.groups[index], self.counts[index]) = (Some(assignment.group), count);
    }

    fn resize(&mut self, count: usize) {
        self.groups.resize(count, None);
        self.counts.resize(count, 0);
    }

    /// Returns whether any partition is left.
    pub(super) fn remove(&mut self, group: GroupId) -> bool {
        if let Some(index) = self.groups.iter().position(|known| *known == Some(group)) {
            (self.groups[index], self.counts[index]) = (None, 0);
        }
        self.resize(self.counts.iter().copied().max().unwrap_or(0));
        self.groups.iter().any(Option::is_some)
    }
}
