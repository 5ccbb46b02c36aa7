//! Node registration and address changes.

use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::NodeId;

use super::{MetaMachine, MetaReply};
use crate::old_rules::Rules;

impl MetaMachine {
    /// A small number for a node, from 1, which no other node ever gets. Feature level 3.
    #[must_use]
    pub fn node_number(&self, node: NodeId) -> Option<u32> {
        self.node_numbers.get(&node).copied()
    }

    /// Numbers the new nodes, in the order of their names.
    pub(super) fn number_nodes(&mut self) {
        let is_new = |node: &&NodeRegistration| {
            self.level.numbers_nodes() && !self.node_numbers.contains_key(&node.id)
        };
        let mut new: Vec<&NodeRegistration> = self.nodes.values().filter(is_new).collect();
        new.sort_by_key(|node| &node.name);
        for node in new {
            self.node_numbers.insert(node.id, self.node_numbers.len() as u32 + 1);
            self.dirty_counters = true;
        }
    }

    /// Registers a node. A name belongs to the first node that registered it, until that node is removed. A
    /// removed node cannot register again.
    pub(super) fn register(&mut self, node: &NodeRegistration) -> MetaReply {
        if self.removed.contains(&node.id) {
            return MetaReply::WasRemoved;
        }
        if let Some(other) = self.nodes.values().find(|other| other.name == node.name && other.id != node.id)
        {
            return MetaReply::NameTaken { by: other.id };
        }
        if self.nodes.get(&node.id) != Some(node) {
            self.put_node(node.clone());
        }
        MetaReply::Registered
    }
}
