//! Hot path: a small proposal of a group with one replica is appended, written, committed and applied on the
//! proposer's thread (broker/design/performance.md). The steps and their order are those of any proposal.

use crate::group::Group;
use crate::quiesce::instance::ServerMetrics;
use crate::runtime::local::LocalRun;

impl Group {
    /// Whether [`run_to_completion`](Self::run_to_completion) would use this thread now.
    #[must_use]
    pub fn has_fast_path(&self) -> bool {
        self.0.storage.may_claim_write(self.0.id) && self.is_only_member()
    }

    /// Calls `propose`. If possible, its proposals are resolved and their callbacks have run when this returns.
    /// Otherwise they continue in the background as usual.
    ///
    /// This may block for a write and its fsync, so the caller must hold no lock. Other workers take over
    /// this thread's tasks if that takes long.
    pub fn run_to_completion(&self, propose: impl FnOnce()) {
        let claim = self.0.storage.claim_write(self.0.id).filter(|_| self.is_only_member());
        let Some(claim) = claim else { return propose() };
        let run = LocalRun::begin();
        propose();
        run.poll_woken();
        claim.write();
        run.poll_woken();
    }

    /// With other members, replication must proceed during the fsync.
    fn is_only_member(&self) -> bool {
        let is_alone = |server: &ServerMetrics| {
            server.membership_config.membership().nodes().all(|(member, _)| *member == self.0.node)
        };
        self.0.instance.server(is_alone).unwrap_or(false)
    }
}
