//! Both ends of the [feed](levee_protocol::feed) from an origin to a mirror in another site.
//!
//! | file | is |
//! |---|---|
//! | `sender` | the origin's end: what to send next, within the reader's credit |
//! | `changes` | what the origin sends to a standby besides messages |
//! | `cuts`, `removals` | the states of the origin that a standby passes through, and the removals that lead to each |
//! | `lease` | how far the origin may send, and when it renews a standby's lease |
//! | `retained` | copies of the messages of a cut that the origin removes before they are sent |
//! | `reader` | the reader's end: order, credit, merging small updates, and its delay |
//! | [`standby`] | what a standby subscribes with, and the blocks that it makes of an update |
//! | [`seed`] | how a rejoined standby copies locally what it had before |
//! | [`rejoin`] | whether a stream can rejoin in place |
//! | `writers` | which of two sites may write to a name |

mod changes;
mod cuts;
mod lease;
mod reader;
pub mod rejoin;
mod removals;
pub(crate) mod retained;
pub mod seed;
mod sender;
pub mod standby;
pub mod writers;

#[cfg(test)]
mod tests;

use levee_protocol::api::ApiError;
use levee_protocol::api::site::stop_reason::{RECREATED, REJOIN};

pub use reader::{Delay, FeedReader, OutOfOrder};
pub use retained::CopyBudget;
pub use sender::{FeedSender, Next};

/// The origin is not the stream that the standby is a copy of.
pub(crate) fn another_stream() -> ApiError {
    ApiError::replication_refused(format_args!(
        "the origin is another stream than this standby has copied: it was {RECREATED}, or restored. Promote or delete the \
         standby, or run `{REJOIN}`"
    ))
}
