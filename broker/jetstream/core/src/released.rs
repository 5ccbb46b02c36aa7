//! Released functions that name the legacy [`StreamCommand`] or [`MetaCommand`]. Levee itself calls the ones that they wrap.
//! Also the conversions between [`ReadFailed`] and its copy.

use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::time::Timestamp;

use crate::meta::{MetaMachine, MetaReply};
use crate::mirror::readers;
use crate::stream::{MessageView, Outcome, ReadError, ReadFailed, StreamMachine};

impl MetaMachine {
    /// Applies one committed command.
    pub fn apply(&mut self, log_index: u64, command: &MetaCommand) -> MetaReply {
        self.apply_command(log_index, &command.to_entry())
    }
}

impl StreamMachine {
    /// Applies one committed command. `log_index` is its log index, which also identifies anything it creates.
    ///
    /// It records no terms and no leases, because the caller supplies neither Raft terms nor renewals.
    pub fn apply(
        &mut self,
        log_index: u64,
        command: &StreamCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        self.apply_command(log_index, &command.to_entry(), view)
    }
}

/// Returns the next command that the origin must apply to track a reader before it responds, or `None` if it is up to date.
/// Applying the command can make another one necessary.
pub fn tracking_command(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
    now: Timestamp,
) -> Result<Option<StreamCommand>, ReadFailed> {
    Ok(readers::tracking_entry(machine, view, request, now)?.and_then(StreamCommand::from_entry))
}

/// Returns the command that registers a reader before the origin leaves limits retention, under which it tracks no readers.
pub fn preregister_command(
    machine: &StreamMachine,
    view: &dyn MessageView,
    question: &FetchRequest,
    now: Timestamp,
) -> Result<Option<StreamCommand>, ReadFailed> {
    Ok(readers::preregister_entry(machine, view, question, now)?.and_then(StreamCommand::from_entry))
}

/// A cache miss travels as `Other` without a cause, which allocates nothing.
#[doc(hidden)]
impl From<ReadError> for ReadFailed {
    #[inline]
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Repairing(first, last) => Self::Repairing(first, last),
            ReadError::Lost(first, last) => Self::Lost(first, last),
            ReadError::Rebuilding => Self::Rebuilding,
            ReadError::Tiered(seq) => Self::Tiered(seq),
            ReadError::Uncached => Self::Other(String::new()),
            ReadError::Other(cause) if cause.is_empty() => Self::Other("no cause is known".to_owned()),
            ReadError::Other(cause) => Self::Other(cause),
        }
    }
}

impl ReadFailed {
    /// Its kind, among all that exist now.
    #[doc(hidden)]
    #[must_use]
    pub fn kind(&self) -> ReadError {
        match self {
            Self::Repairing(first, last) => ReadError::Repairing(*first, *last),
            Self::Lost(first, last) => ReadError::Lost(*first, *last),
            Self::Rebuilding => ReadError::Rebuilding,
            Self::Tiered(seq) => ReadError::Tiered(*seq),
            Self::Other(cause) if cause.is_empty() => ReadError::Uncached,
            Self::Other(cause) => ReadError::Other(cause.clone()),
        }
    }

    /// Whether this is [`ReadError::Uncached`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_uncached(&self) -> bool {
        self.kind() == ReadError::Uncached
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::Seq;

    use super::*;

    #[test]
    fn each_read_error_passes_through_the_released_type() {
        for error in [
            ReadError::Repairing(Seq(1), Seq(2)),
            ReadError::Lost(Seq(1), Seq(2)),
            ReadError::Rebuilding,
            ReadError::Tiered(Seq(1)),
            ReadError::Uncached,
            ReadError::Other("damaged".into()),
        ] {
            assert_eq!(ReadFailed::from(error.clone()).kind(), error);
        }
    }

    #[test]
    fn a_failure_without_a_cause_is_no_cache_miss() {
        assert!(!ReadFailed::from(ReadError::Other(String::new())).is_uncached());
    }
}
