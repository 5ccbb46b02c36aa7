//! Released functions that name the frozen [`StreamCommand`] or [`MetaCommand`]. Levee itself calls the ones that they wrap.

use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::time::Timestamp;

use crate::meta::{MetaMachine, MetaReply};
use crate::mirror::readers;
use crate::stream::{MessageView, Outcome, ReadFailed, StreamMachine};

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
