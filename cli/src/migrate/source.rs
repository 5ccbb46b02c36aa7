//! What the rounds of a migration need from the system that it copies.

use std::time::Duration;

use tokio::time::Instant;

use super::report::StreamReport;
use crate::progress::{Progress, Unit};

/// How long one stream copies or verifies before the others get a turn.
pub(super) const TURN: Duration = Duration::from_secs(5);

/// How much a turn does.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Depth {
    /// Copies messages, removals and consumers.
    Copy,
    /// Also compares the messages.
    Verify,
    /// Also copies the exact state of consumers and sources, and compares the counts. The source must be idle.
    Final,
}

/// What a turn achieved, relative to the source's state at its start.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Reached {
    Behind,
    Copied,
    Verified,
    Promoted,
    /// The source no longer has the stream.
    Deleted,
}

/// Since when clients have left a stream of the source alone.
#[derive(Clone)]
pub(super) struct Activity {
    /// When the latest reading began.
    pub(super) at: Instant,
    /// When a change was last noticed, or the stream first seen.
    pub(super) changed_at: Instant,
    /// What that change was.
    pub(super) change: Option<String>,
}

impl Activity {
    /// After the first reading, which began at this time.
    pub(super) fn new(at: Instant) -> Self {
        Self { at, changed_at: Instant::now(), change: None }
    }

    /// After a further reading.
    pub(super) fn next(&self, at: Instant, change: Option<String>) -> Self {
        if change.is_some() { Self { change, ..Self::new(at) } } else { Self { at, ..self.clone() } }
    }
}

pub(super) trait Source {
    /// What the progress of the copy counts.
    const UNIT: Unit;

    type Transfer<'a>: Transfer
    where
        Self: 'a;

    /// The streams that the target should have now. Called before each round, and before the copies observe again.
    async fn survey(&self) -> anyhow::Result<Vec<String>>;

    fn transfer(&self, stream: &str) -> Self::Transfer<'_>;
}

/// The copy of one stream.
pub(super) trait Transfer {
    fn name(&self) -> &str;

    fn reached(&self) -> Reached;

    /// `None` while the source is not known to have the stream.
    fn activity(&self) -> Option<&Activity>;

    /// Brings the standby up to the source's state, for about one [`TURN`].
    async fn turn(&mut self, depth: Depth, progress: &Progress) -> anyhow::Result<()>;

    /// Reads the source's state again.
    async fn observe(&mut self) -> anyhow::Result<()>;

    /// Makes the copy an ordinary stream, with the positions of its consumers.
    async fn promote(&mut self) -> anyhow::Result<()>;

    /// Deletes the temporary consumers.
    async fn close(&mut self);

    /// Why reads are slower than they could be, if that is new.
    fn take_fallback(&mut self) -> Option<String>;

    /// False for a stream that an earlier run has cut over.
    fn is_copied_by_this_run(&self) -> bool;

    /// How many sequences the source has beyond the copy, or beyond the cut-over.
    fn lag(&self) -> u64;

    fn report(&self) -> StreamReport;

    /// What the operator should know after the cut-over.
    fn warnings(&self) -> Vec<String>;

    /// After a final turn: a warning for each consumer that repeats finished messages, or may skip pending ones.
    fn repeats(&self) -> &[String] {
        &[]
    }

    /// The streams that should be promoted before this one.
    fn origins(&self) -> Vec<&str> {
        Vec::new()
    }

    /// Whether the source was seen unchanged over this time.
    fn is_idle_for(&self, time: Duration) -> bool {
        self.activity().is_some_and(|seen| seen.at.saturating_duration_since(seen.changed_at) >= time)
    }
}
