//! Lets an origin verify any message that it has sent to a standby, even after removing it (broker/design/mirrors.md). Feature
//! level 5.
//!
//! A server that resumes from a snapshot of its memory reuses sequences within one [term](super::terms). Its feeds do not survive
//! that, so only messages since the last contact with a standby are in doubt. A *lease* records their times. A message for which it
//! had no room is not sent until there has been a later contact.

use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{RemoteStream, SiteCommand};
use levee_protocol::feed::MessageStamp;
use levee_protocol::ids::Seq;
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{CommonState, Site, SiteMut};
use crate::invariants::{Checked, may_scan, require};
use crate::old_rules::Rules;
use crate::stream::Change;

/// A lease with so many spans records no more times. A feed never waits if its reports lag by fewer writes than fit.
const SPANS_MAX: usize = 1000;
/// A renewal is a log entry, so it is not due until it frees so many spans.
const RENEWED_MIN: usize = 128;
/// The end of a span that lasts until the next renewal, so that a full lease is not stored again for each write.
const OPEN: u64 = u64::MAX;

/// A lease outlasts the registration of its standby, which may have been removed by a late request. Field names are persisted.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Lease {
    pub(super) standby: RemoteStream,
    /// The sequences since the last contact, in order.
    #[serde(default)]
    spans: Vec<Span>,
}

/// An inclusive range of sequences whose messages have one time, or no recorded time.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(from = "StoredSpan", into = "StoredSpan")]
struct Span {
    first: u64,
    last: u64,
    at: Option<i64>,
}

/// The last sequence is relative to the first, to keep checkpoints small.
type StoredSpan = (u64, u64, Option<i64>);

impl From<Span> for StoredSpan {
    fn from(Span { first, last, at }: Span) -> Self {
        (first, last.wrapping_sub(first), at)
    }
}

impl From<StoredSpan> for Span {
    fn from((first, more, at): StoredSpan) -> Self {
        Self { first, last: first.wrapping_add(more), at }
    }
}

impl Lease {
    /// The last sequence that it covers, unless it covers all.
    fn end(&self) -> Option<u64> {
        self.spans.iter().find(|span| span.at.is_none()).map(|span| span.first.saturating_sub(1))
    }

    fn is_recording(&self) -> bool {
        self.spans.last().is_none_or(|span| span.last != OPEN)
    }

    fn record(&mut self, mut span: Span) {
        if self.spans.len() >= SPANS_MAX && self.spans.last().is_some_and(|latest| latest.at != span.at) {
            (span.last, span.at) = (OPEN, None);
        }
        match self.spans.last_mut() {
            Some(latest) if latest.at == span.at => latest.last = span.last,
            Some(_) | None => self.spans.push(span),
        }
    }

    fn renew(&mut self, contact_seq: u64, last_seq: u64) {
        self.spans.retain_mut(|span| {
            (span.first, span.last) =
                (span.first.max(contact_seq.saturating_add(1)), span.last.min(last_seq));
            span.first <= span.last
        });
        self.spans.shrink_to(2 * RENEWED_MIN);
    }

    fn check(&self, last_seq: u64) -> Checked {
        require(self.spans.len() <= SPANS_MAX + 1, "a lease is bounded")?;
        require(
            self.spans
                .last()
                .is_none_or(|span| span.last <= last_seq || (span.last, span.at) == (OPEN, None)),
            "a lease records only assigned sequences",
        )?;
        require(
            !may_scan(self.spans.len()) || self.spans.is_sorted_by(|one, next| one.last < next.first),
            "the spans of a lease do not overlap",
        )
    }

    /// Whether that sequence was assigned at another time.
    pub(super) fn excludes(&self, MessageStamp { seq, at }: MessageStamp) -> bool {
        let span = self.spans.iter().find(|span| (span.first..=span.last).contains(&seq));
        span.and_then(|span| span.at).is_some_and(|recorded| recorded != at)
    }
}

impl<'a> Site<'a> {
    fn lease(self, standby: &RemoteStream) -> Option<&'a Lease> {
        self.state.common.leases.iter().find(|lease| lease.standby == *standby)
    }

    /// Whether a contact at that sequence is worth a renewal.
    pub(crate) fn is_lease_due(self, standby: &RemoteStream, contact_seq: u64) -> bool {
        self.lease(standby).is_none_or(|lease| {
            lease.spans.get(RENEWED_MIN - 1).is_some_and(|span| span.last <= contact_seq)
                || lease.end().is_some_and(|end| end < contact_seq)
        })
    }

    /// The last sequence that a standby's lease covers, unless it covers all.
    pub(crate) fn lease_end(self, standby: &RemoteStream) -> Option<u64> {
        self.lease(standby)?.end()
    }

    /// Whether a standby has this message from another copy of the store, as far as its lease shows.
    pub(crate) fn never_sent(self, standby: &RemoteStream, stamp: MessageStamp) -> bool {
        match self.lease(standby) {
            Some(lease) => lease.excludes(stamp) || lease.end().is_some_and(|end| stamp.seq > end),
            None => self.is_since_contact(standby, stamp.seq),
        }
    }

    /// Whether this former origin may have a message up to `last_seq` that its promoted `standby` never had. `latest` is the time
    /// of the last message that the successor received, if it knows that.
    #[must_use]
    pub fn may_have_unsent(self, standby: &RemoteStream, last_seq: u64, latest: Option<i64>) -> bool {
        let Some(Seq(newest)) = self.messages.live_through(last_seq) else {
            return false;
        };
        let mut spans = self.lease(standby).into_iter().flat_map(|lease| &lease.spans);
        self.is_since_contact(standby, newest)
            && !latest.is_some_and(|at| spans.any(|span| span.last >= newest && span.at == Some(at)))
    }

    /// Whether a sequence was assigned after the last recorded contact with a standby.
    pub(crate) fn is_since_contact(self, standby: &RemoteStream, seq: u64) -> bool {
        if let Some(lease) = self.lease(standby) {
            return lease.spans.first().is_some_and(|span| seq >= span.first);
        }
        // It has never subscribed, but it may have been the origin before. A standby may have replaced the one that it followed.
        let fork = self.recorded_lineage().and_then(|lineage| lineage.promotions.last());
        self.state.standby().is_none() && seq > fork.map_or(0, |fork| fork.after_seq)
    }

    pub(in crate::stream) fn check_leases(self) -> Checked {
        let leases = &self.state.common.leases;
        require(leases.is_empty() || self.level.has_leases(), "leases need feature level 5")?;
        for (at, lease) in leases.iter().enumerate() {
            require(
                leases[..at].iter().all(|other| other.standby != lease.standby),
                "a standby has one lease",
            )?;
            lease.check(self.messages.last)?;
        }
        Ok(())
    }
}

impl SiteMut<'_> {
    /// Renews a lease if the command has registered its standby. Sequences after the contact stay in doubt, because a snapshot may
    /// have been taken since.
    pub(in crate::stream) fn renew_lease(&mut self, command: &StreamCommand) {
        let (standby, contact_seq) = match command {
            StreamCommand::RenewLease { registration, .. } => {
                (&registration.standby, registration.contact_seq)
            }
            // A registration without a contact covers all sequences before it.
            StreamCommand::Site { command: SiteCommand::AddStandby(standby), .. } => (standby, u64::MAX),
            _ => return,
        };
        if !self.level.has_leases() || !self.read().standbys().contains(standby) {
            return;
        }
        let CommonState { leases, standbys, .. } = self.state.edit();
        if let Some(lease) = leases.iter_mut().find(|lease| lease.standby == *standby) {
            return lease.renew(contact_seq, self.messages.last);
        }
        // A new standby replaces those that have left its site, which bounds the number of leases.
        leases.retain(|lease| lease.standby.site != standby.site || standbys.contains(&lease.standby));
        let mut lease =
            Lease { standby: standby.clone(), spans: vec![Span { first: 1, last: OPEN, at: None }] };
        lease.renew(contact_seq, self.messages.last);
        leases.push(lease);
    }

    /// Gives a lease to each standby that was registered below feature level 5.
    pub(crate) fn grant_leases(&mut self) {
        for standby in self.read().standbys().clone() {
            self.state.edit().leases.push(Lease { standby, spans: Vec::new() });
        }
    }

    /// Notes a command that has assigned the sequences after `after_seq`.
    pub(in crate::stream) fn record_in_leases(
        &mut self,
        after_seq: u64,
        command: &StreamCommand,
        changes: &[Change],
    ) {
        if self.state.standby().is_some() || !self.state.common.leases.iter().any(Lease::is_recording) {
            return;
        }
        self.state.is_dirty = true;
        let (leases, mut first) = (&mut self.state.common.leases, after_seq + 1);
        // A sequence without a message joins a neighbor's span.
        let mut record_through = |last: u64, Timestamp(at)| {
            if first <= last {
                leases.iter_mut().for_each(|lease| lease.record(Span { first, last, at: Some(at) }));
                first = last + 1;
            }
        };
        // A mirror's messages have the times of its origin.
        if let StreamCommand::Publish(block) | StreamCommand::Restore(block) = command
            && block.is_timed()
        {
            visit_stored(block, changes, &mut record_through);
            record_through(self.messages.last, self.messages.last_time);
        } else {
            record_through(self.messages.last, command.now());
        }
    }
}

/// Visits the sequence and the time of each message that was stored from a block.
fn visit_stored(block: &Block, changes: &[Change], mut visit: impl FnMut(u64, Timestamp)) {
    for change in changes {
        let Change::Stored { first_seq, holes } = change else { continue };
        let accepted = (0..block.count()).filter(|position| holes.binary_search(position).is_err());
        for (seq, record) in (first_seq.0..).zip(accepted.map(|position| block.record(position))) {
            // A placeholder has no subject.
            if !record.subject.is_empty() {
                visit(seq, record.timestamp);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::feature_level::FeatureLevel;

    use super::*;
    use crate::invariants::assert_noticed;
    use crate::stream::StreamMachine;
    use crate::stream::invariants::tests::{check, valid};

    const WRITE: Span = Span { first: 1, last: 4, at: Some(1) };

    fn add_lease(stream: &mut StreamMachine) {
        stream.site.common.leases.push(Lease { standby: RemoteStream::default(), spans: vec![WRITE] });
    }

    fn with_a_lease() -> StreamMachine {
        let mut stream = valid();
        stream.level = FeatureLevel(5);
        add_lease(&mut stream);
        stream
    }

    #[test]
    fn faults_in_the_leases_are_noticed() {
        assert_noticed(
            with_a_lease,
            check,
            &[
                ("leases need", |it| it.level = FeatureLevel(4)),
                ("one lease", add_lease),
                ("bounded", |it| it.site.common.leases[0].spans.resize(SPANS_MAX + 2, WRITE)),
                ("assigned", |it| it.site.common.leases[0].spans[0].last = 5),
                ("overlap", |it| it.site.common.leases[0].spans.push(WRITE)),
            ],
        );
    }
}
