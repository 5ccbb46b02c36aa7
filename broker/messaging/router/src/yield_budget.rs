//! Hot path: how long a task processes one client's or peer's input before it yields. Copies and lookups are
//! counted; an occasional clock read covers all other slow work.

use std::time::Duration;

use levee_runtime::clock;

/// The work that a task has done since it last yielded.
#[derive(Debug, Default)]
pub struct YieldBudget {
    /// Ops, message copies and subscriptions examined.
    work: usize,
    /// Ops since the last clock read.
    untimed: u32,
    /// [`clock::ticks`] at the first clock read; 0 before that.
    timed_from: u64,
}

impl YieldBudget {
    /// Counts an op with its copies and lookups. Returns whether the task should yield.
    #[inline]
    pub fn should_yield_after(&mut self, work: usize) -> bool {
        self.work += 1 + work;
        self.untimed += 1;
        self.work > WORK_MAX || (self.untimed >= UNTIMED_MAX && self.is_time_up())
    }

    /// Whether the task should yield by elapsed time alone, after a rare or possibly slow op.
    pub fn is_time_up(&mut self) -> bool {
        self.untimed = 0;
        let now = clock::ticks();
        if self.timed_from == 0 {
            self.timed_from = now.max(1);
        }
        Duration::from_nanos(now.saturating_sub(self.timed_from)) > LENGTH_MAX
    }
}

/// With many subscribers a few messages can be long work.
const WORK_MAX: usize = 32 << 10;
/// The cost of a rare op with unbounded work: the task yields after it.
pub const FULL_BUDGET: usize = WORK_MAX;
const LENGTH_MAX: Duration = Duration::from_millis(2);
/// This many messages cost much more than a clock read.
const UNTIMED_MAX: u32 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_yields_after_much_work_or_much_time() {
        let mut turn = YieldBudget::default();
        assert!(!turn.should_yield_after(WORK_MAX - 1));
        assert!(turn.should_yield_after(0));

        let mut turn = YieldBudget::default();
        assert!(!turn.is_time_up());
        tokio::time::advance(Duration::from_secs(3600)).await;
        let until_noticed = (1..).find(|_| turn.should_yield_after(0));
        assert_eq!(until_noticed, Some(UNTIMED_MAX));
    }
}
