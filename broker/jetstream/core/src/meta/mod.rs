//! The meta state machine: the cluster's nodes, its streams, and the nodes that hold each stream.
//!
//! One Raft group of all nodes replicates it. A stream's own group adopts these decisions and never queries
//! meta, because the assignment carries everything. Node liveness is not replicated; the leader puts its view
//! into the command.
//!
//! | file | contents |
//! |---|---|
//! | [`state`](self) | the replicated state, its invariants and its checkpoint rows |
//! | `streams` | create, update, delete; subject overlap |
//! | `unchanged` | the reply to a create or an update that would change nothing |
//! | `default_replicas` | the streams with the default count of replicas, and their growth |
//! | `usage` | the number of streams and their reservations, by account and by node |
//! | `partitions` | the same for a partitioned stream, and its record |
//! | `nodes` | node registration |
//! | `sites` | promotion and rejoin; sites whose new streams get standbys |
//! | `site_records` | how each account stands with other sites |
//! | `protected` | who may write to a name, also after its stream is gone |
//! | `protection` | which streams are meant to have a standby |
//! | `resources` | the documents of the event gateway |
//! | `audit` | the audit log, and which records it evicts |
//! | `document_rows` | the rows of resources, protected names and site records |
//! | `level` | the feature level of the cluster and its streams |
//! | `moves` | replica moves; node evacuation and removal |
//! | [`voters`] | the choice of the nodes that vote in this group |
//! | `recovery` | the removal of nodes after a lost quorum |
//! | `replacement` | a new node in the place of one that has lost its store |
//! | [`placement`] | the choice of replicas and a preferred leader |
//! | `offline` | the offline nodes that get a replica when too few are online |

mod audit;
pub mod backups;
mod default_replicas;
mod document_rows;
mod level;
mod moves;
mod nodes;
mod offline;
mod partitions;
pub(crate) mod placement;
pub mod protected;
pub mod protection;
pub(crate) mod recovery;
mod replacement;
mod resources;
mod ruled_streams;
mod site_records;
mod sites;
mod state;
mod streams;
mod unchanged;
mod usage;
pub mod voters;

#[cfg(test)]
mod tests;

use levee_protocol::api::ApiError;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};

use crate::old_rules::Rules;

pub use audit::AuditRecords;
pub use offline::TooFewOnline;
pub use partitions::PartitionedStream;
pub use replacement::Fate;
pub use resources::Resource;
pub use ruled_streams::RuledStreams;
pub use state::{MetaMachine, Touched};
pub use usage::AccountUsage;

/// The reply to a meta command.
#[derive(Clone, Debug, PartialEq)]
pub enum MetaReply {
    /// The node is registered under this name and address.
    Registered,
    /// The name belongs to another node; nothing changed.
    NameTaken {
        /// The node that owns the name.
        by: NodeId,
    },
    /// The node was removed from the cluster before; nothing changed.
    WasRemoved,
    /// The node was removed, or was not known.
    Removed,
    /// All replicas that could be moved off the node were reassigned.
    Evacuated,
    /// The node may get replicas again.
    DrainUndone,
    /// The stream's move is complete, or its target has changed meanwhile.
    MoveEnded,
    /// Under-replicated streams were assigned the replicas that are available.
    ReplicasAdded,
    /// The cluster is at the requested feature level, or beyond.
    LevelRaised,
    /// The rule for a site is as requested.
    RuleSet,
    /// The resource or record was written or deleted.
    ResourceChanged,
    /// The audit log has the records.
    Audited,
    /// A new stream.
    Created(Box<StreamAssignment>),
    /// A stream with exactly this configuration exists; nothing changed.
    Exists(Box<StreamAssignment>),
    /// The stream's assignment was updated.
    Updated {
        /// The new assignment.
        assignment: Box<StreamAssignment>,
        /// The nodes that held it before.
        replicas_before: Vec<NodeId>,
    },
    /// The stream was deleted.
    Deleted(Box<StreamAssignment>),
    /// These partitions of a stream are as requested, or were deleted. Or these streams have replaced another.
    Partitions(Vec<StreamAssignment>),
    /// A rule rejected the command; nothing changed.
    Rejected(ApiError),
}

impl MetaMachine {
    /// Applies one committed command.
    pub fn apply(&mut self, log_index: u64, command: &MetaCommand) -> MetaReply {
        let answer = match command {
            MetaCommand::RegisterNode { now, node } => {
                self.advance_clock(*now);
                Ok(self.register(node))
            }
            MetaCommand::RemoveNode { now, node, alive } => {
                let now = self.advance_clock(*now);
                Ok(self.remove_node(now, *node, alive))
            }
            MetaCommand::ReplaceNode { now, lost, node, alive } => {
                let now = self.advance_clock(*now);
                Ok(self.replace_node(now, *lost, node, alive))
            }
            MetaCommand::MoveReplica { now, account, name, from, alive } => {
                let now = self.advance_clock(*now);
                self.move_replica(now, account, name, *from, alive)
            }
            MetaCommand::MoveStream { now, account, name, from, tags, alive } => {
                let now = self.advance_clock(*now);
                self.move_stream(now, account, name, *from, tags, alive)
            }
            MetaCommand::CancelMove { now, account, name } => {
                self.advance_clock(*now);
                self.cancel_move(account, name)
            }
            MetaCommand::EndMove { now, group, replicas } => {
                self.advance_clock(*now);
                Ok(self.end_move(*group, replicas))
            }
            MetaCommand::EvacuateNode { now, node, alive } => {
                let now = self.advance_clock(*now);
                Ok(self.evacuate(now, *node, alive))
            }
            MetaCommand::FillUp { now, alive } => {
                let now = self.advance_clock(*now);
                Ok(self.add_missing_replicas(now, alive))
            }
            MetaCommand::UndoDrain { node } => {
                self.set_drained(*node, false);
                Ok(MetaReply::DrainUndone)
            }
            MetaCommand::GrowStream { now, account, name, alive } => {
                let now = self.advance_clock(*now);
                Ok(self.grow_stream(now, account, name, alive))
            }
            MetaCommand::CreateStream {
                now,
                account,
                config,
                alive,
                limits,
                restoring,
                has_default_replicas,
            } => {
                let now = self.advance_clock(*now);
                self.create_with_count(account, config, *has_default_replicas, |meta, config| {
                    match meta.is_for_partitions(account, config) {
                        true if *restoring => Err(ApiError::stream_is_partitioned(&config.name)),
                        true => meta.create_partitions(account, config, alive, limits),
                        false => meta.create_single(now, account, config, alive, limits, *restoring),
                    }
                })
            }
            MetaCommand::UpdateStream { now, account, config, alive, limits, leader } => {
                let now = self.advance_clock(*now);
                self.update_with_count(account, config, |meta, config| {
                    if meta.is_for_partitions(account, config) {
                        meta.update_partitions(now, account, config, alive, limits)
                    } else {
                        meta.update_single(now, account, config, alive, *leader, limits)
                    }
                })
            }
            MetaCommand::DeleteStream { now, account, name } => {
                self.advance_clock(*now);
                self.delete_stream(account, name).or_else(|_| self.delete_partitions(account, name))
            }
            MetaCommand::ReplaceStream { account, name, staged } => {
                self.replace_with_staged(account, name, staged)
            }
            MetaCommand::PinTopicId { account, name, born } => self.pin_topic_id(account, name, *born),
            MetaCommand::EndRestore { now, group, complete } => {
                self.advance_clock(*now);
                self.end_restore(*group, *complete)
            }
            MetaCommand::RaiseLevel { level } => Ok(self.raise_level(*level)),
            MetaCommand::ChangeRole { now, account, config, revision, limits, change } => {
                let now = self.advance_clock(*now);
                self.change_role(now, account, limits, config, *revision, change)
            }
            MetaCommand::FencePartitions { seen, site } => self.fence_partitions(*seen, site),
            MetaCommand::ChangePartitionRoles { now, account, config, steps, alive, limits } => {
                self.advance_clock(*now);
                self.change_partition_roles(account, limits, config, steps, alive)
            }
            MetaCommand::ChangeResource(change) => self.resources.change(log_index, change, self.level),
            MetaCommand::ChangeProtectedName(change) if self.keeps_names() => {
                self.protected.change(log_index, change)
            }
            MetaCommand::ChangeSiteRecord(change) if self.level.has_site_records() => {
                self.site_records.change(log_index, change)
            }
            // The releases of older levels decoded these commands as changes of resources.
            MetaCommand::ChangeProtectedName(change) => {
                self.resources.change(log_index, &change.to_resource_change(), self.level)
            }
            MetaCommand::ChangeSiteRecord(change) => {
                self.resources.change(log_index, &change.to_resource_change(), self.level)
            }
            MetaCommand::Audit { records } => Ok(self.audit.append(records)),
            MetaCommand::SetProtectRule { account, rule } => Ok(self.set_protect_rule(account, rule)),
            MetaCommand::Recover { now, lost, holders, gaps } => {
                let now = self.advance_clock(*now);
                Ok(self.recover(now, lost, holders, gaps))
            }
        };
        self.number_nodes();
        self.refresh_partitioned();
        if let MetaCommand::CreateStream { account, .. }
        | MetaCommand::UpdateStream { account, .. }
        | MetaCommand::ChangeRole { account, .. }
        | MetaCommand::ChangePartitionRoles { account, .. } = command
        {
            self.follow_partitioned_sources(account);
        }
        debug_assert_eq!(self.check_invariants(), Ok(()), "after entry {log_index}");
        answer.unwrap_or_else(MetaReply::Rejected)
    }

    /// Returns a stream's creation time. No two streams get the same time, so that streams of the same name
    /// can be distinguished.
    fn stamp(&mut self, now: Timestamp) -> Timestamp {
        self.advance_clock(now.plus(Nanos(1)));
        now
    }

    /// Advances the clock. It never runs backwards, even if a new leader's wall clock is behind.
    fn advance_clock(&mut self, now: Timestamp) -> Timestamp {
        if now > self.clock {
            self.clock = now;
            // Even if nothing else changes: a restarted replica's clock must not be behind the others.
            self.dirty_counters = true;
        }
        self.clock
    }
}
