//! This node's view of which streams exist, which subjects they capture, and which node leads them.
//!
//! Streams come from the meta state, leaders from local groups and from leaders' announcements. The highest
//! leader id (term, node) wins: one term can have two leaders. The view may be stale, so a node never
//! re-forwards a message for a stream that it does not lead.

pub mod buses;
mod partitions;
mod roles;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use foldhash::fast::RandomState;
use levee_protocol::api::confirmation;
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_protocol::subject::{Trie, has_wildcard};
use levee_runtime::names;
use parking_lot::RwLock;
use tokio::time::Instant;

pub use self::partitions::Partitions;
pub use self::roles::FenceState;
use crate::leader_wait::{LeaderWait, LeaderWaiters};

/// One node's view of streams and their leaders.
pub struct Directory {
    streams: RwLock<Streams>,
    /// Read, like the accounts, for every message whose publisher has no cached route.
    leaders: RwLock<HashMap<GroupId, LeaderEntry, RandomState>>,
    /// Incremented when cached lookups may be stale.
    generation: AtomicU64,
    /// Whether a stream was ever fenced or a standby. Until then, lookups of such streams take no lock.
    has_had_passive: AtomicBool,
    observer: OnceLock<Observer>,
    waiters: LeaderWaiters,
}

/// Called, with no lock held, after a stream or its leader changed.
pub type Observer = Box<dyn Fn(&Directory, &AccountName, GroupId) + Send + Sync>;

/// What decides the subjects on which a stream is reached.
pub struct StreamSubjects {
    /// The stream's name.
    pub name: String,
    /// The subjects that it captures.
    pub subjects: Vec<String>,
    /// Whether it serves direct gets.
    pub allows_direct: bool,
    /// Whether it is a standby or fenced.
    pub is_passive: bool,
}

#[derive(Default)]
struct Streams {
    by_account: HashMap<AccountName, AccountStreams, RandomState>,
    by_group: HashMap<GroupId, StreamEntry>,
    buses: buses::BusesByStream,
    /// As the streams' leaders have reported them.
    fences: HashMap<GroupId, FenceState>,
    /// The newest group adopted. Meta numbers groups in order, and they are adopted in that order.
    newest: Option<GroupId>,
}

/// One stream, as last adopted.
struct StreamEntry {
    revision: u64,
    account: AccountName,
    subjects: Vec<String>,
    /// Of a standby: the subjects of its origin.
    standby_subjects: Vec<String>,
    /// Of a partition: the name of the partitioned stream.
    partition_of: Option<String>,
    is_zero_loss: bool,
    relays_copies: bool,
    is_standby: bool,
    /// Whether a restore is filling it to replace another stream.
    is_staged: bool,
    /// Whether it is the standby of a stream that another site still has.
    has_remote_origin: bool,
    allows_direct: bool,
    /// See [`Directory::external_origin`].
    external_origin: Option<StreamName>,
    /// See [`confirmation::of`].
    confirms: bool,
    /// Whether a bus has created it.
    is_of_bus: bool,
    message_bytes_max: usize,
    settings: PublishSettings,
}

/// The settings of a stream that decide how its publishers are answered.
#[derive(Clone, Debug)]
pub struct PublishSettings {
    /// The stream's name.
    pub name: String,
    /// Whether publishes go unacknowledged.
    pub no_ack: bool,
    /// How long it remembers message ids.
    pub duplicate_window: Duration,
    /// Whether it has more than one replica.
    pub is_replicated: bool,
}

#[derive(Default)]
struct AccountStreams {
    by_name: HashMap<String, GroupId>,
    partitioned: HashMap<String, Arc<Partitions>>,
    captures: Trie<GroupId>,
    standby_captures: Trie<GroupId>,
}

#[derive(Clone, Copy)]
struct LeaderEntry {
    raft_term: u64,
    /// The highest node that is known to have led in this term. Kept when it stops leading, so that a late announcement
    /// of the leader it replaced is still ignored.
    node: Option<NodeId>,
    state: LeaderState,
}

/// A leader's readiness. For one leader id, a later variant replaces an earlier one.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum LeaderState {
    /// The node no longer leads, or can't be reached.
    Absent,
    /// A local replica has seen the election. The leader may not serve yet.
    Elected,
    /// The leader has announced itself.
    Ready,
}

impl LeaderEntry {
    fn leader(&self) -> Option<NodeId> {
        self.node.filter(|_| self.state != LeaderState::Absent)
    }
}

impl Default for Directory {
    fn default() -> Self {
        Self::new()
    }
}

impl Directory {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self {
            streams: RwLock::new(Streams::default()),
            leaders: RwLock::default(),
            generation: AtomicU64::new(1),
            has_had_passive: AtomicBool::new(false),
            observer: OnceLock::new(),
            waiters: LeaderWaiters::default(),
        }
    }

    /// Sets the observer. There is only one.
    pub fn observe(&self, observer: Observer) {
        let _ = self.observer.set(observer);
    }

    /// Applies a stream's meta assignment; `None` for a deleted stream.
    pub fn adopt(&self, group: GroupId, assignment: Option<&StreamAssignment>) {
        names::set_stream(group, assignment.map(|stream| (&stream.account, stream.config.name.as_str())));
        let mut streams = self.streams.write();
        let account = streams.account(group).or_else(|| Some(assignment?.account.clone()));
        let was_known = streams.remove(group);
        if let Some(assignment) = assignment {
            streams.insert(assignment);
            self.has_had_passive.fetch_or(assignment.config.standby_of().is_some(), Ordering::Relaxed);
        } else if was_known {
            streams.fences.remove(&group);
        }
        drop(streams);
        // Evict only streams known to be deleted: a leader's announcement may arrive before its assignment.
        if was_known && assignment.is_none() {
            self.leaders.write().remove(&group);
        }
        self.bump_generation();
        self.notify(account, group);
    }

    fn notify(&self, account: Option<AccountName>, group: GroupId) {
        if let Some((observer, account)) = self.observer.get().zip(account) {
            observer(self, &account, group);
        }
        self.waiters.wake(group);
    }

    /// Begins a wait that notices changes of a stream's leader and of its assignment.
    pub fn leader_wait(&self, group: GroupId, deadline: Instant) -> LeaderWait<'_> {
        self.waiters.wait(group, deadline)
    }

    /// The groups of an account's streams.
    pub fn groups_of(&self, account: &AccountName) -> Vec<GroupId> {
        let streams = self.streams.read();
        streams
            .by_group
            .iter()
            .filter(|(_, known)| known.account == *account)
            .map(|(group, _)| *group)
            .collect()
    }

    /// A stream's subjects.
    pub fn subjects(&self, group: GroupId) -> Option<StreamSubjects> {
        let streams = self.streams.read();
        streams.by_group.get(&group).map(|known| StreamSubjects {
            name: known.settings.name.clone(),
            subjects: known.subjects.clone(),
            allows_direct: known.allows_direct,
            is_passive: known.is_standby || streams.is_fenced(group),
        })
    }

    /// The stream of another account, domain or site under whose name a mirror serves direct gets.
    #[must_use]
    pub fn external_origin(&self, group: GroupId) -> Option<StreamName> {
        self.streams.read().by_group.get(&group)?.external_origin.clone()
    }

    /// The groups of all adopted streams.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.streams.read().by_group.keys().copied().collect()
    }

    /// The stream that captures a subject, or any partition of it.
    #[must_use]
    pub fn capturing(&self, account: &AccountName, subject: &[u8]) -> Option<GroupId> {
        let streams = self.streams.read();
        let mut found = None;
        streams.by_account.get(account)?.captures.for_each_match(subject, |group| found = Some(*group));
        found
    }

    /// The stream or partition that stores a message.
    #[must_use]
    pub fn storing(&self, account: &AccountName, subject: &[u8], header: &[u8]) -> Option<GroupId> {
        let group = self.capturing(account, subject)?;
        self.siblings(group).map_or(Some(group), |partitions| partitions.choose(subject, header))
    }

    /// The partitions of a stream, if it has any.
    #[must_use]
    pub fn partitions(&self, account: &AccountName, stream: &str) -> Option<Arc<Partitions>> {
        self.streams.read().by_account.get(account)?.partitioned.get(stream).cloned()
    }

    /// All partitions of the stream of which this group is one.
    #[must_use]
    pub fn siblings(&self, group: GroupId) -> Option<Arc<Partitions>> {
        let streams = self.streams.read();
        let StreamEntry { account, partition_of, .. } = streams.by_group.get(&group)?;
        partition_of
            .as_ref()
            .and_then(|stream| streams.by_account.get(account)?.partitioned.get(stream).cloned())
    }

    /// Whether a stream is a partition, and is not merely named like one.
    #[must_use]
    pub fn is_partition(&self, account: &AccountName, stream: &str) -> bool {
        self.group(account, stream).and_then(|group| self.siblings(group)).is_some()
    }

    /// The standby whose origin captures a subject.
    pub fn standby_capturing(&self, account: &AccountName, subject: &[u8]) -> Option<GroupId> {
        let streams = self.streams.read();
        streams.by_account.get(account)?.standby_captures.find_match(subject, |_| true).copied()
    }

    /// Whether [`standby_capturing`](Self::standby_capturing) finds anything in this account.
    pub fn has_standby_subjects(&self, account: &AccountName) -> bool {
        self.streams
            .read()
            .by_account
            .get(account)
            .is_some_and(|streams| !streams.standby_captures.is_empty())
    }

    /// Whether a stream is in zero-loss mode.
    pub fn is_zero_loss(&self, group: GroupId) -> bool {
        self.streams.read().by_group.get(&group).is_some_and(|known| known.is_zero_loss)
    }

    /// Whether a stream republishes, and confirms those copies to the streams that republish into it.
    pub fn relays_copies(&self, group: GroupId) -> bool {
        self.streams.read().by_group.get(&group).is_some_and(|known| known.relays_copies)
    }

    /// Whether a stream has exactly this filter among its subjects.
    pub fn lists_subject(&self, account: &AccountName, filter: &[u8]) -> bool {
        let streams = self.streams.read();
        streams.by_account.get(account).is_some_and(|streams| !streams.captures.get(filter).is_empty())
    }

    /// The subjects without wildcards of a group's stream, each with its account.
    pub fn literal_subjects(&self, group: GroupId) -> BTreeSet<(AccountName, String)> {
        let streams = self.streams.read();
        let Some(StreamEntry { account, subjects, .. }) = streams.by_group.get(&group) else {
            return BTreeSet::new();
        };
        let literal = subjects.iter().filter(|subject| !has_wildcard(subject.as_bytes()));
        literal.map(|subject| (account.clone(), subject.clone())).collect()
    }

    /// The name of a group's stream.
    #[must_use]
    pub fn name(&self, group: GroupId) -> Option<String> {
        self.streams.read().by_group.get(&group).map(|known| known.settings.name.clone())
    }

    /// How the publishers of a stream are answered.
    pub fn publish_settings(&self, group: GroupId) -> Option<PublishSettings> {
        self.streams.read().by_group.get(&group).map(|known| known.settings.clone())
    }

    /// The stream's leader, if this node has adopted at least that revision and so can forward publishes.
    #[must_use]
    pub fn leader_as_of(&self, group: GroupId, revision: u64) -> Option<NodeId> {
        let known = self.streams.read().by_group.get(&group).is_some_and(|known| known.revision >= revision);
        self.leader(group).filter(|_| known)
    }

    /// Whether the stream is absent from the directory, as after its deletion.
    #[must_use]
    pub fn is_gone(&self, group: GroupId) -> bool {
        !self.streams.read().by_group.contains_key(&group)
    }

    /// The group of a stream.
    #[must_use]
    pub fn group(&self, account: &AccountName, stream: &str) -> Option<GroupId> {
        self.streams.read().by_account.get(account)?.by_name.get(stream).copied()
    }

    /// A group's last known leader.
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.read().get(&group).and_then(LeaderEntry::leader)
    }

    /// A group's last known leader, with its term.
    pub fn leader_id(&self, group: GroupId) -> Option<(u64, NodeId)> {
        let belief = *self.leaders.read().get(&group)?;
        Some((belief.raft_term, belief.leader()?))
    }

    /// A group's leader, if it has announced itself.
    #[must_use]
    pub fn ready_leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.read().get(&group).filter(|belief| belief.state == LeaderState::Ready)?.node
    }

    /// Records a leader's announcement. True if it changed the directory.
    pub fn leads(&self, group: GroupId, raft_term: u64, leader: NodeId) -> bool {
        self.update_if_newer(group, LeaderEntry { raft_term, node: Some(leader), state: LeaderState::Ready })
    }

    /// A group has elected a leader, which will be ready soon.
    pub fn elected(&self, group: GroupId, raft_term: u64, leader: NodeId) {
        self.update_if_newer(
            group,
            LeaderEntry { raft_term, node: Some(leader), state: LeaderState::Elected },
        );
    }

    /// Records that the local `node` sees no ready leader. Another node's announcement in the same term takes
    /// precedence: a replica that is catching up learns the term before it learns the voters.
    pub fn leaderless(&self, group: GroupId, raft_term: u64, node: NodeId) {
        self.update(group, |known| {
            let known = known?;
            if raft_term > known.raft_term {
                return Some(LeaderEntry { raft_term, node: None, state: LeaderState::Absent });
            }
            let is_led_elsewhere = known.state == LeaderState::Ready && known.node != Some(node);
            let ends = raft_term == known.raft_term && known.leader().is_some() && !is_led_elsewhere;
            ends.then_some(LeaderEntry { state: LeaderState::Absent, ..known })
        });
    }

    fn update_if_newer(&self, group: GroupId, belief: LeaderEntry) -> bool {
        let rank = |belief: LeaderEntry| (belief.raft_term, belief.node, belief.state);
        self.update(group, |known| known.is_none_or(|known| rank(belief) > rank(known)).then_some(belief))
    }

    /// Replaces a group's leader entry if `replacement` returns one. True if it did.
    fn update(
        &self,
        group: GroupId,
        replacement: impl FnOnce(Option<LeaderEntry>) -> Option<LeaderEntry>,
    ) -> bool {
        // A deleted stream's replica closes after the eviction, and may report a leader until then.
        if self.streams.read().is_deleted(group) {
            return false;
        }
        let mut leaders = self.leaders.write();
        let Some(belief) = replacement(leaders.get(&group).copied()) else { return false };
        leaders.insert(group, belief);
        drop(leaders);
        self.bump_generation();
        let account = self.streams.read().account(group);
        self.notify(account, group);
        true
    }

    /// Marks the groups led by a disconnected node as leaderless.
    pub fn node_down(&self, node: NodeId) {
        for belief in self.leaders.write().values_mut().filter(|belief| belief.node == Some(node)) {
            belief.state = LeaderState::Absent;
        }
        self.bump_generation();
    }

    /// A counter that changes when earlier lookups may be stale.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    fn bump_generation(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }
}

impl Streams {
    fn account(&self, group: GroupId) -> Option<AccountName> {
        self.by_group.get(&group).map(|known| known.account.clone())
    }

    fn is_fenced(&self, group: GroupId) -> bool {
        self.fences.get(&group).is_some_and(|state| state.is_fenced)
    }

    fn is_deleted(&self, group: GroupId) -> bool {
        Some(group) <= self.newest && !self.by_group.contains_key(&group)
    }

    fn remove(&mut self, group: GroupId) -> bool {
        let Some(known) = self.by_group.remove(&group) else { return false };
        if let Some(account) = self.by_account.get_mut(&known.account) {
            // Its name may have gone to a newer stream already.
            if account.by_name.get(&known.settings.name) == Some(&group) {
                account.by_name.remove(&known.settings.name);
            }
            if let Some(stream) = &known.partition_of
                && let Some(partitions) = account.partitioned.get_mut(stream)
                && !Arc::make_mut(partitions).remove(group)
            {
                account.partitioned.remove(stream);
            }
            for subject in &known.subjects {
                account.captures.remove(subject.as_bytes(), |captured| *captured == group);
            }
            for subject in &known.standby_subjects {
                account.standby_captures.remove(subject.as_bytes(), |captured| *captured == group);
            }
        }
        true
    }

    fn insert(&mut self, assignment: &StreamAssignment) {
        // A stream that is being restored is hidden from lookups, but its leader is tracked.
        if !assignment.restoring {
            let account = self.by_account.entry(assignment.account.clone()).or_default();
            account.by_name.insert(assignment.config.name.clone(), assignment.group);
            if let Some(partition) = assignment.partition() {
                let partitions = account.partitioned.entry(partition.stream.to_owned()).or_default();
                Arc::make_mut(partitions).insert(partition, assignment);
            }
            for subject in &assignment.config.subjects {
                account.captures.insert(subject.as_bytes(), assignment.group);
            }
            for subject in assignment.config.standby_subjects() {
                account.standby_captures.insert(subject.as_bytes(), assignment.group);
            }
        }
        let known = StreamEntry {
            revision: assignment.revision,
            account: assignment.account.clone(),
            subjects: assignment.config.subjects.clone(),
            standby_subjects: assignment.config.standby_subjects().map(str::to_owned).collect(),
            partition_of: assignment.partition().map(|partition| partition.stream.to_owned()),
            is_standby: assignment.config.standby_of().is_some(),
            is_staged: assignment.config.staged_for().is_some(),
            has_remote_origin: assignment.config.standby_of().is_some_and(|site| site != IMPORT_SITE)
                && assignment.config.origin_loss().is_none(),
            relays_copies: assignment.config.republish.is_some() && assignment.config.confirms_copies(),
            is_zero_loss: assignment.config.sync_site().is_some(),
            allows_direct: assignment.config.allow_direct,
            external_origin: (assignment.config.mirror.as_ref())
                .filter(|origin| assignment.config.mirror_direct && origin.external.is_some())
                .and_then(|origin| StreamName::parse(&origin.name).ok()),
            confirms: confirmation::of(&assignment.config),
            is_of_bus: assignment.config.metadata.contains_key(confirmation::BUS_MARK),
            message_bytes_max: usize::try_from(assignment.config.max_msg_size)
                .ok()
                .filter(|max| *max > 0)
                .unwrap_or(usize::MAX),
            settings: PublishSettings {
                name: assignment.config.name.clone(),
                no_ack: assignment.config.no_ack,
                duplicate_window: assignment.config.duplicate_window.to_std(),
                is_replicated: assignment.config.num_replicas > 1,
            },
        };
        self.by_group.insert(assignment.group, known);
        self.newest = self.newest.max(Some(assignment.group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment(group: u64, name: &str, subject: &str) -> StreamAssignment {
        let config = levee_protocol::api::StreamConfig {
            name: name.to_owned(),
            subjects: vec![subject.to_owned()],
            ..Default::default()
        };
        let (account, created) = (AccountName::global(), levee_protocol::time::Timestamp::ZERO);
        StreamAssignment::founded(account, GroupId(group), config, created, vec![NodeId(1)])
    }

    #[test]
    fn a_stream_that_is_being_restored_is_not_found_until_that_has_ended() {
        let directory = Directory::new();
        let account = AccountName::global();
        let restoring = StreamAssignment { restoring: true, ..assignment(20, "ORDERS", "orders.>") };
        directory.adopt(GroupId(20), Some(&restoring));
        directory.leads(GroupId(20), 1, NodeId(1));

        assert_eq!(directory.group(&account, "ORDERS"), None);
        assert_eq!(directory.capturing(&account, b"orders.new"), None);
        assert_eq!(directory.leader(GroupId(20)), Some(NodeId(1)));
        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "orders.>")));
        assert_eq!(directory.capturing(&account, b"orders.new"), Some(GroupId(20)));
        directory.adopt(GroupId(20), None);
        assert!(directory.is_gone(GroupId(20)) && directory.leader(GroupId(20)).is_none());
    }

    #[test]
    fn a_stream_is_found_while_it_exists_and_its_name_may_go_to_another() {
        let directory = Directory::new();
        let account = AccountName::global();
        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "orders.>")));
        assert_eq!(directory.group(&account, "ORDERS"), Some(GroupId(20)));
        assert_eq!(directory.capturing(&account, b"orders.1"), Some(GroupId(20)));

        // The new stream may be adopted before the old one's deletion.
        directory.adopt(GroupId(21), Some(&assignment(21, "ORDERS", "new.orders.>")));
        directory.adopt(GroupId(20), None);

        assert_eq!(directory.group(&account, "ORDERS"), Some(GroupId(21)));
        assert_eq!(directory.capturing(&account, b"orders.1"), None);
        assert_eq!(directory.capturing(&account, b"new.orders.1"), Some(GroupId(21)));
        assert!(directory.is_gone(GroupId(20)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_assignment_and_a_leader_each_end_the_pause_of_a_request() {
        let (directory, began, hour) =
            (Directory::new(), levee_runtime::clock::monotonic(), Duration::from_secs(3600));
        let mut wait = directory.leader_wait(GroupId(20), began + hour);

        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "orders")));
        assert!(wait.next_attempt(hour).await);
        directory.leads(GroupId(20), 1, NodeId(2));
        assert!(wait.next_attempt(hour).await);

        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[test]
    fn a_deleted_stream_keeps_no_leader_entry() {
        let (directory, here, there) = (Directory::new(), NodeId(1), NodeId(2));
        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "orders.>")));
        directory.leads(GroupId(20), 4, here);

        directory.adopt(GroupId(20), None);
        directory.leaderless(GroupId(20), 4, here);
        directory.elected(GroupId(20), 5, there);
        assert!(!directory.leads(GroupId(20), 5, there));
        // One that is not known yet, and has no leader.
        directory.leaderless(GroupId(21), 1, here);

        assert!(directory.leaders.read().is_empty());
        assert!(directory.leads(GroupId(21), 1, there), "its stream may be heard of later");
    }

    #[test]
    fn other_subjects_replace_those_before() {
        let directory = Directory::new();
        let account = AccountName::global();
        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "orders.>")));

        directory.adopt(GroupId(20), Some(&assignment(20, "ORDERS", "sales.>")));

        assert_eq!(directory.capturing(&account, b"orders.1"), None);
        assert_eq!(directory.capturing(&account, b"sales.1"), Some(GroupId(20)));
    }

    #[test]
    fn a_higher_raft_term_wins_and_a_lower_one_is_ignored() {
        let directory = Directory::new();

        directory.leads(GroupId(20), 4, NodeId(2));
        directory.leads(GroupId(20), 3, NodeId(3));

        assert_eq!(directory.leader(GroupId(20)), Some(NodeId(2)));
        directory.leads(GroupId(20), 5, NodeId(3));
        assert_eq!(directory.leader(GroupId(20)), Some(NodeId(3)));
    }

    #[test]
    fn of_two_leaders_in_one_term_the_higher_node_wins_whichever_is_announced_last() {
        let (directory, lower, higher) = (Directory::new(), NodeId(2), NodeId(3));
        assert!(directory.leads(GroupId(20), 4, lower));
        assert!(directory.leads(GroupId(20), 4, higher));

        assert!(!directory.leads(GroupId(20), 4, lower));
        directory.elected(GroupId(20), 4, lower);
        assert_eq!(directory.ready_leader(GroupId(20)), Some(higher));

        directory.node_down(higher);
        assert!(!directory.leads(GroupId(20), 4, lower), "it was deposed for good");
        assert!(directory.leads(GroupId(20), 5, lower));
    }

    #[test]
    fn only_the_first_announcement_of_a_leader_is_a_change() {
        let directory = Directory::new();

        directory.elected(GroupId(20), 4, NodeId(2));
        assert_eq!(directory.leader(GroupId(20)), Some(NodeId(2)));
        assert!(directory.leads(GroupId(20), 4, NodeId(2)));

        directory.elected(GroupId(20), 4, NodeId(2));
        assert!(!directory.leads(GroupId(20), 4, NodeId(2)));
        directory.node_down(NodeId(2));
        assert!(directory.leads(GroupId(20), 4, NodeId(2)), "it was gone");
    }

    #[test]
    fn an_announced_leader_outranks_a_lagging_local_replica() {
        let (directory, here, there) = (Directory::new(), NodeId(1), NodeId(2));
        directory.leads(GroupId(20), 4, there);

        directory.leaderless(GroupId(20), 4, here);
        assert_eq!(directory.ready_leader(GroupId(20)), Some(there));
        directory.leaderless(GroupId(20), 5, here);
        assert_eq!(directory.leader(GroupId(20)), None);

        directory.leads(GroupId(20), 6, here);
        directory.leaderless(GroupId(20), 6, here);
        assert_eq!(directory.leader(GroupId(20)), None, "this node knows best what it led");
    }

    #[test]
    fn groups_of_a_lost_node_are_leaderless_until_the_next_announcement() {
        let directory = Directory::new();
        directory.leads(GroupId(20), 4, NodeId(2));
        let before = directory.generation();

        directory.node_down(NodeId(2));

        assert_eq!(directory.leader(GroupId(20)), None);
        assert_ne!(directory.generation(), before, "cached routes are looked up again");
        directory.leads(GroupId(20), 5, NodeId(1));
        assert_eq!(directory.leader(GroupId(20)), Some(NodeId(1)));
    }
}
