//! Backoff for a leader's work on the tier, and the failures that stream info shows meanwhile.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use levee_replica::stream::Replica;
use levee_runtime::backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));

/// The kinds of work. Each backs off by itself, so that one that fails does not hold up the others.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Work {
    Upload,
    Rewrite,
    Delete,
    Collect,
    Read,
}

impl Work {
    const fn action(self) -> &'static str {
        match self {
            Self::Upload => "upload messages",
            Self::Rewrite => "rewrite an object",
            Self::Delete => "delete objects",
            Self::Collect => "collect orphaned objects",
            Self::Read => "read messages",
        }
    }
}

/// The last error of each kind of work that is failing.
#[derive(Default)]
pub(super) struct Failures(Mutex<BTreeMap<Work, String>>);

impl Failures {
    /// Only the first failure in a row is logged.
    pub(super) fn record(&self, work: Work, replica: &Replica, error: impl Display) {
        let error = format!("can not {}: {error}", work.action());
        if self.0.lock().insert(work, error.clone()).is_none() {
            tracing::warn!("tiered stream '{}' {error}", replica.assignment().config.name);
        }
    }

    fn clear(&self, work: Work, replica: &Replica) {
        if self.0.lock().remove(&work).is_some() {
            tracing::info!(
                "tiered stream '{}' can {} again",
                replica.assignment().config.name,
                work.action()
            );
        }
    }

    pub(super) fn describe(&self, is_wanted: impl Fn(Work) -> bool) -> String {
        let failures = self.0.lock();
        let wanted = failures.iter().filter(|(work, _)| is_wanted(**work));
        wanted.map(|(_, error)| error.as_str()).collect::<Vec<_>>().join("; ")
    }
}

/// When one kind of work may run next.
pub(super) struct Retry {
    work: Work,
    backoff: Backoff,
    not_before: Instant,
}

impl Retry {
    pub(super) fn new(work: Work) -> Self {
        Self { work, backoff: BACKOFF, not_before: Instant::now() }
    }

    /// The end of the current backoff, if there is one.
    pub(super) fn pending(&self) -> Option<Instant> {
        (Instant::now() < self.not_before).then_some(self.not_before)
    }

    /// Records the result of an attempt. A failure starts a backoff.
    pub(super) fn record<T>(
        &mut self,
        failures: &Failures,
        replica: &Replica,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        match result {
            Ok(value) => {
                self.backoff = BACKOFF;
                failures.clear(self.work, replica);
                Some(value)
            }
            Err(error) => {
                self.not_before = Instant::now() + self.backoff.next_delay();
                failures.record(self.work, replica, error);
                None
            }
        }
    }
}
