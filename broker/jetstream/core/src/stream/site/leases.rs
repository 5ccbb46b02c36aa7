//! Lets an origin verify any message that it has sent to a standby, even after removing it (broker/design/mirrors.md). Feature
//! level 5.
//!
//! A server that resumes from a snapshot of its memory reuses sequences within one [term](super::terms). Its feeds do not survive
//! that, so only messages since the last contact with a standby are in doubt. A *lease* records their times. It expires when that
//! record is full, and no later message is sent until the standby has renewed it.

use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::MessageStamp;
use levee_protocol::ids::Seq;
use serde::{Deserialize, Serialize};

use super::SiteState;
use crate::stream::StreamMachine;

/// A lease with so many writes has expired. It is due for renewal at half as many.
const WRITES_MAX: usize = 256;

/// A lease outlasts the registration of its standby, which may have been removed by a late request. Field names are persisted.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Lease {
    pub(super) standby: RemoteStream,
    /// Those since the last renewal, in order.
    writes: Vec<Write>,
}

/// The sequences that one command has assigned, and the times of their messages, both as inclusive bounds.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(from = "StoredWrite", into = "StoredWrite")]
struct Write {
    seqs: (u64, u64),
    times: (i64, i64),
}

/// Each upper bound is relative to its lower one, to keep checkpoints small.
type StoredWrite = (u64, u64, i64, i64);

impl From<Write> for StoredWrite {
    fn from(Write { seqs, times }: Write) -> Self {
        (seqs.0, seqs.1.wrapping_sub(seqs.0), times.0, times.1.wrapping_sub(times.0))
    }
}

impl From<StoredWrite> for Write {
    fn from((seq, more, at, span): StoredWrite) -> Self {
        Self { seqs: (seq, seq.wrapping_add(more)), times: (at, at.wrapping_add(span)) }
    }
}

impl Write {
    fn has_time(&self, at: i64) -> bool {
        (self.times.0..=self.times.1).contains(&at)
    }
}

impl Lease {
    /// The last sequence that it covers, if it has expired.
    fn end(&self) -> Option<u64> {
        self.writes.get(WRITES_MAX - 1).map(|write| write.seqs.1)
    }

    /// Whether that sequence was assigned at another time.
    pub(super) fn excludes(&self, MessageStamp { seq, at }: MessageStamp) -> bool {
        let write = self.writes.iter().find(|Write { seqs, .. }| (seqs.0..=seqs.1).contains(&seq));
        write.is_some_and(|write| !write.has_time(at))
    }
}

impl StreamMachine {
    fn lease(&self, standby: &RemoteStream) -> Option<&Lease> {
        self.site.state.leases.iter().find(|lease| lease.standby == *standby)
    }

    /// The standby follows this copy of the store, so all earlier writes are beyond doubt.
    pub(super) fn renew_lease(&mut self, standby: &RemoteStream) {
        let SiteState { leases, standbys, .. } = self.site.edit();
        if let Some(lease) = leases.iter_mut().find(|lease| lease.standby == *standby) {
            return lease.writes.clear();
        }
        // A new standby replaces those that have left its site, which bounds the number of leases.
        leases.retain(|lease| lease.standby.site != standby.site || standbys.contains(&lease.standby));
        leases.push(Lease { standby: standby.clone(), writes: Vec::new() });
    }

    /// Gives a lease to each standby that was registered below feature level 5.
    pub(in crate::stream) fn grant_leases(&mut self) {
        for standby in self.standbys().clone() {
            self.renew_lease(&standby);
        }
    }

    /// Notes a command that has assigned the sequences after `after_seq`.
    pub(super) fn record_in_leases(&mut self, after_seq: u64, command: &StreamCommand) {
        if self.site.standby().is_some() {
            return;
        }
        for lease in self.site.state.leases.iter_mut().filter(|lease| lease.end().is_none()) {
            let last_time = self.messages.last_time.0;
            let times = message_times(command).unwrap_or((last_time, last_time));
            lease.writes.push(Write { seqs: (after_seq + 1, self.messages.last), times });
            self.site.is_dirty = true;
        }
    }

    /// Whether a standby should renew its lease, which it does by registering again.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lease_due(&self, standby: &RemoteStream) -> bool {
        self.level >= FeatureLevel::V5
            && self.lease(standby).is_none_or(|lease| lease.writes.len() >= WRITES_MAX / 2)
    }

    /// The last sequence that a standby's lease covers, if it has expired.
    #[doc(hidden)]
    #[must_use]
    pub fn lease_end(&self, standby: &RemoteStream) -> Option<u64> {
        self.lease(standby)?.end()
    }

    /// Whether a standby has this message from another copy of the store, as far as its lease shows.
    pub(crate) fn never_sent(&self, standby: &RemoteStream, stamp: MessageStamp) -> bool {
        match self.lease(standby) {
            Some(lease) => lease.excludes(stamp) || lease.end().is_some_and(|end| stamp.seq > end),
            None => self.is_since_contact(standby, stamp.seq),
        }
    }

    /// Whether this former origin may have a message up to `last_seq` that its promoted `standby` never had. `latest` is the time
    /// of the last message that the successor received, if it knows that.
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_unsent(&self, standby: &RemoteStream, last_seq: u64, latest: Option<i64>) -> bool {
        let Some(Seq(newest)) = self.live_through(last_seq) else {
            return false;
        };
        let mut writes = self.lease(standby).into_iter().flat_map(|lease| &lease.writes);
        self.is_since_contact(standby, newest)
            && !latest.is_some_and(|at| writes.any(|write| write.seqs.1 >= newest && write.has_time(at)))
    }

    /// Whether a sequence was assigned after the last recorded contact with a standby.
    pub(crate) fn is_since_contact(&self, standby: &RemoteStream, seq: u64) -> bool {
        if let Some(lease) = self.lease(standby) {
            return lease.writes.first().is_some_and(|write| seq >= write.seqs.0);
        }
        // It has never subscribed, but it may have been the origin before. A standby may have replaced the one that it followed.
        let fork = self.recorded_lineage().and_then(|lineage| lineage.promotions.last());
        self.level >= FeatureLevel::V5
            && self.site.standby().is_none()
            && seq > fork.map_or(0, |fork| fork.after_seq)
    }
}

/// The earliest and the latest time of a command's messages. A mirror's have those of its origin.
fn message_times(command: &StreamCommand) -> Option<(i64, i64)> {
    if let StreamCommand::Publish(block) | StreamCommand::Restore(block) = command
        && block.is_timed()
    {
        // Claims and placeholders have no subject.
        let messages =
            (0..block.count()).map(|at| block.record(at)).filter(|record| !record.subject.is_empty());
        return messages
            .map(|record| (record.timestamp.0, record.timestamp.0))
            .reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)));
    }
    Some((command.now().0, command.now().0))
}
