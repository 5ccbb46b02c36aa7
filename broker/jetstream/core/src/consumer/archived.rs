//! Converts a consumer's ack state to and from the archive format.

use std::collections::BTreeMap;

use levee_protocol::api::ConsumerConfig;
use levee_protocol::archive::consumer::{self, ConsumerState, Pending, SequencePair};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use crate::consumer::ledger::Ledger;
use crate::consumer::settle::{AckState, InitialSelection, Position, Unacked};
use crate::old_rules::{LISTED_DEFERRED_MAX, Rules};
use crate::stream::SEQ_MAX;
use crate::stream::index::seq_set::SeqSet;

impl Ledger {
    /// Returns the ack state for an archive whose last message is `last`.
    #[must_use]
    pub fn archived(&self, last: Seq) -> ConsumerState {
        let marks = &self.ack_state;
        if !marks.has_passed() || (has_keys(&self.config) && marks.deferred.len() <= LISTED_DEFERRED_MAX) {
            return self.listed(last, &marks.deferred);
        }
        // A server that knows no lanes starts again at the oldest deferred message.
        let position = marks.first_undelivered().previous().min(last);
        let mut state = ConsumerState { chosen: None, ..self.listed(position, &SeqSet::default()) };
        state.delivered.stream_seq = position;
        state.ack_floor.stream_seq = state.ack_floor.stream_seq.min(position);
        let whole = self.listed(last, &SeqSet::default());
        state.lanes = Some(Box::new(consumer::Lanes { state: whole, deferred: marks.deferred.packed() }));
        state
    }

    /// The ack state in nats-server's format, with these deferred messages.
    fn listed(&self, last: Seq, deferred: &SeqSet) -> ConsumerState {
        let marks = &self.ack_state;
        // These positions can exceed `last`, if the consumer was created with a later start sequence.
        let pair = |position: Position| SequencePair {
            consumer_seq: position.consumer,
            stream_seq: position.stream,
        };
        let unacked = || marks.unacked.range(..=last);
        // The archive format has no field for deferred messages, so they are stored as pending, which also
        // gets them delivered. A zero timestamp distinguishes them from delivered messages.
        let passed = deferred
            .iter()
            .take_while(|seq| *seq <= last)
            .map(|seq| (seq.0, Pending { sequence: marks.delivered.consumer, ts: 0 }));
        let pending: BTreeMap<u64, Pending> = unacked()
            .map(|(seq, unacked)| (seq.0, Pending { sequence: unacked.consumer_seq, ts: unacked.at.0 }))
            .chain(passed)
            .collect();
        // Only this list distinguishes exhausted from settled messages, so it includes those delivered only
        // once.
        let given_up =
            marks.exhausted.range(..=last).map(|(seq, attempts)| (seq.0, u64::from(*attempts).max(2)));
        let redelivered: BTreeMap<u64, u64> = unacked()
            .map(|(seq, unacked)| (seq.0, u64::from(unacked.attempt)))
            .chain(given_up)
            .filter(|(_, attempts)| *attempts > 1)
            .map(|(seq, attempts)| (seq, attempts - 1))
            .collect();
        // A KV watcher has every key selected, and its consumer is deleted when it leaves. A client that does
        // return to the restored consumer also gets overwritten values, each before the newest.
        let chosen = marks.selection.as_ref().filter(|_| self.config.is_lasting());
        ConsumerState {
            delivered: pair(marks.delivered),
            ack_floor: pair(marks.floor),
            pending: (!pending.is_empty()).then_some(pending),
            redelivered: (!redelivered.is_empty()).then_some(redelivered),
            chosen: chosen
                .map(|chosen| consumer::Chosen { seqs: chosen.seqs.iter().collect(), resume: chosen.resume }),
            lanes: None,
        }
    }
}

/// Builds the ack state from an archive, or returns why the archived state is invalid.
pub(crate) fn restored_ack_state(
    config: &ConsumerConfig,
    state: &ConsumerState,
    level: FeatureLevel,
) -> Result<AckState, &'static str> {
    let Some(lanes) = state.lanes.as_ref().filter(|_| level.has_lanes()) else {
        return restored_from_lists(config, state);
    };
    let mut marks = restored_from_lists(config, &lanes.state)?;
    marks.deferred = SeqSet::unpacked(&lanes.deferred).ok_or("its lanes are corrupt")?;
    // A promotion moves the position back to the last message that has arrived.
    marks.deferred.remove_after(marks.delivered.stream);
    if marks.deferred.contains(Seq::NONE)
        || marks.unacked.keys().chain(marks.exhausted.keys()).any(|seq| marks.deferred.contains(*seq))
    {
        return Err("a message in its lanes was already delivered");
    }
    marks.floor.stream = marks.floor.stream.min(marks.first_undelivered().previous());
    Ok(marks)
}

fn has_keys(config: &ConsumerConfig) -> bool {
    config.extensions().is_ok_and(|extensions| extensions.key.is_some())
}

fn restored_from_lists(config: &ConsumerConfig, state: &ConsumerState) -> Result<AckState, &'static str> {
    let position = |pair: SequencePair| Position { consumer: pair.consumer_seq, stream: pair.stream_seq };
    let (delivered, floor) = (position(state.delivered), position(state.ack_floor));
    if delivered.stream.0 > SEQ_MAX {
        return Err("it is behind the last sequence that a stream can have");
    }
    if floor.stream > delivered.stream || floor.consumer > delivered.consumer {
        return Err("its ack floor is above what was delivered");
    }
    let attempts = |seq: u64| {
        let again = state.redelivered.as_ref().and_then(|redelivered| redelivered.get(&seq));
        u32::try_from(again.copied().unwrap_or(0).saturating_add(1)).unwrap_or(u32::MAX)
    };
    let mut marks = AckState::default();
    (marks.delivered, marks.floor) = (delivered, floor);
    let has_keys = has_keys(config);
    for (seq, pending) in state.pending.iter().flatten() {
        if Seq(*seq) > delivered.stream || *seq == 0 {
            return Err("a message is pending that was not delivered");
        }
        if has_keys && pending.ts == 0 {
            marks.deferred.insert(Seq(*seq));
            continue;
        }
        let unacked =
            Unacked { consumer_seq: pending.sequence, attempt: attempts(*seq), at: Timestamp(pending.ts) };
        marks.unacked.insert(Seq(*seq), unacked);
    }
    // Messages that reached `max_deliver`; they do not hold back the ack floor. nats-server may also list
    // settled messages for a while.
    let given_up = state.redelivered.iter().flatten().map(|(seq, _)| Seq(*seq)).filter(|seq| {
        let may_give_up = config.max_deliver > 0 && *seq > Seq::NONE && *seq <= delivered.stream;
        may_give_up && !marks.unacked.contains_key(seq)
    });
    let given_up: Vec<(Seq, u32)> = given_up.map(|seq| (seq, attempts(seq.0))).collect();
    marks.exhausted.extend(given_up);
    if let Some(chosen) = state.chosen.as_ref().filter(|chosen| !chosen.seqs.is_empty()) {
        let ascending = chosen.seqs.is_sorted() && chosen.seqs[0] > delivered.stream;
        if !ascending || chosen.seqs.last().is_some_and(|last| *last > chosen.resume) {
            return Err("the messages that were chosen for it are out of order");
        }
        marks.selection =
            Some(InitialSelection { seqs: chosen.seqs.iter().copied().collect(), resume: chosen.resume });
    }
    marks.recount();
    Ok(marks)
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::AckPolicy;
    use levee_protocol::ids::ConsumerName;
    use levee_protocol::subject::Filters;

    use super::*;
    use crate::consumer::settle::Sent;

    fn ledger(marks: AckState) -> Ledger {
        Ledger {
            name: ConsumerName::parse("c").unwrap(),
            config: ConsumerConfig { durable_name: "c".into(), max_deliver: 3, ..ConsumerConfig::default() },
            filters: Filters::default(),
            created: Timestamp(1),
            began: Timestamp(1),
            incarnation: 1,
            ack_state: marks,
        }
    }

    #[test]
    fn ack_state_round_trips_through_an_archive() {
        let mut marks = AckState::default();
        for (seq, consumer_seq, attempt) in
            [(1, 1_u64, 1), (2, 2, 1), (4, 3, 1), (2, 4, 2), (4, 5, 2), (4, 6, 3), (6, 7, 1)]
        {
            let at = Timestamp(consumer_seq.cast_signed());
            marks.deliver(AckPolicy::Explicit, Sent { seq: Seq(seq), consumer_seq, attempt, at });
        }
        marks.settle(Seq(1));
        marks.exhaust(Seq(4));
        marks.delivered_at = None;
        marks.settled_at = None;
        marks.selection = Some(InitialSelection { seqs: [Seq(8), Seq(9)].into(), resume: Seq(20) });
        let ledger = ledger(marks);

        let text = serde_json::to_string(&ledger.archived(Seq(30))).unwrap();
        let state = serde_json::from_str(&text).unwrap();

        assert_eq!(restored_from_lists(&ledger.config, &state).as_ref(), Ok(&ledger.ack_state), "{text}");
        let cut = ledger.archived(Seq(3));
        assert_eq!(cut.delivered.stream_seq, Seq(6));
        assert_eq!(cut.pending.unwrap().keys().copied().collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn a_watchers_undelivered_keys_are_not_archived() {
        let chosen = Some(InitialSelection { seqs: [Seq(8), Seq(9)].into(), resume: Seq(20) });
        let mut ledger = ledger(AckState::starting_after(Seq(7), chosen));
        assert!(ledger.archived(Seq(30)).chosen.is_some());

        ledger.config.durable_name.clear();

        let archived = ledger.archived(Seq(30));
        assert_eq!((archived.chosen, archived.delivered.stream_seq), (None, Seq(7)));
    }

    #[test]
    fn deferred_messages_are_restored_as_undelivered() {
        let mut marks = AckState::default();
        let sent = Sent { seq: Seq(1), consumer_seq: 1, attempt: 1, at: Timestamp(5) };
        marks.deliver(AckPolicy::Explicit, sent);
        marks.defer(Seq(2));
        marks.advance(Seq(2));
        marks.delivered_at = None;
        let mut ledger = ledger(marks);
        ledger.config.metadata = [("levee.key".to_owned(), "token:2".to_owned())].into();

        let restored = restored_from_lists(&ledger.config, &ledger.archived(Seq(2)));

        assert_eq!(restored.as_ref(), Ok(&ledger.ack_state));
    }

    #[test]
    fn an_inconsistent_ack_state_is_rejected() {
        let config = ConsumerConfig::default();
        let pair = |consumer_seq, seq| SequencePair { consumer_seq, stream_seq: Seq(seq) };
        let state = |delivered, ack_floor| ConsumerState { delivered, ack_floor, ..Default::default() };

        assert!(restored_from_lists(&config, &state(pair(1, 5), pair(1, 6))).is_err());
        assert!(restored_from_lists(&config, &state(pair(1, 5), pair(2, 5))).is_err());
        let pending = Some([(6, Pending::default())].into());
        assert!(
            restored_from_lists(&config, &ConsumerState { pending, ..state(pair(1, 5), pair(0, 0)) })
                .is_err()
        );
        let chosen = Some(consumer::Chosen { seqs: vec![Seq(9), Seq(8)], resume: Seq(9) });
        assert!(
            restored_from_lists(&config, &ConsumerState { chosen, ..state(pair(1, 5), pair(0, 0)) }).is_err()
        );
    }
}
