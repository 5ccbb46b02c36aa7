//! The streams that take no writes because another site has their origin. Other clusters of a super-cluster get their messages.
//!
//! A fence is part of a stream's own state, so its leader reports it to all nodes.

use std::sync::atomic::Ordering;

use bytes::{Buf as _, BufMut as _, Bytes};
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{AckReply, call};
use levee_protocol::ids::{AccountName, GroupId, NodeId};

use super::{Directory, Streams};

/// A leader's report on its stream.
#[derive(Clone, Copy, Debug)]
pub struct FenceState {
    /// The leader's term. The report of a later term wins.
    pub raft_term: u64,
    /// Whether the stream is fenced.
    pub is_fenced: bool,
}

impl Streams {
    /// The name by which clients know a stream, if another site takes its writes.
    fn passive_name(&self, group: GroupId) -> Option<&str> {
        let known =
            self.by_group.get(&group).filter(|known| known.has_remote_origin || self.is_fenced(group))?;
        Some(known.partition_of.as_deref().unwrap_or(&known.settings.name))
    }
}

impl Directory {
    /// Records the state of a stream that this node leads, and sends it to one peer or to all.
    pub fn report_fence(&self, peers: &Peers, group: GroupId, state: FenceState, to: Option<NodeId>) {
        self.set_fence(group, state);
        let mut frame = Vec::new();
        frame.put_u64_le(group.0);
        frame.put_u64_le(state.raft_term);
        frame.put_u8(state.is_fenced.into());
        let frame = Bytes::from(frame);
        let nodes =
            to.map_or_else(|| peers.peers().iter().map(|peer| peer.node).collect(), |only| vec![only]);
        for node in nodes {
            // A disconnected peer catches up when it reconnects.
            let _ = peers.forward(node, Forward::Fences, frame.clone());
        }
    }

    /// Handles a peer's [`Forward::Fences`].
    pub fn take_fences(&self, mut frame: Bytes) {
        while frame.remaining() >= 17 {
            let (group, raft_term) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
            self.set_fence(group, FenceState { raft_term, is_fenced: frame.get_u8() != 0 });
        }
    }

    fn set_fence(&self, group: GroupId, state: FenceState) {
        let mut streams = self.streams.write();
        let known = streams.fences.get(&group).copied();
        if streams.is_deleted(group) || known.is_some_and(|known| known.raft_term > state.raft_term) {
            return;
        }
        streams.fences.insert(group, state);
        self.has_had_passive.fetch_or(state.is_fenced, Ordering::Relaxed);
        let account = streams.account(group);
        drop(streams);
        if known.is_some_and(|known| known.is_fenced) != state.is_fenced {
            self.bump_generation();
            self.notify(account, group);
        }
    }

    /// Whether the stream of a group is a standby.
    pub fn is_standby_group(&self, group: GroupId) -> bool {
        self.streams.read().by_group.get(&group).is_some_and(|known| known.is_standby)
    }

    /// Whether a restore is filling a stream to replace another one.
    pub fn is_staged(&self, group: GroupId) -> bool {
        self.streams.read().by_group.get(&group).is_some_and(|known| known.is_staged)
    }

    /// Whether a stream is a standby or fenced.
    pub fn is_passive(&self, group: GroupId) -> bool {
        self.is_standby_group(group) || self.streams.read().is_fenced(group)
    }

    /// The fenced stream or standby that a publish is meant for.
    pub fn passive_capturing(&self, account: &AccountName, subject: &[u8]) -> Option<String> {
        let streams = self.has_had_passive.load(Ordering::Relaxed).then(|| self.streams.read())?;
        let known = streams.by_account.get(account)?;
        let group = [&known.captures, &known.standby_captures]
            .into_iter()
            .find_map(|all| all.find_match(subject, |_| true))?;
        streams.passive_name(*group).map(str::to_owned)
    }

    /// Any stream of the account whose writes another site takes, or only the one of this name.
    pub fn passive_stream(&self, account: &AccountName, only: Option<&str>) -> Option<String> {
        let streams = self.has_had_passive.load(Ordering::Relaxed).then(|| self.streams.read())?;
        let known = streams.by_account.get(account)?;
        let passive = |group: &GroupId| streams.passive_name(*group);
        let name = match only {
            // The partitions of a stream have one role.
            Some(name) => passive(
                known
                    .by_name
                    .get(name)
                    .or_else(|| known.partitioned.get(name)?.groups.iter().flatten().next())?,
            ),
            None => known.by_name.values().filter_map(passive).min(),
        };
        name.map(str::to_owned)
    }

    /// Whether a publish, a pull or an ack would only be refused here, because its stream is fenced or does not exist.
    pub fn defers(&self, account: &AccountName, subject: &[u8]) -> bool {
        let is_fenced = |group| self.streams.read().is_fenced(group);
        let is_absent = |stream| match self.partitions(account, stream) {
            Some(partitions) => partitions.groups.iter().all(|group| group.is_none_or(is_fenced)),
            None => self.group(account, stream).is_none_or(is_fenced),
        };
        if subject.starts_with(AckReply::PREFIX.as_bytes()) {
            return AckReply::parse_short(subject).is_none_or(|ack| is_absent(ack.stream));
        }
        if subject.starts_with(call::SUBJECT_START.as_bytes()) {
            let request = str::from_utf8(subject).ok().and_then(|subject| Endpoint::parse(subject, None));
            return request.is_some_and(|request| {
                request.endpoint == Endpoint::ConsumerNext && is_absent(request.stream)
            });
        }
        self.capturing(account, subject).is_some_and(is_fenced)
    }
}
