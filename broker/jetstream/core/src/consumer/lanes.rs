//! Hot path: the deferred messages of a consumer by key and level, and whose turn it is (broker/design/consumers.md).
//!
//! This is an index that only the leader has. The ledger stores which messages are deferred, and a new leader or a changed option
//! sorts them again. So a queue may still list a message that the stream has removed, until that reaches its front.

mod outlines;
mod queue;
mod rule;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Range;

use levee_protocol::ids::Seq;

pub(crate) use self::outlines::Outlines;
use self::queue::Queue;
use self::rule::SLOTS_PER_FREE;
pub(crate) use self::rule::{LaneId, Rule};
use crate::stream::index::chunked::ChunkedVec;
use crate::stream::index::seq_set::SeqSet;
use crate::threshold::Threshold;

/// The most lanes with a backlog. At the limit, later messages wait in the stream's order.
const LANES_MAX: Threshold<usize> = Threshold::new("lanes.max", 1 << 20, 2);
/// A keyed consumer reads ahead until it can choose among this many messages, so that unique keys cost no memory.
pub(crate) const CHOICE: Threshold<u64> = Threshold::new("lanes.choice", 256, 1);

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    pub(crate) rule: Rule,
    /// The lanes that have a backlog or a message in flight, and vacant ones.
    slots: ChunkedVec<Lane>,
    vacant: Vec<u32>,
    by_id: BTreeMap<LaneId, u32>,
    /// The lanes that may deliver, the next one first.
    turns: BTreeSet<Turn>,
    last_turn: u64,
    /// The slot of each message in flight.
    flights: BTreeMap<Seq, u32>,
    /// The number of lanes with a backlog.
    backlogged: usize,
    /// The total length of the queues.
    queued: u64,
    /// Whether the last delivery was a redelivery.
    pub(crate) has_redelivered: bool,
    /// The sequences that this round of redeliveries has yet to pass. Its end is fixed, so that new failures cannot prolong it.
    pub(crate) round: Range<Seq>,
}

#[derive(Debug, Default)]
pub(crate) struct Lane {
    pub(crate) id: LaneId,
    pub(crate) in_flight: u32,
    queue: Queue,
    /// When it appeared, or last delivered.
    turn: u64,
}

/// Ordered by its fields.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Turn {
    level: u8,
    in_flight: u32,
    number: u64,
    slot: u32,
}

impl Lane {
    pub(crate) fn backlog(&self) -> u64 {
        self.queue.len()
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = Seq> {
        self.queue.iter()
    }

    /// Its place among the lanes, if it may deliver. Messages without a key never wait for each other.
    fn place(&self, slot: u32, rule: &Rule) -> Option<Turn> {
        let first = self.queue.first()?;
        let is_blocked = (rule.is_exclusive && self.id.has_key() && self.in_flight > 0)
            || rule.in_flight_max.is_some_and(|max| self.in_flight >= max);
        let in_flight = if rule.is_exclusive { 0 } else { self.in_flight };
        let number = if rule.is_oldest_first { first.0 } else { self.turn };
        (!is_blocked).then(|| Turn { level: self.id.level(), in_flight, number, slot })
    }
}

impl Lanes {
    pub(crate) fn new(rule: Rule) -> Self {
        Self { rule, ..Self::default() }
    }

    /// Adds a deferred message.
    pub(crate) fn add(&mut self, seq: Seq, id: LaneId, deferred: &SeqSet) {
        let slot = self.slot_of(id);
        self.edit(slot, |lane| {
            // A lane that gets no turn must not grow with the messages that limits remove.
            for _ in 0..2 {
                if lane.queue.first().is_some_and(|first| !deferred.contains(first)) {
                    lane.queue.pop();
                }
            }
            lane.queue.insert(seq);
        });
    }

    /// Adds a message that was delivered before these lanes existed.
    pub(crate) fn add_in_flight(&mut self, seq: Seq, id: LaneId) {
        let slot = self.slot_of(id);
        self.flights.insert(seq, slot);
        self.edit(slot, |lane| lane.in_flight += 1);
    }

    /// The first message of each lane that may deliver, in the order of their turns.
    pub(crate) fn heads(&self) -> impl Iterator<Item = Seq> {
        self.turns.iter().filter_map(|turn| self.slots[turn.slot as usize].queue.first())
    }

    /// The first of the [heads](Self::heads).
    pub(crate) fn head(&self) -> Option<Seq> {
        self.slots[self.turns.first()?.slot as usize].queue.first()
    }

    /// Records the delivery of the [head](Self::head).
    pub(crate) fn deliver_head(&mut self) {
        let (Some(seq), Some(&Turn { slot, .. })) = (self.head(), self.turns.first()) else { return };
        self.flights.insert(seq, slot);
        self.last_turn += 1;
        let turn = self.last_turn;
        self.edit(slot, |lane| {
            lane.queue.pop();
            (lane.in_flight, lane.turn) = (lane.in_flight + 1, turn);
        });
    }

    /// Drops up to `max` messages that do not wait any more from the front of the next lane. Returns their number.
    pub(crate) fn trim_next(&mut self, max: u64, waits: impl Fn(Seq) -> bool) -> u64 {
        let slot = self.turns.first().map(|turn| turn.slot);
        slot.and_then(|slot| self.trim(slot, max, waits)).unwrap_or(0)
    }

    /// Does the same in any slot. `None` behind the last one.
    pub(crate) fn trim(&mut self, slot: u32, max: u64, waits: impl Fn(Seq) -> bool) -> Option<u64> {
        let mut dropped = 0;
        if self.slots.get(slot as usize)?.queue.first().is_some_and(|first| !waits(first)) {
            self.edit(slot, |lane| {
                while dropped < max && lane.queue.first().is_some_and(|first| !waits(first)) {
                    lane.queue.pop();
                    dropped += 1;
                }
            });
        }
        Some(dropped)
    }

    /// Ends the flight of a message that is settled, dead, exhausted or removed.
    pub(crate) fn close(&mut self, seq: Seq) {
        if let Some(slot) = self.flights.remove(&seq) {
            self.edit(slot, |lane| lane.in_flight -= 1);
        }
    }

    /// Whether an unacked message may be redelivered. A restore revives dead letters, so an exclusive key can have several.
    pub(crate) fn may_redeliver(&self, seq: Seq) -> bool {
        let Some(slot) = self.flights.get(&seq).filter(|_| self.rule.is_exclusive) else { return true };
        let lane = &self.slots[*slot as usize];
        lane.in_flight == 1 || !lane.id.has_key() || self.flights.range(..seq).all(|(_, other)| other != slot)
    }

    /// Whether the [head](Self::head) goes before this redelivery. The two alternate, or a lane whose messages keep failing would
    /// get every delivery.
    pub(crate) fn overtakes(&self, redelivery: Seq) -> bool {
        self.has_redelivered
            && self.rule.compares_all()
            && self.turns.first().is_some_and(|turn| self.flights.get(&redelivery) != Some(&turn.slot))
    }

    /// Whether the [head](Self::head) may have one of the free slots. Jobs that get no answer keep theirs, so a lane leaves some.
    pub(crate) fn may_take_slot(&self, taken: u64, free: u64) -> bool {
        // Delayed messages are in flight without a slot.
        let held = self.turns.first().map_or(0, |turn| taken.min(turn.in_flight.into()));
        held < free.saturating_mul(SLOTS_PER_FREE.into())
    }

    /// Whether further messages need not, or must not, be added now.
    pub(crate) fn has_enough(&self) -> bool {
        if self.rule.compares_all() {
            return self.backlogged >= LANES_MAX.get();
        }
        if self.rule.is_oldest_first {
            return !self.turns.is_empty();
        }
        let keyless = self.by_id.get(&LaneId::default()).map(|slot| self.slots[*slot as usize].backlog());
        self.turns.len() as u64 + keyless.unwrap_or(0).saturating_sub(1) >= CHOICE.get()
    }

    pub(crate) fn num_backlogged(&self) -> u64 {
        self.backlogged as u64
    }

    pub(crate) fn num_queued(&self) -> u64 {
        self.queued
    }

    /// Up to `count` lanes with the largest backlogs, in any order.
    pub(crate) fn largest(&self, count: usize) -> impl Iterator<Item = &Lane> {
        let mut largest = BinaryHeap::<Reverse<(u64, usize)>>::new();
        for (slot, lane) in self.slots.iter().enumerate() {
            let least = largest.peek().filter(|_| largest.len() >= count).map_or(0, |Reverse((len, _))| *len);
            if lane.backlog() > least {
                largest.push(Reverse((lane.backlog(), slot)));
                if largest.len() > count {
                    largest.pop();
                }
            }
        }
        largest.into_iter().map(|Reverse((_, slot))| &self.slots[slot])
    }

    fn slot_of(&mut self, id: LaneId) -> u32 {
        *self.by_id.entry(id).or_insert_with(|| {
            let slot = self.vacant.pop().unwrap_or_else(|| {
                self.slots.push(Lane::default());
                u32::try_from(self.slots.len() - 1).expect("so many lanes would not fit into memory")
            });
            self.last_turn += 1;
            self.slots[slot as usize] = Lane { id, turn: self.last_turn, ..Lane::default() };
            slot
        })
    }

    /// Changes a lane, and all that derives from it.
    fn edit(&mut self, slot: u32, change: impl FnOnce(&mut Lane)) {
        let (lane, rule) = (&mut self.slots[slot as usize], &self.rule);
        let (place, backlog) = (lane.place(slot, rule), lane.backlog());
        change(lane);
        let moved = lane.place(slot, rule);
        if moved != place {
            if let Some(place) = place {
                self.turns.remove(&place);
            }
            self.turns.extend(moved);
        }
        self.queued = self.queued + lane.backlog() - backlog;
        self.backlogged = self.backlogged + usize::from(lane.backlog() > 0) - usize::from(backlog > 0);
        if lane.backlog() == 0 && lane.in_flight == 0 {
            self.by_id.remove(&std::mem::take(lane).id);
            self.vacant.push(slot);
        }
        if self.by_id.is_empty() {
            (self.slots, self.vacant) = (ChunkedVec::default(), Vec::new());
        }
    }
}
