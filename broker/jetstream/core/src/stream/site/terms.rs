//! Records the [`Terms`] in which a stream assigns its sequences. A standby has those of its origin. Feature level 5.

use levee_protocol::api::site::terms::{TERMS_MAX, Term, TermReport, Terms};
use levee_protocol::feed::Changes;

use super::{Site, SiteMut};
use crate::invariants::{Checked, require};
use crate::old_rules::Rules;

impl<'a> Site<'a> {
    fn is_between_terms(self, raft_term: u64) -> bool {
        self.state.common.raft_term != Some(raft_term)
            && self.level.has_terms()
            && self.state.standby().is_none()
    }

    /// The stream's terms.
    #[must_use]
    pub const fn terms(self) -> &'a Terms {
        &self.state.common.terms
    }

    /// What the leader of this Raft term reports.
    #[must_use]
    pub fn term_report(self, raft_term: u64) -> TermReport {
        TermReport {
            terms: self.terms().clone(),
            last_seq: self.messages.last,
            lineage: Some(self.lineage()),
            is_between_terms: self.is_between_terms(raft_term),
        }
    }

    pub(in crate::stream) fn check_terms(self) -> Checked {
        let terms = self.terms().as_slice();
        let Some(latest) = terms.last() else { return Ok(()) };
        require(self.level.has_terms(), "terms need feature level 5")?;
        require(
            terms.len() <= TERMS_MAX && terms.is_sorted_by(|one, next| one.after_seq < next.after_seq),
            "the terms are ascending and bounded",
        )?;
        // A standby may not have reached its origin's last terms, and keeps them until its first write after a promotion.
        require(
            self.state.common.raft_term.is_none() || latest.after_seq <= self.messages.last,
            "a stream has reached the term that it began",
        )
    }
}

impl SiteMut<'_> {
    /// Begins a term if an entry is the first of its Raft term to assign a sequence. That covers every start of a server, because
    /// none resumes its leadership without an election.
    #[inline]
    pub(in crate::stream) fn record_term(&mut self, after_seq: u64, raft_term: u64) {
        if self.read().is_between_terms(raft_term) {
            let state = self.state.edit();
            state.terms.begin(Term { after_seq, at: self.clock.0 });
            state.raft_term = Some(raft_term);
        }
    }

    /// An origin sends its terms with each state. If it records none, the known ones must go, or the last would seem to go on.
    pub(super) fn follow_terms(&mut self, changes: &Changes) {
        let terms = Terms::among(&changes.sources);
        if self.level.has_terms() && (changes.origin.is_some() || !terms.is_empty()) {
            self.state.edit().terms = terms;
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::feature_level::FeatureLevel;

    use crate::invariants::assert_noticed;
    use crate::stream::StreamMachine;
    use crate::stream::invariants::tests::{check, valid};

    fn with_a_term() -> StreamMachine {
        let mut stream = valid();
        stream.level = FeatureLevel(5);
        stream.site_mut().record_term(0, 1);
        stream
    }

    #[test]
    fn faults_in_the_terms_are_noticed() {
        const DESCENDING: &str = r#"[{"after_seq":2,"at":1},{"after_seq":1,"at":2}]"#;
        assert_noticed(
            with_a_term,
            check,
            &[
                ("terms need", |it| it.level = FeatureLevel(4)),
                ("ascending", |it| it.site.common.terms = serde_json::from_str(DESCENDING).unwrap()),
                ("has reached", |it| it.site_mut().record_term(9, 2)),
            ],
        );
    }
}
