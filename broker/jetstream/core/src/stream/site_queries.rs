//! The queries that need both [`Site`](super::Site) and other parts of the state machine.

use levee_protocol::api::backup::Base;
use levee_protocol::api::site::{InfoRequest, Replication};

use super::site::{BackupCut, BackupDraft};
use super::{MessageView, ReadFailed, StreamMachine};

impl StreamMachine {
    /// What the replicated state says of the stream's role. Lags are known only to its leader.
    #[must_use]
    pub fn replication(&self, request: &InfoRequest) -> Replication {
        Replication { is_restored: self.restored_to > 0, ..self.site().replication(request) }
    }

    /// Describes the stream for a reader that has `base`.
    #[must_use]
    pub(crate) fn backup_cut(&self, base: Option<&Base>, view: &dyn MessageView) -> BackupCut {
        let continued = self.site().continuation(base, view).unwrap_or(None);
        self.site().draft_after(continued, &self.carried()).finish()
    }

    /// The first half of [`Self::backup_cut`]. Fails if the message that identifies `base` cannot be read.
    pub fn backup_draft(
        &self,
        base: Option<&Base>,
        view: &dyn MessageView,
    ) -> Result<BackupDraft, ReadFailed> {
        let continued = self.site().continuation(base, view)?;
        Ok(self.site().draft_after(continued, &self.carried()))
    }
}
