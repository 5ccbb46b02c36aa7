//! The decisions of `levee site`: which streams change their roles, in which order, and which step is next. See
//! broker/design/failover.md.
//!
//! Nothing here does I/O. The commands and the simulation read the sites, call these functions, and send the requests.
//!
//! | module | decides |
//! |---|---|
//! | [`view`] | which streams a selection means, given their partitions |
//! | [`copies`] | how two copies of a stream relate |
//! | `contents` | whether they hold the same messages |
//! | [`topology`] | which streams must move together, and their order |
//! | [`protect`] | which streams get standbys |
//! | [`drill`] | whether a promotion would work now |
//! | [`switchover`] | what is left to do for each stream, and the next requests |
//! | [`promote`] | which standbys an unplanned failover promotes |
//! | [`loss`] | whether it may lose acknowledged messages |
//! | [`rejoin`] | which streams become standbys |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod contents;
pub mod copies;
pub mod drill;
pub mod loss;
pub mod promote;
pub mod protect;
pub mod rejoin;
pub mod switchover;
pub mod topology;
pub mod view;

pub use self::topology::Topology;
pub use self::view::{Selection, SiteView};

/// A selected stream that a command does not act on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeftOut {
    /// Its name.
    pub stream: String,
    /// What that means for the command.
    pub kind: LeftOutKind,
    /// The reason, for the operator.
    pub detail: String,
}

/// What it means that a stream is left out.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LeftOutKind {
    /// It is in the state that the command would give it.
    Unchanged,
    /// The command succeeds without it.
    Skipped,
    /// The command fails.
    Failed,
}

impl LeftOut {
    fn new(stream: &str, kind: LeftOutKind, detail: impl Into<String>) -> Self {
        Self { stream: stream.to_owned(), kind, detail: detail.into() }
    }

    /// A stream that the command does not apply to. That is a failure only if it was named.
    fn not_applicable(stream: &str, selection: Selection<'_>, detail: String) -> Self {
        let kind = if selection == Selection::All { LeftOutKind::Skipped } else { LeftOutKind::Failed };
        Self::new(stream, kind, detail)
    }
}
