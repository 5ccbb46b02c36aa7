//! The delay of syncs or of packets, and a logical clock that counts how many of them happen in turn.
//!
//! An operation's depth is one more than that of the deepest operation that had ended when it began. If a call waits for `n`
//! operations in turn, it therefore sees a depth of at least `n`, at any speed of the machine. Background work, or a stall that
//! separates two concurrent operations, can only add to that. So the lowest count of several attempts is an upper bound.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::wait::PATIENCE;

/// How long one kind of operation takes, and how many have happened in turn.
#[derive(Debug, Default)]
pub struct Delay {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    length: Duration,
    in_flight: usize,
    /// The number of the current count.
    epoch: u64,
    has_begun: bool,
    depth: u32,
}

/// An operation in flight.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) length: Duration,
    epoch: u64,
    depth: u32,
}

impl Delay {
    /// Sets the time of the operations that begin from now on.
    pub fn set(&self, length: Duration) {
        self.state().length = length;
    }

    /// Runs `call`, and returns the length of the longest chain of operations that began and ended in turn meanwhile.
    pub(crate) fn count(&self, call: impl FnOnce() -> Result<()>) -> Result<u32> {
        let mut state = self.state();
        *state = State { epoch: state.epoch + 1, has_begun: false, depth: 0, ..*state };
        drop(state);
        call()?;
        Ok(self.state().depth)
    }

    /// Waits until an operation has begun during the current count.
    pub(crate) fn wait_until_begun(&self) -> Result<()> {
        self.wait_until("an operation begins", |state| state.has_begun)
    }

    /// Waits until no operation is in flight.
    pub(crate) fn wait_until_idle(&self) -> Result<()> {
        self.wait_until("all operations end", |state| state.in_flight == 0)
    }

    pub(super) fn begin(&self) -> Operation {
        let mut state = self.state();
        state.in_flight += 1;
        if !std::mem::replace(&mut state.has_begun, true) {
            self.changed.notify_all();
        }
        Operation { length: state.length, epoch: state.epoch, depth: state.depth + 1 }
    }

    /// Must be called before a server can see that the operation has ended.
    pub(super) fn end(&self, operation: Operation) {
        let mut state = self.state();
        state.in_flight -= 1;
        if operation.epoch == state.epoch {
            state.depth = state.depth.max(operation.depth);
        }
        if state.in_flight == 0 {
            self.changed.notify_all();
        }
    }

    fn wait_until(&self, what: &str, holds: impl Fn(&State) -> bool) -> Result<()> {
        let waited = self.changed.wait_timeout_while(self.state(), PATIENCE, |state| !holds(state));
        ensure!(
            !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out(),
            "waited {PATIENCE:?} for: {what}"
        );
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter begins an operation, and its capital ends it. The count starts at the bar.
    fn check(script: &str, expected: u32) {
        let delay = Delay::default();
        let mut in_flight = std::collections::BTreeMap::new();
        let mut play = |part: &str| {
            for step in part.chars() {
                match in_flight.remove(&step.to_ascii_lowercase()) {
                    Some(operation) => delay.end(operation),
                    None => in_flight.extend([(step, delay.begin())]),
                }
            }
            Ok(())
        };
        let (before, during) = script.split_once('|').unwrap();

        play(before).unwrap();

        assert_eq!(delay.count(|| play(during)).unwrap(), expected, "{script}");
    }

    #[test]
    fn operations_count_only_when_they_follow_each_other() {
        check("|", 0);
        check("|aAbB", 2);
        check("|abAB", 1);
        check("|abBcCA", 2);
    }

    #[test]
    fn operations_that_reach_beyond_the_call_do_not_count() {
        check("aAb|BcC", 1);
        check("|aAb", 1);
    }
}
