//! How a standby and a backup get each part of the state that concerns sites. `stream/carried.rs` lists the rest.

use super::{CommonState, SiteState};

impl SiteState {
    /// Does nothing but name every field, so that a new one does not compile until it has its place here.
    pub(in crate::stream) const fn list_carried(&self) {
        // Never add `..` to these patterns.
        let Self {
            common,
            // Sent like the other consumers.
            parked: _,
            // Each copy has its own.
            role: _,
            unused_deferred: _,
            late: _,
            // Not replicated.
            journal: _,
            pauses: _,
            is_dirty: _,
            dirty_parked: _,
        } = self;
        let CommonState {
            // Sent in `OriginState` and `CutHead`.
            lineage: _,
            // Sent among the positions of the sources.
            terms: _,
            // Sent to a standby. A backup drops an erased message like any removed one.
            erasures: _,
            // Sent to a standby. A restored stream has its own, or that of the stream which it replaces.
            home: _,
            // Each copy has its own.
            unfenced: _,
            standbys: _,
            aborted: _,
            inherited: _,
            raft_term: _,
            leases: _,
            wants_gap: _,
            late: _,
        } = common;
    }
}
