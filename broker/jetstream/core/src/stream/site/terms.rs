//! Records the [`Terms`] in which a stream assigns its sequences. A standby has those of its origin. Feature level 5.

use levee_protocol::api::site::terms::{Term, TermReport, Terms};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::Changes;

use crate::stream::StreamMachine;

impl StreamMachine {
    /// Begins a term if an entry is the first of its Raft term to assign a sequence. That covers every start of a server, because
    /// none resumes its leadership without an election.
    #[inline]
    pub(in crate::stream) fn record_term(&mut self, after_seq: u64, raft_term: u64) {
        if self.is_between_terms(raft_term) {
            let state = self.site.edit();
            state.terms.begin(Term { after_seq, at: self.clock.0 });
            state.raft_term = Some(raft_term);
        }
    }

    fn is_between_terms(&self, raft_term: u64) -> bool {
        self.site.state.raft_term != Some(raft_term)
            && self.level >= FeatureLevel::V5
            && self.site.standby().is_none()
    }

    /// The stream's terms.
    #[doc(hidden)]
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        &self.site.state.terms
    }

    /// What the leader of this Raft term reports.
    #[doc(hidden)]
    #[must_use]
    pub fn term_report(&self, raft_term: u64) -> TermReport {
        TermReport {
            terms: self.terms().clone(),
            last_seq: self.messages.last,
            lineage: Some(self.lineage()),
            is_between_terms: self.is_between_terms(raft_term),
        }
    }

    /// An origin sends its terms with each state. If it records none, the known ones must go, or the last would seem to go on.
    pub(super) fn follow_terms(&mut self, changes: &Changes) {
        let terms = Terms::among(&changes.sources);
        if self.level >= FeatureLevel::V5 && (changes.origin.is_some() || !terms.is_empty()) {
            self.site.edit().terms = terms;
        }
    }
}
