//! Purge, and removal of single messages.

use std::ops::ControlFlow;

use levee_protocol::api::{ApiError, PurgeRequest, StorageType, StreamConfig};
use levee_protocol::subject::Filter;

use super::sweep::{Recount, Rule};
use crate::stream::StreamMachine;
use crate::stream::messages::{Messages, Removals};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::subject_spans::Sought;
use crate::stream::view::{MessageView, ReadFailed};

/// The highest sequence that may be assigned. No request may skip beyond it.
pub(crate) const SEQ_MAX: u64 = u64::MAX / 2;

/// Finding a message through subject spans is taken to cost as much as removing this many neighbors.
const SCATTERED_COST: u64 = 64;

/// A validated purge request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Purge {
    filter: Filter,
    /// Purges only below this sequence; 0 means no bound.
    below: u64,
    /// The number of newest messages to keep.
    keep: u64,
}

impl Purge {
    pub(crate) fn check(
        config: &StreamConfig,
        messages: &Messages,
        request: &PurgeRequest,
    ) -> Result<Self, ApiError> {
        if config.sealed {
            return Err(ApiError::stream_sealed());
        }
        if config.deny_purge {
            return Err(ApiError::stream_purge_failed("stream purge not permitted"));
        }
        // A sequence above `SEQ_MAX` would leave no sequences to assign.
        if (request.seq > 0 && request.keep > 0) || request.seq > SEQ_MAX {
            return Err(ApiError::bad_request());
        }
        if request.keep > 0 && !messages.transactions.is_empty() {
            // The newest messages may be aborted, and then fewer would be kept.
            return Err(ApiError::transactions_open("a purge that keeps messages"));
        }
        if request.keep > 0 && !messages.sweeps.are_immediate && messages.sweeps.is_adopting() {
            // It would overtake the sweep for a limit per subject, and keep messages that this removes.
            // The API retries only while the client waits: a later purge would remove what that has published since.
            return Err(ApiError::not_available());
        }
        let (filter, keep) = match request.filter.as_str() {
            "" => (Filter::everything(), request.keep),
            // A filter that does not parse matches no subject, so everything is kept.
            filter => match Filter::parse(filter) {
                Ok(filter) => (filter, request.keep),
                Err(_) => (Filter::everything(), u64::MAX),
            },
        };
        Ok(Self { filter, below: request.seq, keep })
    }

    /// From feature level 7 on, turns `keep` into a sequence if a sweep may follow, or if earlier ones blur the counts.
    pub(crate) fn resolved(
        self,
        machine: &StreamMachine,
        settings: &Settings,
        reads: &Reads<'_>,
    ) -> Result<Self, ReadFailed> {
        let messages = &machine.messages;
        if !messages.sweeps.are_immediate || !(1..messages.count).contains(&self.keep) {
            return Ok(self);
        }
        let is_long =
            || self.filter != Filter::everything() && self.long_range(messages, messages.last + 1).is_some();
        if messages.sweeps.spare_newest(&self.filter) && !is_long() {
            return Ok(self);
        }
        Ok(match machine.newest_unkept(settings, &self.filter, self.keep, reads)? {
            Some(seq) => Self { below: seq + 1, keep: 0, ..self },
            None => Self { keep: u64::MAX, ..self },
        })
    }

    /// From feature level 5 on, the records of open transactions stay, as if they were stored at their commit.
    pub(crate) fn run(
        &self,
        messages: &mut Messages,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let end = if self.below > 0 { self.below } else { messages.last + 1 };
        let first_open =
            messages.transactions.first_held_open().filter(|first| *first < end && self.keep == 0);
        let Some(mut from) = first_open else { return self.remove_all(messages, reads, removals) };
        Self { below: from, ..self.clone() }.remove_all(messages, reads, removals)?;
        let mut spared: Vec<_> = messages.transactions.spared().filter(|(first, _)| *first < end).collect();
        spared.sort_unstable();
        let mut unwanted = |_, subject: &[u8]| self.filter.matches(subject);
        for (first, last) in spared.into_iter().chain([(end, end)]) {
            if from < first {
                messages.remove_run((from, first - 1), &mut unwanted, reads, removals)?;
            }
            from = last + 1;
        }
        if self.filter == Filter::everything() {
            messages.skip_to(end - 1);
        }
        Ok(())
    }

    /// Leaves a large purge to a sweep. Returns whether it did.
    fn defer(&self, messages: &mut Messages) -> bool {
        if self.keep >= messages.count {
            return false;
        }
        let end = if self.below > 0 { self.below } else { messages.last + 1 };
        let rule = |keep| Rule::Purge { filter: self.filter.clone(), keep };
        // Messages that an earlier sweep removes must not take the place of other subjects' among the kept ones.
        if self.keep > 0 && !self.filter.is_literal() && messages.sweeps.has_removals() {
            return messages.sweeps.begin(rule(self.keep), (messages.first, messages.last));
        }
        if self.filter != Filter::everything() {
            let range = self.long_range(messages, end.min(messages.last + 1));
            return range.is_some_and(|range| messages.sweeps.begin(rule(self.keep), range));
        }
        let last = match self.keep {
            0 => end - 1,
            keep => messages.deleted.previous_outside(messages.start_of_newest(keep, messages.last) - 1),
        };
        let is_deferred = messages.is_slow_below(last + 1)
            && messages.sweeps.begin(Rule::Truncate(Recount::new(last, 0)), (messages.first, last));
        if is_deferred {
            messages.skip_to(last);
            if messages.sweeps.are_immediate {
                messages.log_start.truncate_below(last + 1);
            }
        }
        is_deferred
    }

    /// The inclusive range with the matches below `end`, unless one command can remove them.
    fn long_range(&self, messages: &Messages, end: u64) -> Option<(u64, u64)> {
        let (step, subjects_max) = (messages.sweeps.step, messages.sweeps.subjects_max());
        let matching = messages.subjects.some_matching_below(&self.filter, end, subjects_max + 1);
        if matching.len() > subjects_max {
            return Some((messages.first, end - 1));
        }
        let first = matching.iter().map(|entry| entry.first).min()?;
        let last = matching.iter().map(|entry| entry.last).max()?.min(end - 1);
        let count: u64 = matching.iter().map(|entry| entry.count).sum();
        let is_short = count <= self.keep.max(step / SCATTERED_COST)
            || (count <= step && matching.iter().all(|entry| entry.known_messages().is_some()))
            || !messages.exceeds_step((first, last));
        (!is_short).then_some((first, last))
    }

    fn remove_all(
        &self,
        messages: &mut Messages,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if messages.sweeps.is_enabled && self.defer(messages) {
            return Ok(());
        }
        if self.filter != Filter::everything() {
            let below = if self.below > 0 { self.below } else { u64::MAX };
            return messages.remove_matching(&self.filter, below, self.keep, reads, removals);
        }
        if self.keep > 0 {
            remove_all_but_newest(messages, self.keep, reads, removals)?;
            messages.log_start.truncate_below(removals.runs.last().map_or(0, |(_, last)| last + 1));
            return Ok(());
        }
        messages.log_start.truncate_below(if self.below == 0 { messages.last + 1 } else { self.below });
        if self.below == 0 {
            messages.remove_below(messages.last + 1, reads, removals)?;
            messages.first = messages.first.max(messages.last + 1);
            return Ok(());
        }
        messages.remove_below(self.below, reads, removals)?;
        if self.below > messages.last {
            // As in nats-server, all sequences below the requested one count as assigned.
            messages.first = self.below;
            messages.last = self.below - 1;
        }
        Ok(())
    }
}

/// A long-running purge by subject. A command blocks all later ones, so the leader proposes the purge in
/// chunks, oldest messages first. Each chunk is a purge up to some sequence. Messages published in the
/// meantime are kept. From feature level 6 on, a sweep does this instead.
#[derive(Debug)]
pub struct ChunkedPurge {
    filter: Filter,
    /// The subjects that match below `end`.
    sought: Sought,
    /// The first sequence of the next chunk.
    next: u64,
    /// Messages from this sequence on are kept.
    end: u64,
    /// The number of newest matches below `end` that are also kept.
    keep: u64,
    /// The messages that a chunk reads, matching or not.
    len: u64,
}

impl StreamMachine {
    /// Splits a purge into chunks. `None` if it is short enough for one command, is left to a sweep, or will be rejected.
    #[must_use]
    pub fn chunked_purge(&self, request: &PurgeRequest) -> Option<ChunkedPurge> {
        let Purge { filter, below, keep } = Purge::check(self.config()?, &self.messages, request).ok()?;
        if filter == Filter::everything() || self.messages.sweeps.is_enabled {
            return None;
        }
        let messages = &self.messages;
        let below = if below > 0 { below.min(messages.last + 1) } else { messages.last + 1 };
        let matching = messages.subjects.matching_below(&filter, below);
        let first = matching.iter().map(|entry| entry.first).min()?.max(messages.first);
        let end = matching.iter().map(|entry| entry.last + 1).max()?.min(below);
        let count: u64 = matching.iter().map(|entry| entry.count).sum();
        // Each chunk also scans the subject index, so its removals or reads are scaled to amortize that cost.
        let subjects = messages.subjects.candidates(std::slice::from_ref(&filter)) as u64;
        let (removed, read) = (PURGE_CHUNK.max(subjects / 16), (8 * PURGE_CHUNK).max(subjects / 4));
        if count <= keep || (count <= removed && matching.iter().all(|entry| entry.oldest().is_some())) {
            return None;
        }
        let live = messages.count_from(first).saturating_sub(messages.count_from(end));
        if live <= PURGE_CHUNK {
            return None;
        }
        let len = (removed.saturating_mul(live) / count).clamp(removed, read);
        let sought = messages.sought(matching.iter().map(|entry| entry.subject()));
        Some(ChunkedPurge { filter, sought, next: first, end, keep, len })
    }
}

impl ChunkedPurge {
    /// Runs one step of the search for the oldest message to keep, so that the stream can proceed between
    /// steps. Returns true when the search is complete.
    pub fn scan_step(&mut self, machine: &StreamMachine, view: &dyn MessageView) -> Result<bool, ReadFailed> {
        if self.keep == 0 || self.next >= self.end {
            return Ok(true);
        }
        let messages = &machine.messages;
        let last = messages.deleted.previous_outside(self.end - 1);
        let first = last.saturating_sub(PURGE_CHUNK - 1).max(self.next);
        let mut matching = Vec::new();
        messages.scan_for_subjects(
            &self.sought,
            (first, last),
            &Reads::stored_only(view),
            &mut |seq, record| {
                if self.filter.matches(record.subject) && messages.is_live(seq) {
                    matching.push(seq);
                }
                ControlFlow::Continue(())
            },
        )?;
        let found = matching.len() as u64;
        if found < self.keep {
            (self.end, self.keep) = (first, self.keep - found);
            return Ok(false);
        }
        (self.end, self.keep) = (matching[(found - self.keep) as usize], 0);
        Ok(true)
    }

    /// The next chunk, once `scan_step` has completed. `None` after the last one. A chunk covers more sequences where this
    /// replica has subject spans. One that lacks them takes longer, and removes the same messages.
    pub fn next(&mut self, machine: &StreamMachine, view: &dyn MessageView) -> Option<PurgeRequest> {
        if self.next >= self.end {
            return None;
        }
        let (messages, mut left) = (&machine.messages, self.len);
        while self.next < self.end {
            let stretch = messages.stretch(&self.sought, (self.next, self.end - 1), view);
            let read =
                stretch.ranges_to_read().into_iter().map(|(first, last)| messages.live_within(first, last));
            let cost = stretch.cost + read.sum::<u64>();
            if cost >= left {
                self.next = seq_after(messages, self.next, left).min(self.end);
                break;
            }
            (self.next, left) = (stretch.last + 1, left - cost);
        }
        if messages.transactions.first_held_open().is_some_and(|first| first < self.next) {
            // Each further chunk would read again from the first open record on.
            self.next = self.end;
        }
        Some(PurgeRequest { filter: self.filter.as_str().into(), seq: self.next, keep: 0 })
    }
}

/// A purge by subject that removes or scans at most this many messages runs as one command.
const PURGE_CHUNK: u64 = if cfg!(test) { 8 } else { 16 << 10 };

/// The sequence after the next `count` live messages, starting at `from`.
pub(super) fn seq_after(messages: &Messages, from: u64, count: u64) -> u64 {
    let mut left = count;
    for (first, last) in messages.deleted.runs_outside(from.max(messages.first), messages.last) {
        if last - first >= left {
            return first + left;
        }
        left -= last - first + 1;
    }
    messages.last + 1
}

/// Removes all but the newest `keep` messages.
pub(crate) fn remove_all_but_newest(
    messages: &mut Messages,
    keep: u64,
    reads: &Reads<'_>,
    removals: &mut Removals,
) -> Result<(), ReadFailed> {
    if keep >= messages.count {
        return Ok(());
    }
    messages.remove_below(messages.start_of_newest(keep, messages.last), reads, removals)
}

/// Checks that a single message may be deleted.
pub(crate) fn check_delete(
    config: &StreamConfig,
    messages: &Messages,
    seq: u64,
    is_purged: bool,
) -> Result<(), ApiError> {
    if config.sealed {
        return Err(ApiError::stream_sealed());
    }
    if config.deny_delete {
        return Err(ApiError::message_delete_failed("message delete not permitted"));
    }
    let is_present = messages.is_live(seq) && !is_purged;
    // nats-server's memory store looks up the message, whereas its file store checks the sequence range
    // first.
    if config.storage == StorageType::Memory && !is_present {
        return Err(ApiError::sequence_not_found(seq));
    }
    if seq > messages.last {
        return Err(ApiError::message_delete_failed("stream store EOF"));
    }
    if seq < messages.first.max(messages.purged_below()) || seq == 0 {
        return Err(ApiError::message_delete_failed("no message found"));
    }
    if !is_present {
        return Err(ApiError::sequence_not_found(seq));
    }
    if messages.transactions.spared().any(|(first, last)| (first..=last).contains(&seq)) {
        return Err(ApiError::message_delete_failed("the message is part of an open transaction"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::Reply;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);
    const MESSAGES: u64 = 400;

    /// Two replicas. The second restarts before each command.
    #[derive(Default)]
    struct Replicas(Bench, Bench);

    impl Replicas {
        fn filled() -> Self {
            let mut replicas = Self::default();
            let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], ..StreamConfig::default() });
            replicas.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
            replicas.publish((1..=MESSAGES).map(subject));
            replicas
        }

        fn apply(&mut self, command: &StreamCommand) -> Reply {
            let Self(running, starting) = self;
            starting.checkpoint();
            starting.machine = starting.loaded();
            let outcome = running.apply(command);
            assert_eq!(starting.apply(command), outcome);
            assert_eq!(starting.machine.all_rows(), running.machine.all_rows());
            outcome.reply
        }

        fn publish(&mut self, subjects: impl Iterator<Item = String>) {
            let mut block = BlockBuilder::default();
            subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
            self.apply(&StreamCommand::Publish(block.finish(NOW)));
        }
    }

    /// A few subjects have many messages, and many have one.
    fn subject(seq: u64) -> String {
        match seq % 4 {
            0 => "s.a".into(),
            1 => format!("s.b.{seq}"),
            2 => "s.c".into(),
            _ => "s.d.e.f".into(),
        }
    }

    fn request(filter: &str, seq: u64, keep: u64) -> PurgeRequest {
        PurgeRequest { filter: filter.into(), seq, keep }
    }

    #[test]
    fn a_chunked_purge_allows_publishes_and_removes_only_earlier_messages() {
        let cases = [
            ("s.a", 0, 0),
            ("s.*", 0, 0),
            ("s.b.*", 0, 0),
            ("*.>", 0, 0),
            ("s.c", 300, 0),
            ("s.b.*", 300, 0),
            ("s.a", 0, 30),
            ("s.b.*", 0, 30),
            ("*.>", 0, 1),
        ];
        for (filter, seq, keep) in cases {
            let mut replicas = Replicas::filled();
            let matches = Filter::parse(filter).unwrap();
            let is_asked = |at: &u64| (seq == 0 || *at < seq) && matches.matches(subject(*at).as_bytes());
            let mut expected: Vec<u64> = (1..=MESSAGES).filter(is_asked).collect();
            expected.truncate(expected.len() - keep as usize);

            let portions = replicas.0.machine.chunked_purge(&request(filter, seq, keep));
            let mut portions = portions.expect("it is long");
            while !portions.scan_step(&replicas.0.machine, &replicas.0.view).unwrap() {}
            let (mut purged, mut commands) = (0, 0);
            while let Some(request) = portions.next(&replicas.0.machine, &replicas.0.view) {
                replicas.0.view.reads.set(0);
                let reply = replicas.apply(&StreamCommand::Purge { now: NOW, request });
                let reads = replicas.0.view.reads.get();
                assert!(reads < 10 * PURGE_CHUNK, "{filter}: {reads} messages were read at one time");
                let Reply::Purged(count) = reply else { panic!("{filter}: {reply:?}") };
                assert!(count <= 8 * PURGE_CHUNK, "{filter}: one command removed {count} messages");
                purged += count;
                commands += 1;
                replicas.publish(["s.a", "s.b.1", "s.c"].map(str::to_owned).into_iter());
            }

            assert_eq!(purged, expected.len() as u64, "{filter}");
            assert!(commands > 3, "{filter}: {commands} commands");
            let machine = &replicas.0.machine;
            let gone: Vec<u64> =
                (1..=machine.last_seq().0).filter(|at| !machine.stored().contains(Seq(*at))).collect();
            assert_eq!(gone, expected, "{filter}");
        }
    }

    #[test]
    fn a_short_or_rejected_purge_is_one_command() {
        let replicas = Replicas::filled();

        let requests = [
            request("", 0, 0),
            request(">", 0, 1),
            request("s.b.1", 0, 0),
            request("*.b.5", 0, 0),
            request("s.a", PURGE_CHUNK, 0),
            request("s.a", 0, 100),
            request("s.a", 5, 5),
            request("s.none", 0, 0),
            request("s..", 0, 0),
        ];
        for request in requests {
            assert!(replicas.0.machine.chunked_purge(&request).is_none(), "{request:?}");
        }
    }
}
