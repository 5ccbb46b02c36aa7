//! The queries that need both [`Site`](super::Site) and other parts of the state machine.

use levee_protocol::api::backup::Base;
use levee_protocol::api::site::{InfoRequest, Replication};

use super::site::BackupDraft;
use super::{MessageView, ReadFailed, StreamMachine};

impl StreamMachine {
    /// What the replicated state says of the stream's role. Lags are known only to its leader.
    #[must_use]
    pub fn replication(&self, request: &InfoRequest) -> Replication {
        Replication { is_restored: self.restored_to > 0, ..self.site().replication(request) }
    }

    /// Begins to describe the stream for a reader that has `base`. Fails if the message that identifies `base` cannot be read.
    pub fn backup_draft(
        &self,
        base: Option<&Base>,
        view: &dyn MessageView,
    ) -> Result<BackupDraft, ReadFailed> {
        let continued = self.site().continuation(base, view)?;
        Ok(self.site().draft_after(continued, &self.carried()))
    }
}
