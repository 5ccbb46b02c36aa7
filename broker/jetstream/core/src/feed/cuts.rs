//! How an origin leads a standby from one of its states to a later one.
//!
//! The origin picks its present state as a [`Cut`], and sends the removals that precede it and the messages that are live in
//! it. A standby that keeps up reaches a cut with every update. One that lags skips the states in between, so it is sent
//! fewer messages than the origin stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::api::erasure::ErasureList;
use levee_protocol::api::site::Role;
use levee_protocol::feed::{Changes, Cut, CutState, StandbyPosition, Sweep, TransactionTable, Update};

use super::removals::RemovalTracker;
use super::retained::{CopyBudget, Retained};
use crate::stream::StreamMachine;
use crate::stream::mirror::Origin;

/// The cuts of one feed.
#[derive(Debug)]
pub(super) struct Cuts {
    removals: RemovalTracker,
    target: Target,
    /// The current update has only removals, and more may follow.
    holds_messages: bool,
    /// How many secure deletes the standby has been sent.
    erasures: u64,
    /// The id of the newest erasure that it has, or gets with `erased`.
    newest_erasure: u64,
    /// Erasures that are sent once it has reached a cut, and so has removed their messages.
    erased: Option<Box<ErasureList>>,
    /// The last [`Cut::origin_removed`] that was sent.
    removed: u64,
    /// `None` if the cuts have no state.
    state: Option<SentState>,
    transactions: SentTransactions,
    /// Those of the last cut that was picked.
    sweeps: Vec<Sweep>,
    pub(super) budget: Arc<CopyBudget>,
}

/// The origin's state at the last cut that it has picked.
#[derive(Debug, Default)]
struct SentState {
    sources: BTreeMap<String, Origin>,
    last_msg_id: String,
}

impl SentState {
    /// What has changed, if a new cut is picked now. Otherwise the state of the pending cut again.
    fn next(&mut self, machine: &StreamMachine, picks_cut: bool) -> CutState {
        let mut sources = Vec::new();
        if picks_cut {
            let carried = machine.carried();
            for (key, position) in carried.sources.iter() {
                if self.sources.get(key) != Some(position) {
                    self.sources.insert(key.clone(), position.clone());
                    sources.push(machine.source_position(key.clone()));
                }
            }
            carried.last_msg_id.clone_into(&mut self.last_msg_id);
        }
        CutState { sources, last_msg_id: self.last_msg_id.clone() }
    }
}

/// The origin's open transactions at the last cut that it has picked.
#[derive(Debug, Default)]
struct SentTransactions {
    /// The last sequence of that cut.
    through: u64,
    /// Without any ranges, since the standby has them.
    table: Option<TransactionTable>,
}

impl SentTransactions {
    fn are_current(&self, machine: &StreamMachine) -> bool {
        let Some(table) = &self.table else { return machine.transactions_version() == 0 };
        // The version counts neither further records, nor the end of a long abort.
        let is_unchanged = || {
            self.through == machine.last_seq().0 && table.open.len() == machine.open_transactions().count()
        };
        table.version == machine.transactions_version() && (table.open.is_empty() || is_unchanged())
    }

    /// Picks a new cut, and returns its table if that may differ from the last one.
    fn pick(&mut self, machine: &StreamMachine) -> Option<TransactionTable> {
        if self.are_current(machine) {
            return None;
        }
        let since = std::mem::replace(&mut self.through, machine.last_seq().0);
        self.table = machine.site().transaction_table(self.through);
        machine.site().transaction_table(since)
    }
}

/// Where the standby is once it has stored all that was sent.
#[derive(Debug)]
enum Target {
    /// It is at a cut.
    Reached,
    /// It is between cuts, and the next one is not chosen yet.
    Open,
    /// It lacks these messages of a cut.
    Ahead(Arc<Retained>),
}

impl Cuts {
    pub(super) fn new(machine: &StreamMachine, position: &StandbyPosition) -> Self {
        Self {
            removals: RemovalTracker::new(machine, position),
            target: Target::Open,
            holds_messages: false,
            erasures: position.erasures,
            newest_erasure: position.newest_erasure,
            erased: None,
            removed: 0,
            // A standby that is between cuts itself has no state that matches its messages.
            state: (machine.site().role() != Role::Standby).then(SentState::default),
            transactions: SentTransactions::default(),
            sweeps: Vec::new(),
            budget: Arc::default(),
        }
    }

    /// Whether the feed can go on now. A standby between two cuts does not know which of its records are committed, so its
    /// own standbys wait until it is at one.
    pub(super) fn may_advance(&mut self, machine: &StreamMachine) -> bool {
        machine.site().transactions_known_through().is_none() || self.ahead().is_some()
    }

    /// Decides whether the messages from `next_seq` on wait for a backlog of removals. If they overtook those that made room
    /// for them, a promotion would evict other messages.
    pub(super) fn hold_messages(&mut self, machine: &StreamMachine, next_seq: u64) -> bool {
        self.holds_messages = self.ahead().is_none()
            && machine.site().evicts_by_size()
            && self.removals.exceed_update(machine, next_seq);
        self.holds_messages
    }

    fn lacks_transactions(&self, machine: &StreamMachine) -> bool {
        !self.transactions.are_current(machine)
    }

    fn lacks_erasures(&self, machine: &StreamMachine) -> bool {
        self.erased.is_some() || self.newest_erasure != machine.carried().erasures.newest()
    }

    /// Takes the erasures that precede a cut whose removals have all been sent.
    fn pick_erasures(&mut self, machine: &StreamMachine) {
        let erasures = machine.carried().erasures;
        if self.newest_erasure != erasures.newest() && self.erased.is_none() {
            self.erased = Some(Box::new(erasures.after(self.newest_erasure)));
            self.newest_erasure = erasures.newest();
        }
    }

    /// Whether the cuts carry the positions in the sources.
    pub(super) fn sends_state(&self) -> bool {
        self.state.is_some()
    }

    /// The unsent part of the cut, and its last sequence. A cut that can no longer be reached is abandoned.
    pub(super) fn ahead(&mut self) -> Option<(Arc<Retained>, u64)> {
        let Target::Ahead(retained) = &self.target else { return None };
        let ahead = retained.last().map(|last| (Arc::clone(retained), last));
        if ahead.is_none() {
            self.target = Target::Open;
        }
        ahead
    }

    /// Whether the standby is at a cut once it has stored all that was sent.
    pub(super) fn is_reached(&self) -> bool {
        matches!(self.target, Target::Reached)
    }

    /// Whether the standby has been sent every removal, and is at a cut.
    pub(super) fn is_complete(&self, machine: &StreamMachine) -> bool {
        self.is_reached()
            && !(self.removals.has_acked(machine) || self.removals.has_removed(machine))
            && !self.lacks_transactions(machine)
            && !self.lacks_erasures(machine)
    }

    /// Whether removals are waiting that did not fit into the last update.
    pub(super) fn has_backlog(&self, machine: &StreamMachine) -> bool {
        let is_ahead = matches!(self.target, Target::Ahead(_));
        self.removals.has_acked(machine) || (!is_ahead && self.removals.has_removed(machine))
    }

    /// Adds the removals to an update that has its messages. Unless `is_due`, it adds none that would cost the standby a log
    /// entry of their own.
    pub(super) fn advance(
        &mut self,
        machine: &StreamMachine,
        update: &mut Update,
        changes: &mut Changes,
        is_due: bool,
    ) {
        let (from, through) = (update.answer.from, update.answer.through);
        let (ahead, is_reached) = (self.ahead(), self.is_reached());
        changes.erased = self.erased.take_if(|_| is_reached);
        let mut seq = ahead.as_ref().map_or_else(|| machine.last_seq().0, |(_, last)| *last);
        // An expired message stays on the standby until its delete marker follows, or a promotion writes that marker.
        // The end of a transaction is due at once, because zero-loss mode waits for it.
        let is_due = (is_due && !machine.has_pending_markers())
            || self.lacks_transactions(machine)
            || self.holds_messages;
        if is_reached && through < from && !is_due {
            return;
        }
        let (acked, mut removals) = (self.removals.acked(machine, from), None);
        if ahead.is_none() {
            removals = self.removals.removed(machine, from);
            changes.erasures = machine
                .site()
                .erasures_since(std::mem::replace(&mut self.erasures, machine.site().erasure_count()))
                .map(Box::new);
            if self.holds_messages || self.removals.has_removed(machine) {
                seq = Cut::OPEN;
            } else if !self.removals.has_acked(machine) {
                self.pick_erasures(machine);
            }
        }
        // Plain appends lead from one cut to the next implicitly.
        let has_gaps = update.answer.seqs.len() as u64 != (through + 1).saturating_sub(from);
        let is_plain = is_reached && seq <= through && !has_gaps;
        // Acked messages are not kept for a cut, so a gap can be a removal of which the standby has not been told.
        let origin_removed = machine.removed();
        let continues = ahead.is_some() && !(has_gaps && origin_removed > self.removed);
        let state = self.state.as_mut().map(|sent| sent.next(machine, ahead.is_none()));
        let changed = if ahead.is_none() { self.transactions.pick(machine) } else { None };
        let has_other_sweeps =
            ahead.is_none() && std::mem::replace(&mut self.sweeps, machine.sweeps()) != self.sweeps;
        let has_moved = changed.is_some()
            || has_other_sweeps
            || state.as_ref().is_some_and(|state| !state.sources.is_empty());
        if has_moved || !((continues || is_plain) && removals.is_none() && acked.is_empty()) {
            let removals = removals.unwrap_or_default();
            let transactions = changed.or_else(|| self.transactions.table.clone()).map(Box::new);
            let sweeps = self.sweeps.clone();
            update.cut = Some(Cut { seq, removals, acked, origin_removed, state, transactions, sweeps });
            self.removed = origin_removed;
        }
        self.target = match ahead {
            _ if seq == Cut::OPEN => Target::Open,
            _ if seq <= through => Target::Reached,
            Some((retained, _)) => Target::Ahead(retained),
            None => {
                let retained = Arc::new(Retained::new(through + 1, seq, Arc::clone(&self.budget)));
                machine.site().journal().retain_for(&retained);
                Target::Ahead(retained)
            }
        };
    }
}
