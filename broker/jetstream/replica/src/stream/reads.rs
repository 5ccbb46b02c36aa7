//! Single-message lookups, shared by message get and direct get. They see the stream up to its last stable sequence.

use std::ops::ControlFlow;

use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::{ApiError, MessageSelector};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::subject::{Filter, Filters, InvalidSubject};
use levee_protocol::time::Timestamp;

use crate::stream::Replica;

/// Why a lookup failed.
#[derive(Debug, thiserror::Error)]
pub enum LookupFailed {
    /// The selector's filter is invalid.
    #[error(transparent)]
    Filter(#[from] InvalidSubject),
    /// The disk failed.
    #[error(transparent)]
    Read(#[from] ReadFailed),
}

/// Refuses gets at a fenced stream: the site that took over has newer messages, and may lack some of these.
pub fn check_not_fenced(replica: &Replica) -> Result<(), ApiError> {
    replica
        .read(|machine, _| machine.site().fenced_by().and_then(|_| machine.role_error()))
        .map_or(Ok(()), Err)
}

/// The selector's filter; `None` matches everything.
pub fn filters(selector: &MessageSelector<'_>) -> Result<Option<Filter>, InvalidSubject> {
    match selector {
        MessageSelector::Seq(_) | MessageSelector::NextFrom(_, "") | MessageSelector::NextAt(_, "") => {
            Ok(None)
        }
        MessageSelector::Last(filter)
        | MessageSelector::NextFrom(_, filter)
        | MessageSelector::NextAt(_, filter) => Filter::parse(filter).map(Some),
    }
}

/// A lookup of one message that skips expired ones. It takes short steps, between which the stream may change.
pub struct Lookup<'a> {
    selector: MessageSelector<'a>,
    now: Timestamp,
    /// The last message that matches has expired or is not stable, and the search continues below this sequence.
    before: Option<Seq>,
}

impl<'a> Lookup<'a> {
    /// Looks among all messages that have not expired at `now`.
    pub fn new(selector: MessageSelector<'a>, now: Timestamp) -> Self {
        Self { selector, now, before: None }
    }

    /// Takes the next step. Breaks with the result. A step that fails can be repeated.
    pub fn step(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<ControlFlow<Option<Record>>, LookupFailed> {
        let before = self.before;
        self.advance(machine, view).inspect_err(|_| self.before = before)
    }

    fn advance(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<ControlFlow<Option<Record>>, LookupFailed> {
        if let (None, MessageSelector::Last(filter)) = (self.before, self.selector)
            && machine.has_unstable()
            && machine
                .try_last_for(&Filter::parse(filter)?, view)?
                .is_some_and(|last| !machine.visible_with_expired().may_show(last))
        {
            self.before = Some(machine.stable_seq().next());
        }
        if let (Some(before), MessageSelector::Last(filter)) = (self.before, self.selector) {
            let step = machine.last_unexpired_before(&Filter::parse(filter)?, before, self.now, view)?;
            return Ok(step.map_continue(|before| self.before = Some(before)));
        }
        let portion = view.budgeted(0);
        let found = find_with_expired(machine, &portion, &self.selector);
        if let Some(next) = portion.resume_at()
            && self.continue_from(next)
        {
            return Ok(ControlFlow::Continue(()));
        }
        let expired = match found? {
            Some(record) if is_expired(machine, &record, self.now) => record.seq,
            found => return Ok(ControlFlow::Break(found)),
        };
        if let MessageSelector::Last(_) = self.selector {
            // Within this step: a write in between could remove the message before the expired one.
            self.before = Some(expired);
            return self.advance(machine, view);
        }
        Ok(if self.continue_from(expired.next()) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(None)
        })
    }

    /// Advances a forward search. False if this is not a forward search.
    fn continue_from(&mut self, next: Seq) -> bool {
        let (MessageSelector::NextFrom(_, filter) | MessageSelector::NextAt(_, filter)) = self.selector
        else {
            return false;
        };
        self.selector = MessageSelector::NextFrom(next, filter);
        true
    }
}

/// Replaces each expired message among the last ones of their subjects by the subject's newest unexpired message, if there is
/// one. The result is ascending.
pub fn replace_expired(
    machine: &StreamMachine,
    view: &dyn MessageView,
    last_of_subjects: &[Seq],
    now: Timestamp,
) -> Result<Vec<Seq>, LookupFailed> {
    let mut unexpired = Vec::with_capacity(last_of_subjects.len());
    for (at, seq) in last_of_subjects.iter().copied().enumerate() {
        let found = find_with_expired(machine, view, &MessageSelector::Seq(seq));
        if let Err(LookupFailed::Read(error)) = &found {
            view.load_also(error, last_of_subjects[at + 1..].iter().copied());
        }
        let Some(record) = found? else { continue };
        if !is_expired(machine, &record, now) {
            unexpired.push(seq);
            continue;
        }
        let Ok(subject) = Filter::parse(&record.subject) else { continue };
        let mut before = seq;
        let older = loop {
            match machine.last_unexpired_before(&subject, before, now, view)? {
                ControlFlow::Break(older) => break older,
                ControlFlow::Continue(next) => before = next,
            }
        };
        unexpired.extend(older.map(|record| record.seq));
    }
    unexpired.sort_unstable();
    Ok(unexpired)
}

/// Finds a visible or an [expired](is_expired) message.
pub fn find_with_expired(
    machine: &StreamMachine,
    view: &dyn MessageView,
    selector: &MessageSelector<'_>,
) -> Result<Option<Record>, LookupFailed> {
    let filter = filters(selector)?;
    let visible = machine.visible_with_expired();
    let next = |from: Seq| visible.next_match(&Filters::from_iter(filter.clone()), from, view);
    Ok(match selector {
        MessageSelector::Seq(seq) => visible.get(*seq, view)?,
        MessageSelector::Last(_) => {
            let last = filter.as_ref().map_or(Ok(None), |filter| machine.try_last_for(filter, view))?;
            last.map_or(Ok(None), |seq| visible.get(seq, view))?
        }
        MessageSelector::NextFrom(from, _) => next(*from)?,
        MessageSelector::NextAt(at, _) => next(machine.first_since(*at, view)?)?,
    })
}

/// Whether a message that was just found has expired at `now`.
#[inline]
#[must_use]
pub fn is_expired(machine: &StreamMachine, record: &Record, now: Timestamp) -> bool {
    machine.visible(now).withdrawn(record.seq, &record.borrowed()).is_some()
}
