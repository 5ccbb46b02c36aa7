//! Decides where filters are evaluated. A little work is done in the caller's task, and the rest on a blocking thread, so
//! that no filter delays the runtime's other tasks.

use levee_events::budget::{Budget, Exhausted};
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;

use crate::turns::{Turns, cores};

/// The work that a task may do on a page of events: about 0.2 ms.
const INLINE_UNITS: usize = 128 << 10;

/// The threads for costly filters.
pub(crate) struct FilterThreads(Turns);

/// Filters to evaluate, and the results so far.
pub(crate) trait Evaluation: Send + 'static {
    /// Continues where the last call ran out of budget.
    fn resume(&mut self, budget: &Budget) -> Result<(), Exhausted>;

    /// The size of the largest event's data.
    fn data_bytes(&self) -> usize;
}

impl Default for FilterThreads {
    fn default() -> Self {
        Self(Turns::new(cores().max(2)))
    }
}

impl FilterThreads {
    /// Evaluates until the work is done or the budget for one event is spent.
    pub(crate) async fn run<E: Evaluation>(
        &self,
        account: &AccountName,
        mut evaluation: E,
    ) -> (E, Result<(), Exhausted>) {
        if evaluation.resume(&Budget::new(INLINE_UNITS)).is_ok() {
            tokio::task::coop::consume_budget().await;
            return (evaluation, Ok(()));
        }
        let turn = self.0.take(account).await;
        let on_thread = tasks::offload(move || {
            // The thread holds the turn, because it goes on if the caller is cancelled.
            let _turn = turn;
            let outcome = evaluation.resume(&Budget::for_event(evaluation.data_bytes()));
            (evaluation, outcome)
        });
        match on_thread.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(done) => done,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and drops this task next.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

/// The work that a dispatcher may do on one event as it arrives. It covers an ordinary filter on 4 KiB of data.
pub(crate) fn budget_on_arrival(data_bytes: usize) -> Budget {
    Budget::new(4096 + 8 * data_bytes.min(4096))
}
