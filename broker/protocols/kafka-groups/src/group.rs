//! One group: its members in either protocol, its offsets, and their expiry.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::ConsumerGroupHeartbeatRequest;
use prost::Message as _;
use uuid::Uuid;

use crate::classic::{Classic, payload};
use crate::consumer::{Consumer, JOIN, Rejection};
use crate::context::Context;
use crate::limits::{OFFSET_RETENTION_MS, PRUNE_INTERVAL_MS};
use crate::messages::require;
use crate::records::{GroupRecord, Offset, OffsetRecord, Phase, offset_subject};
use crate::{Caller, Epoch, ReadIn, Response, Topics, Write};

#[derive(Default)]
pub(crate) struct Group {
    pub(crate) id: String,
    /// Which of the two has the current or last members. The other has none.
    pub(crate) is_consumer: bool,
    pub(crate) classic: Classic,
    pub(crate) consumer: Consumer,
    pub(crate) offsets: BTreeMap<OffsetKey, Offset>,
    /// False for a group that only holds offsets.
    had_members: bool,
    empty_since_ms: i64,
    prune_at_ms: i64,
}

impl Group {
    pub(crate) fn new(id: &str, cx: &Context) -> Self {
        Self { id: id.to_owned(), prune_at_ms: cx.after(PRUNE_INTERVAL_MS), ..Self::default() }
    }

    pub(crate) fn restore(&mut self, record: GroupRecord) {
        self.had_members = true;
        self.is_consumer = record.is_consumer;
        self.empty_since_ms = record.empty_since_ms;
        self.classic.record = record.classic;
        self.consumer.record = record.consumer;
    }

    pub(crate) fn record(&self) -> Option<GroupRecord> {
        self.had_members.then(|| GroupRecord {
            id: self.id.clone(),
            empty_since_ms: self.empty_since_ms,
            is_consumer: self.is_consumer,
            classic: self.classic.record.clone(),
            consumer: self.consumer.record.clone(),
            compressed: Vec::new(),
        })
    }

    pub(crate) fn start(&mut self, cx: &mut Context) {
        cx.must_reindex = true;
        self.prune_at_ms = cx.after(PRUNE_INTERVAL_MS);
        self.classic.start(cx);
        self.consumer.start(cx);
    }

    pub(crate) fn on_membership_change(&mut self, cx: &Context) {
        if let Some(record) = self.consumer.to_classic(cx) {
            (self.classic.record, self.consumer) = (record, Consumer::default());
            self.classic.start(cx);
        }
        if self.member_count() == 0 {
            self.empty_since_ms = cx.now_ms;
            self.prune_at_ms = cx.after(PRUNE_INTERVAL_MS);
        } else {
            self.had_members = true;
            self.is_consumer = self.classic.record.members.is_empty();
        }
    }

    /// Whether the coordinator assigns the partitions, also those of classic members.
    pub(crate) fn is_assigning(&self) -> bool {
        !self.consumer.record.members.is_empty()
    }

    pub(crate) fn consumer_heartbeat(
        &mut self,
        cx: &mut Context,
        caller: &Caller,
        request: &ConsumerGroupHeartbeatRequest,
        topics: &dyn Topics,
    ) -> Response {
        let result = if self.classic.record.members.is_empty() || request.member_epoch != JOIN {
            self.consumer.heartbeat(cx, caller, request, topics)
        } else {
            // The group is converted only if the join succeeds.
            Consumer::from_classic(cx, &self.classic.record, topics).and_then(|mut converted| {
                let response = converted.heartbeat(cx, caller, request, topics)?;
                self.consumer = converted;
                self.classic.dissolve(cx);
                cx.must_store = true;
                Ok(response)
            })
        };
        Response::ConsumerGroupHeartbeat(result.unwrap_or_else(Rejection::into_response))
    }

    pub(crate) fn expire(&mut self, cx: &mut Context, topics: &dyn Topics) {
        cx.must_reindex = true;
        // Prune first: `empty_since_ms` does not yet reflect the members that this call removes.
        if self.prune_at_ms <= cx.now_ms {
            self.prune_at_ms = cx.after(PRUNE_INTERVAL_MS);
            if self.member_count() == 0 && self.classic.issued_ids.is_empty() {
                let cutoff_ms = cx.after(-OFFSET_RETENTION_MS);
                if self.offsets.is_empty() || !self.had_members || self.empty_since_ms <= cutoff_ms {
                    self.purge(cx, cutoff_ms);
                }
            }
        }
        self.classic.expire(cx);
        self.consumer.expire(cx, topics);
    }

    /// Whether a member may have a position in one of the topics.
    pub(crate) fn reads_any(&self, names: &BTreeSet<String>) -> bool {
        let classic_reads = || self.classic.subscribed_topics().is_none_or(|own| !own.is_disjoint(names));
        self.consumer.record.subscriptions.keys().any(|name| names.contains(name))
            || (self.classic.record.protocol_type == payload::CONSUMER && classic_reads())
    }

    pub(crate) fn remove_members(&mut self, cx: &mut Context, topics: &dyn Topics) {
        if self.is_consumer {
            self.consumer.remove_all(cx, topics);
        } else {
            self.classic.remove_all(cx);
        }
    }

    pub(crate) fn delete(&mut self, cx: &mut Context) -> Result<(), ResponseError> {
        require(self.member_count() == 0, ResponseError::NonEmptyGroup)?;
        self.purge(cx, i64::MAX);
        Ok(())
    }

    /// Deletes the offsets committed up to `cutoff_ms`, and the group if none remain.
    fn purge(&mut self, cx: &mut Context, cutoff_ms: i64) {
        let expired = self.offsets.iter().filter(|(_, offset)| offset.committed_at_ms <= cutoff_ms);
        let expired: Vec<_> = expired.map(|(key, _)| key.clone()).collect();
        for key in &expired {
            self.delete_offset(cx, key);
        }
        if self.offsets.is_empty() {
            cx.must_store |= self.had_members;
            *self = Self::new(&self.id, cx);
        }
    }

    pub(crate) fn store_offset(&mut self, cx: &mut Context, record: OffsetRecord) {
        let subject = offset_subject(&self.id, &record.topic, record.partition);
        cx.writes.push(Write { subject, value: Some(record.encode_to_vec().into()) });
        self.insert_offset(cx, (record.topic, record.partition), record.offset);
    }

    pub(crate) fn insert_offset(&mut self, cx: &mut Context, key: OffsetKey, offset: Offset) {
        let key_bytes = OFFSET_OVERHEAD_BYTES + key.0.len();
        cx.memory_bytes += offset.heap_bytes();
        if let Some(old) = self.offsets.insert(key, offset) {
            cx.memory_bytes -= old.heap_bytes();
        } else {
            cx.memory_bytes += key_bytes;
            cx.offset_count += 1;
        }
    }

    pub(crate) fn delete_offset(&mut self, cx: &mut Context, key: &OffsetKey) {
        if let Some(old) = self.offsets.remove(key) {
            cx.memory_bytes -= OFFSET_OVERHEAD_BYTES + key.0.len() + old.heap_bytes();
            cx.offset_count -= 1;
            cx.writes.push(Write { subject: offset_subject(&self.id, &key.0, key.1), value: None });
        }
    }

    pub(crate) fn member_count(&self) -> usize {
        self.classic.record.members.len() + self.consumer.record.members.len()
    }

    pub(crate) fn is_unused(&self) -> bool {
        !self.had_members && self.offsets.is_empty() && self.classic.issued_ids.is_empty()
    }

    pub(crate) fn due_ms(&self) -> i64 {
        self.classic.deadlines().chain(self.consumer.deadlines()).fold(self.prune_at_ms, i64::min)
    }

    /// Estimates the memory of everything but the offsets. A slot takes twice its stored size.
    pub(crate) fn membership_memory_bytes(&self) -> usize {
        let consumer = &self.consumer.record;
        GROUP_OVERHEAD_BYTES
            + MEMBER_OVERHEAD_BYTES * (self.member_count() + self.classic.issued_ids.len())
            + TOPIC_OVERHEAD_BYTES * (consumer.subscriptions.len() + consumer.topics.len())
            + self.classic.stored_bytes()
            + 2 * consumer.stored_bytes()
    }

    pub(crate) fn protocol(&self) -> GroupProtocol {
        if self.is_consumer { GroupProtocol::Consumer } else { GroupProtocol::Classic }
    }

    pub(crate) fn state(&self) -> GroupState {
        match self.classic.record.phase() {
            Phase::Joining => GroupState::PreparingRebalance,
            Phase::Syncing => GroupState::CompletingRebalance,
            Phase::Stable => GroupState::Stable,
            Phase::Empty => self.consumer.record.state(),
        }
    }

    pub(crate) fn summary(&self) -> GroupSummary {
        let offsets = self.offsets.iter().map(|((topic, partition), offset)| CommittedOffset {
            topic: topic.clone(),
            topic_id: Uuid::from_slice(&offset.topic_id).unwrap_or_default(),
            partition: *partition,
            offset: offset.offset,
            site_epoch: offset.last_fork,
            read_in: offset.read_in(),
        });
        let mut subscribed: BTreeSet<String> = self.consumer.record.subscriptions.keys().cloned().collect();
        if self.classic.record.protocol_type == payload::CONSUMER {
            subscribed.extend(self.classic.subscribed_topics().unwrap_or_default());
        }
        GroupSummary {
            subscribed,
            id: self.id.clone(),
            protocol: self.protocol(),
            state: self.state(),
            members: self.member_count(),
            offsets: offsets.collect(),
        }
    }
}

impl GroupRecord {
    /// Checks the invariants on which the state machines rely.
    pub(crate) fn is_valid(&self) -> bool {
        let no_classic = self.classic.members.is_empty();
        let has_one_protocol = if self.is_consumer { no_classic } else { self.consumer.members.is_empty() };
        has_one_protocol && no_classic == (self.classic.phase() == Phase::Empty) && self.consumer.is_valid()
    }
}

/// A topic name and a partition.
pub(crate) type OffsetKey = (String, i32);

/// The metrics of a group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupSummary {
    /// The group id.
    pub id: String,
    /// The protocol of its current or last members.
    pub protocol: GroupProtocol,
    /// Its state.
    pub state: GroupState,
    /// The number of members.
    pub members: usize,
    /// The topics that they subscribe to, which need not exist.
    pub subscribed: BTreeSet<String>,
    /// All stored offsets, including those of deleted topics.
    pub offsets: Vec<CommittedOffset>,
}

/// A group's position in a partition.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CommittedOffset {
    /// The topic's name.
    pub topic: String,
    /// The topic's id at the time of the commit.
    pub topic_id: Uuid,
    /// The partition.
    pub partition: i32,
    /// The offset as committed. [`ReadIn::resume_at`] says where the group continues.
    pub offset: i64,
    /// The last fork of `read_in`.
    pub site_epoch: Epoch,
    /// The history that it refers to.
    pub read_in: ReadIn,
}

/// A membership protocol.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum GroupProtocol {
    /// JoinGroup and SyncGroup. Also a group that only holds offsets.
    Classic,
    /// KIP-848.
    Consumer,
}

impl GroupProtocol {
    /// Kafka's name for the group type.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => "consumer",
        }
    }
}

/// The state of a group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum GroupState {
    /// It has no members.
    Empty,
    /// Classic members are joining.
    PreparingRebalance,
    /// Classic members are waiting for the leader's assignment.
    CompletingRebalance,
    /// Members of the consumer protocol are moving to the target assignment.
    Reconciling,
    /// The assignment is complete.
    Stable,
}

impl GroupState {
    /// Kafka's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
        }
    }
}

// Estimates for structs, map nodes and copies of ids.
const GROUP_OVERHEAD_BYTES: usize = 4096;
const MEMBER_OVERHEAD_BYTES: usize = 1024;
const TOPIC_OVERHEAD_BYTES: usize = 160;
const OFFSET_OVERHEAD_BYTES: usize = 224;
