//! Storage quotas: per node (`max_file`, `max_mem`), and per account across the cluster (`accounts { A {
//! jetstream { max_store, max_mem } } }`).
//!
//! Usage is sampled a few times a second, and nodes report the usage of the streams they lead to each other.
//! An account is charged for each block a local leader admits until a sample includes it, so it can exceed
//! its quota only by what other nodes admit meanwhile. A node can exceed its own limits by what arrives
//! between samples.
//!
//! The charge is the block's [`Growth`], so a stream that only replaces messages continues in a full account.
//!
//! A stream's last reported usage counts until a later leader reports, so it counts once across leader
//! changes, and also while all its nodes are down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_broker_core::meta::MetaMachine;
use levee_broker_core::stream::Growth;
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_config::account::QuotaScope;
use levee_protocol::api::{AccountLimits, ApiError, StorageType};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_storage::SpaceClass;
use parking_lot::Mutex;

use crate::server::Server;
use crate::{Meta, advisory};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// An admission can trigger a new sample. Between two regular samples, those visit about this many replicas at most. A budget of
/// time would be used up by one sample whose thread is preempted, and publishes would be refused although there is room.
const RESAMPLED_REPLICAS_MAX: usize = 32 << 10;
/// After this many rounds without writes, everything written is also applied, and sampling is skipped.
const IDLE_AFTER_ROUNDS: u32 = 2;
/// An idle node still samples once in this many rounds, to include other nodes' reports.
const IDLE_SAMPLE_ROUNDS: u32 = 20;

/// The bounds, and whether they are reached.
#[derive(Debug)]
pub struct Quota {
    file: Bound,
    memory: Bound,
    /// Of accounts that have bounds.
    accounts: ArcSwap<Allowances>,
    /// The replicas that samples have visited since the last regular round.
    visited: AtomicUsize,
    /// Whether a stream has got its leader here since the last sample.
    is_outdated: AtomicBool,
    /// The usage of all streams in the cluster. Reports also show that of accounts without bounds.
    usage: Mutex<UsageByStream>,
    /// Nodes that need a full report instead of a delta.
    needs_full_report: Mutex<BTreeSet<NodeId>>,
}

/// A bound of this node.
#[derive(Debug)]
struct Bound {
    name: &'static str,
    /// The limit in bytes. `u64::MAX`: only the store's own capacity check applies. 0: this storage type is
    /// disabled.
    max: AtomicU64,
    reached: AtomicBool,
}

type Allowances = BTreeMap<QuotaScope, Allowance>;

/// The quota that a stream counts toward: its tier's, or else its account's.
fn allowance_of<'a>(
    all: &'a Allowances,
    stream: &StreamAssignment,
) -> Option<(&'a QuotaScope, &'a Allowance)> {
    if all.is_empty() {
        return None;
    }
    let mut scope = (stream.account.clone(), Some(stream.config.replica_count()));
    all.get_key_value(&scope).or_else(|| {
        scope.1 = None;
        all.get_key_value(&scope)
    })
}

/// An account's storage quotas.
#[derive(Debug)]
struct Allowance {
    file: Share,
    memory: Share,
}

/// An account's quota for one storage type.
#[derive(Debug)]
struct Share {
    /// Bytes; less than zero is no limit.
    max: i64,
    count: Arc<Count>,
}

/// Usage of a quota. A block is taken when admitted, and landed when its outcome is known. Usage is the last
/// sample plus what was taken and had not landed when that sample began.
#[derive(Debug, Default)]
struct Count {
    /// The last sample. It changes under the lock of [`Quota::usage`], whose sum it is.
    sampled: AtomicI64,
    /// The last sample, minus all that had landed when it began.
    found: AtomicI64,
    /// Cumulative bytes.
    taken: AtomicI64,
    landed: AtomicI64,
    /// The size of the latest block if it was refused and has not fitted since, or else 0.
    refused: AtomicI64,
}

/// The quota reservation of an admitted block. Held until its outcome is known.
#[derive(Debug, Default)]
#[must_use]
pub struct Charge(Option<(Arc<Count>, i64)>);

/// The landed bytes at the start of a sample.
struct Landed {
    accounts: Arc<Allowances>,
    /// For each of them: files and memory.
    bytes: Vec<(i64, i64)>,
}

/// Usage of streams.
type UsageByStream = BTreeMap<GroupId, StreamUsage>;

/// One stream's usage.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct StreamUsage {
    /// The reporting leader's term. 0 for a second-hand report, which any other overrides.
    raft_term: u64,
    /// Bytes per replica.
    bytes: u64,
}

/// Wire size of one report entry: `group u64 | raft_term u64 | bytes u64`.
const HOLDING_BYTES: usize = 24;

/// Bytes in streams, by where they are kept.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Used {
    file: u64,
    memory: u64,
}

/// The enabled storage types that are full.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Full {
    file: bool,
    memory: bool,
}

impl Full {
    /// Whether something is full that was not `before`.
    fn is_newly_full(self, before: Self) -> bool {
        (self.file && !before.file) || (self.memory && !before.memory)
    }
}

impl Quota {
    /// Bounds of the node in bytes, and those of accounts.
    #[must_use]
    pub fn new(
        file_max: Option<u64>,
        memory_max: Option<u64>,
        accounts: impl IntoIterator<Item = (AccountName, AccountLimits)>,
    ) -> Self {
        let bound = |name| Bound { name, max: AtomicU64::new(u64::MAX), reached: AtomicBool::new(false) };
        let quota = Self {
            file: bound("max_file"),
            memory: bound("max_mem"),
            accounts: ArcSwap::default(),
            visited: AtomicUsize::new(0),
            is_outdated: AtomicBool::new(false),
            usage: Mutex::default(),
            needs_full_report: Mutex::default(),
        };
        quota.change_bounds(file_max, memory_max);
        quota.bound_accounts(accounts.into_iter().map(|(name, limits)| ((name, None), limits)));
        quota
    }

    /// Replaces the bounds of the node. The next sample decides whether they are reached.
    pub fn change_bounds(&self, file_max: Option<u64>, memory_max: Option<u64>) {
        for (bound, max) in [(&self.file, file_max), (&self.memory, memory_max)] {
            bound.max.store(max.unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    /// Replaces the account limits, keeping current usage.
    fn bound_accounts(&self, accounts: impl IntoIterator<Item = (QuotaScope, AccountLimits)>) {
        let before = self.accounts.load_full();
        let bounded =
            accounts.into_iter().filter(|(_, limits)| limits.max_storage >= 0 || limits.max_memory >= 0);
        let now: Allowances = bounded
            .map(|(name, limits)| {
                let allowance = Allowance::new(&limits, before.get(&name));
                (name, allowance)
            })
            .collect();
        self.accounts.store(Arc::new(now));
    }

    fn admit(&self, stream: &StreamAssignment, bytes: usize) -> Result<Charge, ApiError> {
        let storage = stream.config.storage;
        let bound = self.bound(storage);
        if bound.is_off() || bound.is_reached() {
            return Err(ApiError::insufficient_resources());
        }
        match allowance_of(&self.accounts.load(), stream) {
            Some((_, allowance)) => {
                allowance.share(storage).take(bytes.saturating_mul(stream.config.replica_count()))
            }
            None => Ok(Charge::default()),
        }
    }

    /// Charges a block beyond the count, if the account has room for the stream at its ceiling. The count includes every block
    /// in flight and since the last sample, although together they cannot take the stream further than that.
    fn admit_below_ceiling(&self, stream: &StreamAssignment, growth: Growth) -> Option<Charge> {
        let (storage, accounts) = (stream.config.storage, self.accounts.load());
        let ceiling = growth.ceiling.filter(|_| self.has_room(storage))?;
        let Share { max, count } = allowance_of(&accounts, stream)?.1.share(storage);
        let replicas = stream.config.replica_count() as u64;
        let on_all_replicas = |bytes: u64| i64::try_from(bytes.saturating_mul(replicas)).ok();
        let holdings = self.usage.lock();
        let own = holdings.get(&stream.group).map_or(0, |holding| holding.bytes);
        let room = max.saturating_sub(count.sampled.load(Ordering::Relaxed));
        drop(holdings);
        if on_all_replicas(ceiling)? - on_all_replicas(own)? > room {
            return None;
        }
        let bytes = on_all_replicas(growth.bytes)?;
        count.taken.fetch_add(bytes, Ordering::AcqRel);
        count.refused.store(0, Ordering::Relaxed);
        Some(Charge(Some((Arc::clone(count), bytes))))
    }

    /// Whether their account has room for the messages of these partitions, or of this one stream, with `count` replicas.
    pub fn has_room_for_replicas(&self, streams: &[StreamAssignment], count: i32) -> bool {
        let (Some(first), accounts) = (streams.first(), self.accounts.load()) else { return true };
        let mut grown = first.clone();
        grown.config.num_replicas = count;
        let Some((scope, allowance)) = allowance_of(&accounts, &grown) else { return true };
        let is_counted = allowance_of(&accounts, first).is_some_and(|(own, _)| own == scope);
        let added = count - if is_counted { first.config.num_replicas } else { 0 };
        let usage = self.usage.lock();
        let bytes: u64 =
            streams.iter().filter_map(|stream| usage.get(&stream.group)).map(|used| used.bytes).sum();
        let share = allowance.share(first.config.storage);
        let needed =
            i128::from(share.count.sampled.load(Ordering::Relaxed)) + i128::from(bytes) * i128::from(added);
        share.max < 0 || needed <= i128::from(share.max)
    }

    /// Whether streams of this kind may be given so many bytes of this node in all.
    pub fn check_reserved(&self, storage: StorageType, reserved: u64) -> Result<(), ApiError> {
        if self.max(storage).is_some_and(|max| reserved > max) { Err(storage.exceeded()) } else { Ok(()) }
    }

    /// The node's bound for streams of this kind, in bytes.
    pub fn max(&self, storage: StorageType) -> Option<u64> {
        self.bound(storage).max()
    }

    /// Whether the node's bound lets streams of this kind store more.
    pub fn has_room(&self, storage: StorageType) -> bool {
        let bound = self.bound(storage);
        !bound.is_off() && !bound.is_reached()
    }

    /// The accounts whose latest publish this node has refused for their quota, which still has no room for it.
    pub fn full_accounts(&self, storage: StorageType) -> Vec<AccountName> {
        let accounts = self.accounts.load();
        let full = accounts
            .iter()
            .filter(|(_, allowance)| allowance.share(storage).count.refused.load(Ordering::Relaxed) > 0);
        full.map(|((account, _), _)| account.clone()).collect()
    }

    /// The bytes per replica that the leader of each stream has last reported.
    pub fn reported_bytes(&self) -> BTreeMap<GroupId, u64> {
        self.usage.lock().iter().map(|(group, holding)| (*group, holding.bytes)).collect()
    }

    /// The storage types that have reached the node's limits.
    fn full(&self) -> Full {
        Full { file: self.file.is_reached(), memory: self.memory.is_reached() }
    }

    fn bound(&self, storage: StorageType) -> &Bound {
        match storage {
            StorageType::File => &self.file,
            StorageType::Memory => &self.memory,
        }
    }

    /// Applies another node's usage report.
    pub fn take_report(&self, mut report: Bytes) {
        let mut holdings = self.usage.lock();
        while report.remaining() >= HOLDING_BYTES {
            let group = GroupId(report.get_u64_le());
            let (raft_term, bytes) = (report.get_u64_le(), report.get_u64_le());
            record_usage(&mut holdings, group, StreamUsage { raft_term, bytes });
        }
    }

    /// Schedules a full usage report for a node that may have missed some.
    pub fn schedule_full_report(&self, node: NodeId) {
        self.needs_full_report.lock().insert(node);
    }

    /// A full report. Streams not `led` here are marked as second-hand, because the receiver may know better.
    fn full_report(&self, led: &UsageByStream) -> UsageByStream {
        let holdings = self.usage.lock();
        let hearsay = holdings.iter().map(|(group, known)| (*group, StreamUsage { raft_term: 0, ..*known }));
        let mut all: UsageByStream = hearsay.collect();
        all.extend(led);
        all
    }

    /// The landed bytes. Call this before summing usage.
    fn landed(&self) -> Landed {
        let accounts = self.accounts.load_full();
        let landed = accounts.values().map(|allowance| (allowance.file.landed(), allowance.memory.landed()));
        Landed { bytes: landed.collect(), accounts }
    }

    /// Records the total usage of this node's replicas.
    fn record_node_usage(&self, here: Used) {
        self.file.record(here.file);
        self.memory.record(here.memory);
    }

    /// Records the usage of the streams `led` here, and sums each account's cluster-wide usage.
    fn record_account_usage(&self, led: &UsageByStream, landed: &Landed, meta: &MetaMachine) {
        let mut used: BTreeMap<&QuotaScope, Used> = BTreeMap::new();
        let mut holdings = self.usage.lock();
        for (group, holding) in led {
            record_usage(&mut holdings, *group, *holding);
        }
        holdings.retain(|group, holding| {
            let Some(stream) = meta.stream_of_group(*group) else {
                // Its leader may have learned of a new stream before this node.
                return !meta.was_allocated(*group);
            };
            let all = holding.bytes * stream.config.replica_count() as u64;
            if let Some((scope, _)) = allowance_of(&landed.accounts, stream) {
                used.entry(scope).or_default().add(stream.config.storage, all);
            }
            true
        });
        for ((account, allowance), landed) in landed.accounts.iter().zip(&landed.bytes) {
            let used = used.get(account).copied().unwrap_or_default();
            allowance.file.record(used.file, landed.0);
            allowance.memory.record(used.memory, landed.1);
        }
    }
}

/// Records a stream's usage, ignoring late reports from earlier leaders.
fn record_usage(holdings: &mut UsageByStream, group: GroupId, holding: StreamUsage) {
    if holdings.get(&group).is_none_or(|known| known.raft_term <= holding.raft_term) {
        holdings.insert(group, holding);
    }
}

impl Bound {
    fn max(&self) -> Option<u64> {
        Some(self.max.load(Ordering::Relaxed)).filter(|max| *max != u64::MAX)
    }

    fn is_off(&self) -> bool {
        self.max() == Some(0)
    }

    fn is_reached(&self) -> bool {
        self.reached.load(Ordering::Relaxed)
    }

    fn record(&self, used: u64) {
        // A stream whose `max_bytes` is the whole bound can hold exactly that much, and must continue.
        let is_reached = !self.is_off() && self.max().is_some_and(|max| used > max);
        if self.reached.swap(is_reached, Ordering::Relaxed) == is_reached {
            return;
        }
        let name = self.name;
        if is_reached {
            tracing::warn!(
                "streams hold {used} bytes and reach {name}: publishes are refused until some are removed or the limit \
                 is raised"
            );
        } else {
            tracing::info!("streams hold {used} bytes and are below {name} again");
        }
    }
}

impl Allowance {
    /// Creates quotas that carry over the usage from `before`, if any.
    fn new(limits: &AccountLimits, before: Option<&Self>) -> Self {
        let share = |max, before: Option<&Share>| Share {
            max,
            count: before.map(|before| Arc::clone(&before.count)).unwrap_or_default(),
        };
        Self {
            file: share(limits.max_storage, before.map(|before| &before.file)),
            memory: share(limits.max_memory, before.map(|before| &before.memory)),
        }
    }

    fn share(&self, storage: StorageType) -> &Share {
        match storage {
            StorageType::File => &self.file,
            StorageType::Memory => &self.memory,
        }
    }
}

impl Share {
    fn take(&self, bytes: usize) -> Result<Charge, ApiError> {
        if self.max < 0 || bytes == 0 {
            return Ok(Charge::default());
        }
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let found = self.count.found.load(Ordering::Acquire);
        let taken = self.count.taken.try_update(Ordering::AcqRel, Ordering::Relaxed, |taken| {
            taken.checked_add(bytes).filter(|taken| found.saturating_add(*taken) <= self.max)
        });
        // A block that exceeds the whole quota says nothing about the usage.
        if bytes <= self.max {
            self.count.refused.store(if taken.is_ok() { 0 } else { bytes }, Ordering::Relaxed);
        }
        taken
            .map(|_| Charge(Some((Arc::clone(&self.count), bytes))))
            .map_err(|_| ApiError::account_resources_exceeded())
    }

    fn landed(&self) -> i64 {
        self.count.landed.load(Ordering::Acquire)
    }

    fn record(&self, used: u64, landed: i64) {
        let used = i64::try_from(used).unwrap_or(i64::MAX);
        self.count.sampled.store(used, Ordering::Relaxed);
        self.count.found.store(used.saturating_sub(landed), Ordering::Release);
        if self.max < 0 || used.saturating_add(self.count.refused.load(Ordering::Relaxed)) <= self.max {
            self.count.refused.store(0, Ordering::Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((count, bytes)) = self.0.take() {
            count.landed.fetch_add(bytes, Ordering::Release);
        }
    }
}

/// The replicas on this node, whose sizes are sampled.
pub trait LocalReplicas {
    /// The sizes as of each replica's last command. A stream may be locked for long, and this must not block.
    fn sizes(&self) -> Vec<ReplicaSize>;
}

/// What one replica stores.
pub struct ReplicaSize {
    /// The stream.
    pub assignment: Arc<StreamAssignment>,
    /// What counts toward the node's limit.
    pub local_bytes: u64,
    /// What counts toward the account's limit, which includes tiered messages.
    pub total_bytes: u64,
    /// The term in which this node leads the stream, if it does.
    pub led_in: Option<u64>,
}

impl Quota {
    /// Admits and charges `bytes`. Before it refuses, it samples again, because space may have been freed.
    pub fn admit_or_resample(
        &self,
        stream: &StreamAssignment,
        bytes: usize,
        meta: &Meta,
        replicas: &impl LocalReplicas,
    ) -> Result<Charge, ApiError> {
        if self.is_outdated.load(Ordering::Relaxed) {
            self.resample(meta, replicas);
        }
        self.admit(stream, bytes).or_else(|refused| {
            if self.resample(meta, replicas) { self.admit(stream, bytes) } else { Err(refused) }
        })
    }

    /// Like [`Self::admit_or_resample`], for a block that may replace or evict messages.
    pub fn admit_growth(
        &self,
        stream: &StreamAssignment,
        growth: Growth,
        meta: &Meta,
        replicas: &impl LocalReplicas,
    ) -> Result<Charge, ApiError> {
        self.admit_or_resample(stream, usize::try_from(growth.bytes).unwrap_or(usize::MAX), meta, replicas)
            .or_else(|refused| self.admit_below_ceiling(stream, growth).ok_or(refused))
    }

    /// Samples usage, unless this round's budget for that is spent. Returns whether it did.
    fn resample(&self, meta: &Meta, replicas: &impl LocalReplicas) -> bool {
        if self.visited.load(Ordering::Relaxed) >= RESAMPLED_REPLICAS_MAX {
            return false;
        }
        self.sample(meta, replicas);
        true
    }

    /// Makes the next admission sample first. After a restart, the last sample lacks what a new leader has stored.
    pub fn note_new_leader(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Whether the stream's account has a limit that the stream counts toward.
    pub fn is_bounded(&self, stream: &StreamAssignment) -> bool {
        allowance_of(&self.accounts.load(), stream).is_some()
    }

    /// Replaces the account limits and samples usage immediately.
    pub fn change_accounts(
        &self,
        accounts: impl IntoIterator<Item = (QuotaScope, AccountLimits)>,
        meta: &Meta,
        replicas: &impl LocalReplicas,
    ) {
        self.bound_accounts(accounts);
        self.sample(meta, replicas);
    }

    /// Samples usage. Returns that of the streams that this node leads.
    fn sample(&self, meta: &Meta, replicas: &impl LocalReplicas) -> UsageByStream {
        self.is_outdated.store(false, Ordering::Relaxed);
        let landed = self.landed();
        let (mut here, mut led) = (Used::default(), UsageByStream::new());
        let sizes = replicas.sizes();
        // It also visits the streams that other nodes report.
        self.visited.fetch_add(sizes.len().max(self.usage.lock().len()), Ordering::Relaxed);
        for ReplicaSize { assignment, local_bytes, total_bytes, led_in } in sizes {
            here.add(assignment.config.storage, local_bytes);
            if let Some(raft_term) = led_in {
                led.insert(assignment.group, StreamUsage { raft_term, bytes: total_bytes });
            }
        }
        self.record_node_usage(here);
        meta.read(|meta| self.record_account_usage(&led, &landed, meta));
        led
    }

    /// Samples usage and reports it to peers for as long as the node runs.
    pub async fn watch(&self, server: &Server, replicas: &impl LocalReplicas) {
        let (mut led, mut was_full) = (UsageByStream::new(), Full::default());
        let (mut written, mut quiet) = (0, 0);
        for round in (0..=u32::MAX).cycle() {
            // Every change in usage involves a write, synced or not.
            let written_now = server.storage().written_bytes();
            quiet = if written == written_now { quiet + 1 } else { 0 };
            written = written_now;
            let mut news = UsageByStream::new();
            if quiet <= IDLE_AFTER_ROUNDS || round.is_multiple_of(IDLE_SAMPLE_ROUNDS) {
                let before = std::mem::replace(&mut led, self.sample(server.nodes.meta(), replicas));
                news = changes(&before, &led);
            }
            self.visited.store(0, Ordering::Relaxed);
            let mut full = self.full();
            full.file |= !server.storage().has_space(SpaceClass::Messages);
            if full.is_newly_full(was_full) {
                advisory::out_of_storage(server);
            }
            was_full = full;
            send_reports(self, server.nodes.peers(), &led, &news);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }
}

fn changes(before: &UsageByStream, now: &UsageByStream) -> UsageByStream {
    let changed = now.iter().filter(|(group, holding)| before.get(*group) != Some(*holding));
    changed.map(|(group, holding)| (*group, *holding)).collect()
}

/// Sends changes to all peers, and a full report to new ones.
fn send_reports(quota: &Quota, peers: &Peers, led: &UsageByStream, news: &UsageByStream) {
    let newcomers = std::mem::take(&mut *quota.needs_full_report.lock());
    if news.is_empty() && newcomers.is_empty() {
        return;
    }
    let news = report(news);
    let all = if newcomers.is_empty() { Bytes::new() } else { report(&quota.full_report(led)) };
    for peer in peers.peers() {
        let report = if newcomers.contains(&peer.node) { &all } else { &news };
        if !report.is_empty() && peers.forward(peer.node, Forward::Usage, report.clone()).is_err() {
            // The peer is too far behind and the report was dropped.
            quota.schedule_full_report(peer.node);
        }
    }
}

fn report(holdings: &UsageByStream) -> Bytes {
    let mut report = BytesMut::with_capacity(holdings.len() * HOLDING_BYTES);
    for (group, holding) in holdings {
        report.put_u64_le(group.0);
        report.put_u64_le(holding.raft_term);
        report.put_u64_le(holding.bytes);
    }
    report.freeze()
}

impl Used {
    fn add(&mut self, storage: StorageType, bytes: u64) {
        match storage {
            StorageType::File => self.file += bytes,
            StorageType::Memory => self.memory += bytes,
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Quota {
    /// Forces file storage to be full or not, regardless of usage.
    pub fn fill(&self, is_full: bool) {
        self.visited.store(RESAMPLED_REPLICAS_MAX, Ordering::Relaxed);
        self.file.reached.store(is_full, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use levee_broker_core::meta::MetaReply;
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::MetaCommand;
    use levee_protocol::command::meta::NodeRegistration;
    use levee_protocol::ids::StreamName;
    use levee_protocol::time::Timestamp;

    use super::*;

    const ONE: GroupId = GroupId::FIRST_STREAM;
    const TWO: GroupId = GroupId(ONE.0 + 1);

    fn stream(account: &str, storage: StorageType, num_replicas: i32) -> StreamAssignment {
        let (account, group) = (AccountName::parse(account).unwrap(), GroupId(7));
        let config = StreamConfig { storage, num_replicas, ..StreamConfig::default() };
        StreamAssignment::founded(account, group, config, Timestamp::ZERO, Vec::new())
    }

    /// Account A with 1000 bytes for files.
    fn bounded() -> Quota {
        let limits = AccountLimits { max_storage: 1000, ..AccountLimits::default() };
        Quota::new(None, None, [(AccountName::parse("A").unwrap(), limits)])
    }

    /// A meta state with streams of account A, starting at [`ONE`], with these replica counts.
    fn meta(streams: &[i32]) -> MetaMachine {
        let (mut meta, now) = (MetaMachine::new(), Timestamp(1));
        for id in 1..=3 {
            let node = NodeRegistration {
                id: NodeId(id),
                name: format!("n{id}"),
                cluster_address: String::new(),
                tags: Vec::new(),
                unique_tag: String::new(),
            };
            meta.apply(id, &MetaCommand::RegisterNode { now, node });
        }
        for (number, num_replicas) in streams.iter().enumerate() {
            let config = StreamConfig {
                name: format!("S{number}"),
                subjects: vec![format!("s{number}")],
                num_replicas: *num_replicas,
                ..StreamConfig::default()
            };
            let create = MetaCommand::CreateStream {
                now,
                account: AccountName::parse("A").unwrap(),
                config: Box::new(config),
                alive: [1, 2, 3].map(NodeId).to_vec(),
                limits: AccountLimits::default(),
                restoring: false,
                has_default_replicas: false,
            };
            assert!(matches!(meta.apply(4, &create), MetaReply::Created(_)));
        }
        meta
    }

    fn holds(group: GroupId, raft_term: u64, bytes: u64) -> UsageByStream {
        UsageByStream::from([(group, StreamUsage { raft_term, bytes })])
    }

    fn look(quota: &Quota, led: &UsageByStream, meta: &MetaMachine) {
        quota.record_account_usage(led, &quota.landed(), meta);
    }

    /// The last sample, provided that nothing was admitted.
    fn found(quota: &Quota) -> Vec<i64> {
        let accounts = quota.accounts.load();
        accounts.values().map(|allowance| allowance.file.count.found.load(Ordering::Relaxed)).collect()
    }

    fn code(done: Result<Charge, ApiError>) -> Option<u16> {
        done.err().map(|error| error.err_code)
    }

    #[test]
    fn a_bound_of_the_node_that_is_reached_refuses_its_kind_of_stream_until_there_is_room_again() {
        let quota = Quota::new(Some(100), None, []);
        let admits = |storage| code(quota.admit(&stream("A", storage, 1), 0));

        assert!(quota.check_reserved(StorageType::File, 100).is_ok());
        assert_eq!(
            code(quota.check_reserved(StorageType::File, 101).map(|()| Charge::default())),
            Some(10047)
        );
        assert!(quota.check_reserved(StorageType::Memory, u64::MAX).is_ok());
        quota.record_node_usage(Used { file: 100, memory: u64::MAX });
        assert_eq!((admits(StorageType::File), admits(StorageType::Memory)), (None, None));
        quota.record_node_usage(Used { file: 101, memory: 0 });
        assert_eq!((admits(StorageType::File), admits(StorageType::Memory)), (Some(10023), None));
        quota.record_node_usage(Used { file: 50, memory: 0 });
        assert_eq!(admits(StorageType::File), None);
    }

    #[test]
    fn a_kind_of_stream_that_is_turned_off_is_not_full_and_hides_no_other_that_is() {
        let quota = Quota::new(Some(100), Some(0), []);
        let admits = |storage| code(quota.admit(&stream("A", storage, 1), 0));

        assert_eq!(admits(StorageType::Memory), Some(10023));
        quota.record_node_usage(Used::default());
        let before = quota.full();
        assert_eq!(before, Full::default());
        quota.record_node_usage(Used { file: 101, memory: 0 });
        assert!(quota.full().is_newly_full(before));
        assert!(!quota.full().is_newly_full(quota.full()));
        assert_eq!((admits(StorageType::File), admits(StorageType::Memory)), (Some(10023), Some(10023)));

        let both = Full { file: true, memory: true };
        assert!(
            both.is_newly_full(Full { memory: true, ..Full::default() }),
            "memory has been full for long"
        );
    }

    #[test]
    fn an_account_is_charged_for_each_replica_on_all_nodes_and_others_are_not() {
        let (quota, meta) = (bounded(), meta(&[3, 1]));
        let admits = |bytes| code(quota.admit(&stream("A", StorageType::File, 3), bytes));

        assert_eq!(admits(200), None);
        assert_eq!(admits(200), Some(10002), "400 bytes are left and 600 are asked for");
        assert_eq!(admits(100), None);
        assert_eq!(code(quota.admit(&stream("A", StorageType::Memory, 3), usize::MAX)), None);
        assert_eq!(code(quota.admit(&stream("B", StorageType::File, 1), usize::MAX)), None);

        quota.take_report(report(&holds(ONE, 1, 200)));
        look(&quota, &holds(TWO, 1, 400), &meta);
        assert_eq!(admits(1), Some(10002));
        quota.take_report(report(&holds(ONE, 1, 0)));
        look(&quota, &holds(TWO, 1, 400), &meta);
        assert_eq!(admits(200), None);
    }

    #[test]
    fn a_stream_counts_once_across_leader_changes_and_without_a_leader() {
        let (quota, meta) = (bounded(), meta(&[1]));
        quota.take_report(report(&holds(ONE, 1, 300)));

        look(&quota, &holds(ONE, 2, 310), &meta);
        assert_eq!(found(&quota), [310]);
        quota.take_report(report(&holds(ONE, 1, 305)));
        look(&quota, &UsageByStream::new(), &meta);
        assert_eq!(found(&quota), [310], "the leader before said it, and it came late");
        quota.take_report(report(&holds(ONE, 3, 320)));
        look(&quota, &UsageByStream::new(), &meta);
        assert_eq!(found(&quota), [320]);
    }

    #[test]
    fn a_stream_that_is_deleted_does_not_count_and_one_that_is_new_does_when_it_is_known() {
        let quota = bounded();
        quota.take_report(report(&holds(TWO, 1, 300)));

        look(&quota, &UsageByStream::new(), &meta(&[1]));
        assert_eq!(found(&quota), [0]);
        let mut meta = meta(&[1, 1]);
        look(&quota, &UsageByStream::new(), &meta);
        assert_eq!(found(&quota), [300]);

        let (account, name) = (AccountName::parse("A").unwrap(), StreamName::parse("S1").unwrap());
        meta.apply(5, &MetaCommand::DeleteStream { now: Timestamp(2), account, name });
        look(&quota, &UsageByStream::new(), &meta);
        assert_eq!(found(&quota), [0]);
        assert!(quota.usage.lock().is_empty());
    }

    #[test]
    fn blocks_in_flight_count_whenever_usage_is_sampled() {
        let (quota, meta) = (bounded(), meta(&[1]));
        let admit = |bytes| quota.admit(&stream("A", StorageType::File, 1), bytes);

        let first = admit(600).unwrap();
        look(&quota, &holds(ONE, 1, 0), &meta);
        assert_eq!(code(admit(600)), Some(10002), "a look that does not show it yet");
        // It lands during a sample, which may or may not include it.
        let begun = quota.landed();
        drop(first);
        quota.record_account_usage(&holds(ONE, 1, 0), &begun, &meta);
        assert_eq!(code(admit(600)), Some(10002));
        look(&quota, &holds(ONE, 1, 600), &meta);
        assert_eq!(code(admit(600)), Some(10002));
        // A block that was rejected after admission uses no quota.
        drop(admit(400).unwrap());
        look(&quota, &holds(ONE, 1, 600), &meta);
        assert_eq!(code(admit(400)), None);
    }

    #[test]
    fn blocks_in_flight_are_admitted_while_the_ceiling_of_their_stream_fits() {
        let (quota, meta) = (bounded(), meta(&[3, 1]));
        let stream = meta.stream_of_group(ONE).unwrap();
        let admit = |ceiling| quota.admit_below_ceiling(stream, Growth { bytes: 100, ceiling });
        quota.take_report(report(&holds(TWO, 1, 100)));
        look(&quota, &holds(ONE, 1, 200), &meta);

        let in_flight = [admit(Some(300)), admit(Some(300))];

        assert!(in_flight.iter().all(Option::is_some));
        assert!(admit(Some(301)).is_none() && admit(None).is_none());
        assert_eq!(code(quota.admit(stream, 1)), Some(10002), "they are charged");
        assert_eq!(code(quota.admit(stream, 0)), None);
    }

    #[test]
    fn a_changed_limit_counts_stored_and_in_flight_bytes() {
        let (quota, meta) = (bounded(), meta(&[1]));
        let admit = |bytes| quota.admit(&stream("A", StorageType::File, 1), bytes);
        let bound = |max_storage| {
            let limits = AccountLimits { max_storage, ..AccountLimits::default() };
            quota.bound_accounts([((AccountName::parse("A").unwrap(), None), limits)]);
        };
        look(&quota, &holds(ONE, 1, 300), &meta);
        let on_its_way = admit(600).unwrap();

        bound(2000);
        assert_eq!(code(admit(1200)), Some(10002));
        let more = admit(1100).unwrap();
        drop((on_its_way, more));
        look(&quota, &holds(ONE, 1, 2000), &meta);
        assert_eq!(code(admit(1)), Some(10002));

        bound(-1);
        assert_eq!(code(admit(usize::MAX)), None);
    }

    #[test]
    fn peers_get_deltas_and_new_peers_a_full_report() {
        let (quota, meta) = (bounded(), meta(&[1, 1]));
        let (before, led) = (holds(ONE, 4, 100), holds(ONE, 4, 150));
        assert_eq!(changes(&before, &led), led);
        assert!(changes(&led, &led).is_empty());
        quota.take_report(report(&holds(TWO, 7, 200)));
        look(&quota, &led, &meta);

        let all = report(&quota.full_report(&led));
        for (known, expected) in
            [(UsageByStream::new(), 350), (holds(TWO, 7, 210), 360), (holds(ONE, 3, 9), 350)]
        {
            let other = bounded();
            other.take_report(report(&known));
            other.take_report(all.clone());
            look(&other, &UsageByStream::new(), &meta);
            assert_eq!(found(&other), [expected], "{known:?}");
        }
    }

    #[test]
    fn a_malformed_report_changes_nothing() {
        let quota = Quota::new(None, None, []);

        quota.take_report(Bytes::from_static(b"{\"A\":"));

        assert!(quota.usage.lock().is_empty());
    }
}
