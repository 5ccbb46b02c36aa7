//! Streams with the default count of replicas (broker/design/streams.md). Feature level 8.
//!
//! The leader picks the count of a new one, and proposes its growth, because only it knows the limits and the usage.

use std::borrow::Cow;

use levee_protocol::api::replicas::REPLICAS_DEFAULT;
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::time::Timestamp;

use super::moves::has_live_quorum;
use super::{MetaMachine, MetaReply, placement};
use crate::old_rules::Rules;

impl MetaMachine {
    /// Whether a stream, a partitioned stream or a partition has the default count.
    #[must_use]
    pub fn has_default_replicas(&self, account: &AccountName, name: &str) -> bool {
        self.each_named(account, name).any(|stream| stream.has_default_replicas)
    }

    /// The stored configuration whose count a request for this stream gets if it names none.
    #[must_use]
    pub fn stored_config(&self, account: &AccountName, requested: &StreamConfig) -> Option<&StreamConfig> {
        self.whole_config(account, &requested.name)
            .or_else(|| self.whole_config(account, requested.whole_name()))
    }

    /// The bytes that the account would reserve for replicas that were not requested, if this configuration were stored.
    #[must_use]
    pub fn unasked_reservations(&self, account: &AccountName, config: &StreamConfig) -> i64 {
        let streams = self.streams(account).filter(|stream| stream.has_default_replicas);
        let unasked = streams.filter(|stream| stream.config.storage == config.storage).map(|stream| {
            let is_own = stream.config.is_named(config.whole_name());
            let then = if is_own { config } else { &stream.config };
            let added =
                if then.num_replicas == stream.config.num_replicas { then.num_replicas - 1 } else { 0 };
            then.max_bytes.max(0).saturating_mul(added.into())
        });
        unasked.fold(0, i64::saturating_add)
    }

    /// The part of [`reserved_on`](Self::reserved_on) that is for such replicas: all but the first of their streams.
    #[must_use]
    pub fn unasked_reservations_on(&self, node: NodeId, account: &AccountName, config: &StreamConfig) -> u64 {
        let is_unasked = |stream: &&StreamAssignment| {
            stream.has_default_replicas
                && stream.config.storage == config.storage
                && stream.replicas.iter().skip(1).any(|holder| *holder == node)
                && !(stream.account == *account && stream.config.is_named(&config.name))
        };
        let unasked =
            self.all_streams().filter(is_unasked).map(|stream| stream.config.reserved_local_bytes());
        unasked.fold(0, u64::saturating_add)
    }

    /// Whether a [`GrowStream`](levee_protocol::command::MetaCommand::GrowStream) would change the stream.
    ///
    /// It goes to three at once. With two replicas, a running stream would come to depend on a server that has just joined.
    #[must_use]
    pub fn can_grow(&self, account: &AccountName, name: &str, alive: &[NodeId]) -> bool {
        let mut streams = self.each_named(account, name).peekable();
        streams.peek().is_some() && streams.all(|stream| self.grown_replicas(stream, alive).is_some())
    }

    pub(super) fn grow_stream(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        name: &StreamName,
        alive: &[NodeId],
    ) -> MetaReply {
        if self.can_grow(account, name.as_str(), alive) {
            for mut stream in self.streams_named(account, name.as_str()) {
                if let Some(replicas) = self.grown_replicas(&stream, alive) {
                    stream.config.num_replicas = REPLICAS_DEFAULT;
                    self.place(now, stream, replicas);
                }
            }
        }
        MetaReply::ReplicasAdded
    }

    fn grown_replicas(&self, stream: &StreamAssignment, alive: &[NodeId]) -> Option<Vec<NodeId>> {
        let is_settled = stream.moving.is_none() && stream.seed.is_none() && !stream.restoring;
        if !stream.awaits_growth() || !is_settled || !has_live_quorum(stream, alive) {
            return None;
        }
        let candidates = self.candidates(stream.config.placement.as_ref(), alive);
        placement::resize(
            &stream.replicas,
            None,
            REPLICAS_DEFAULT as usize,
            &candidates,
            &self.placement_load(),
        )
    }

    /// Applies a create. `is_default` says that the leader chose the count.
    pub(super) fn create_with_count(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        is_default: bool,
        create: impl FnOnce(&mut Self, &StreamConfig) -> Result<MetaReply, ApiError>,
    ) -> Result<MetaReply, ApiError> {
        let is_default = is_default && self.level.has_default_replicas();
        let stays_default = match self.stored_config(account, config) {
            Some(_) => self.has_default_replicas(account, config.whole_name()),
            None => is_default,
        };
        let config = self.with_stored_count(account, config, is_default);
        let reply = create(self, &config)?;
        self.set_default_replicas(account, config.whole_name(), stays_default);
        Ok(reply)
    }

    /// Applies an update. One that repeats the count chooses nothing, because clients send back what an info has shown.
    pub(super) fn update_with_count(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        update: impl FnOnce(&mut Self, &StreamConfig) -> Result<MetaReply, ApiError>,
    ) -> Result<MetaReply, ApiError> {
        let omits = config.num_replicas == 0 && self.level.has_default_replicas();
        let config = self.with_stored_count(account, config, omits);
        let stays_default = self.has_default_replicas(account, config.whole_name())
            && self
                .stored_config(account, &config)
                .is_some_and(|old| old.num_replicas == config.num_replicas);
        let reply = update(self, &config)?;
        self.set_default_replicas(account, config.whole_name(), stays_default);
        Ok(reply)
    }

    /// The stream may have grown since the leader read its count.
    fn with_stored_count<'a>(
        &self,
        account: &AccountName,
        config: &'a StreamConfig,
        omits: bool,
    ) -> Cow<'a, StreamConfig> {
        match self.stored_config(account, config).filter(|_| omits) {
            Some(stored) => Cow::Owned(StreamConfig { num_replicas: stored.num_replicas, ..config.clone() }),
            None => Cow::Borrowed(config),
        }
    }

    /// Needs no new revision, because the stream's own log does not use the mark.
    fn set_default_replicas(&mut self, account: &AccountName, name: &str, has_default_replicas: bool) {
        if !self.level.has_default_replicas() {
            return;
        }
        // The command may have added partitions.
        self.refresh_partitioned();
        let differing: Vec<StreamAssignment> = self
            .each_named(account, name)
            .filter(|stream| stream.has_default_replicas != has_default_replicas)
            .cloned()
            .collect();
        for stream in differing {
            self.replace_stream(StreamAssignment { has_default_replicas, ..stream });
        }
    }

    /// The stream of this name, or its partitions.
    fn each_named(&self, account: &AccountName, name: &str) -> impl Iterator<Item = &StreamAssignment> {
        let single = StreamName::parse(name).ok().and_then(|name| self.stream(account, &name));
        single.map_or_else(|| self.partitions(account, name).collect(), |single| vec![single]).into_iter()
    }
}
