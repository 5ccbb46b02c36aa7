//! The number of streams and the bytes that they reserve, by account and by node. The totals follow every change of a stream,
//! so that a limit is checked without a pass over all of them.

use std::collections::BTreeMap;

use levee_protocol::api::{AccountLimits, StorageType, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::topic::PartitionName;

use super::MetaMachine;

/// What some streams count against their account's limits.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct AccountUsage {
    /// The number of streams, of any storage type.
    pub streams: usize,
    /// The bytes that those of one storage type reserve, across all replicas.
    pub reserved: i64,
}

impl AccountUsage {
    /// The reserved bytes with one more stream. One without a reservation uses some space too.
    #[must_use]
    pub fn reserved_with(self, config: &StreamConfig) -> i64 {
        self.reserved.saturating_add(reserved_bytes(config).max(1))
    }
}

impl MetaMachine {
    /// The usage of the account's streams besides `config`'s, for its storage type. Only those count whose number of replicas
    /// `is_counted` accepts.
    #[must_use]
    pub fn usage_besides(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        is_counted: impl Fn(usize) -> bool,
    ) -> AccountUsage {
        let (mut streams, mut reserved) = (0_i64, 0_i128);
        let tiers = self.usage.accounts.get(account).into_iter().flatten();
        for (_, total) in tiers.filter(|(replicas, _)| is_counted(**replicas)) {
            streams += total.streams;
            reserved += total.reserved(config.storage);
        }
        let own = self.stream_named(account, &config.name).map(|own| &own.config);
        if let Some(own) = own.filter(|own| is_counted(own.replica_count())) {
            streams -= 1;
            reserved -= if own.storage == config.storage { i128::from(reserved_bytes(own)) } else { 0 };
        }
        AccountUsage { streams: streams as usize, reserved: i64::try_from(reserved).unwrap_or(i64::MAX) }
    }

    /// Whether these limits admit a stream with all its partitions, in the place of what has its name now.
    #[must_use]
    pub fn is_within_limits(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        limits: &AccountLimits,
        is_counted: impl Fn(usize) -> bool,
    ) -> bool {
        let mut others = self.usage_besides(account, config, &is_counted);
        for own in self.partitions(account, &config.name).filter(|own| is_counted(own.config.replica_count()))
        {
            others.streams = others.streams.saturating_sub(1);
            others.reserved = others.reserved.saturating_sub(reserved_bytes(&own.config));
        }
        let siblings = if config.is_partitioned() { config.partition_count() - 1 } else { 0 };
        let of_siblings = reserved_bytes(config).saturating_mul(siblings.into());
        limits.check_stream(config).is_ok()
            && limits.check_consumers(config).is_ok()
            && limits.check_count(others.streams + siblings as usize).is_ok()
            && limits
                .check_reserved(config.storage, others.reserved_with(config).saturating_add(of_siblings))
                .is_ok()
    }

    /// Bytes that the streams of this storage type reserve on a node with `max_bytes`, excluding the named
    /// stream and its partitions.
    #[must_use]
    pub fn reserved_on(&self, node: NodeId, storage: StorageType, account: &AccountName, name: &str) -> u64 {
        let named = self
            .stream_named(account, name)
            .into_iter()
            .chain(self.streams_with_prefix(account, PartitionName::prefix(name)));
        let own = named.filter(|stream| {
            stream.config.is_named(name)
                && stream.config.storage == storage
                && stream.replicas.contains(&node)
        });
        let own: i128 = own.map(|stream| i128::from(stream.config.reserved_local_bytes())).sum();
        let all = self.usage.nodes.get(&node).map_or(0, |total| total.reserved(storage));
        u64::try_from(all - own).unwrap_or(u64::MAX)
    }

    fn stream_named(&self, account: &AccountName, name: &str) -> Option<&StreamAssignment> {
        self.stream(account, &StreamName::parse(name).ok()?)
    }
}

/// The totals of all streams, including those that are being restored.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// By account and number of replicas.
    accounts: BTreeMap<AccountName, BTreeMap<usize, Total>>,
    nodes: BTreeMap<NodeId, Total>,
}

impl Totals {
    pub(super) fn add(&mut self, stream: &StreamAssignment) {
        self.change(stream, 1);
    }

    pub(super) fn remove(&mut self, stream: &StreamAssignment) {
        self.change(stream, -1);
    }

    /// Whether they are equal, apart from the zeros that removals leave.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        fn used<K>(totals: &BTreeMap<K, Total>) -> impl Iterator<Item = (&K, &Total)> {
            totals.iter().filter(|(_, total)| **total != Total::default())
        }
        let [own, others] = [self, other].map(|totals| {
            totals.accounts.iter().flat_map(|(account, tiers)| used(tiers).map(move |tier| (account, tier)))
        });
        own.eq(others) && used(&self.nodes).eq(used(&other.nodes))
    }

    fn change(&mut self, stream: &StreamAssignment, count: i64) {
        let config = &stream.config;
        let tier = self.accounts.entry(stream.account.clone()).or_default().entry(config.replica_count());
        tier.or_default().change(count, config.storage, reserved_bytes(config).into());
        for node in &stream.replicas {
            self.nodes.entry(*node).or_default().change(
                count,
                config.storage,
                config.reserved_local_bytes().into(),
            );
        }
    }
}

/// The sums are wider than a reservation, so that they never saturate and a removal undoes an addition exactly.
#[derive(Debug, Default, PartialEq)]
struct Total {
    streams: i64,
    file: i128,
    memory: i128,
}

impl Total {
    fn change(&mut self, count: i64, storage: StorageType, bytes_each: i128) {
        self.streams += count;
        match storage {
            StorageType::File => self.file += i128::from(count) * bytes_each,
            StorageType::Memory => self.memory += i128::from(count) * bytes_each,
        }
    }

    fn reserved(&self, storage: StorageType) -> i128 {
        match storage {
            StorageType::File => self.file,
            StorageType::Memory => self.memory,
        }
    }
}

/// Bytes that a stream reserves with `max_bytes`, across all replicas.
pub(super) fn reserved_bytes(config: &StreamConfig) -> i64 {
    config.max_bytes.max(0).saturating_mul(config.num_replicas.max(1).into())
}
