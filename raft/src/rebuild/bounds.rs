//! Decides whether a replica that has lost state may be emptied, and with which vote and vote floor.
//!
//! Raft needs two things of a voter: it follows no leader older than a candidate that it voted for, and it
//! votes for no log that ends before an entry that it acknowledged. Upper bounds of both are as good as the
//! originals. broker/design/recovery.md has the argument.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::NodeId;

use crate::rebuild::RebuildError;
use crate::types::{LogId, Vote, is_quorum_of};

/// Upper bounds of the votes that a replica has granted and the entries that it has acknowledged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Bounds {
    pub(crate) vote: Vote,
    pub(crate) last: LogId,
}

/// Another replica's state, at some moment after this one was closed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Report {
    /// It runs, and its log ends at `bounds.last`. `configs` are the voter sets that may be in effect.
    Intact { bounds: Bounds, configs: BTreeSet<BTreeSet<NodeId>> },
    /// It cannot supply its log, but knows its bounds.
    Bounded(Bounds),
    /// It knows nothing.
    Unbounded,
}

/// The nodes that were asked; `None` for those without a report.
type Reports = BTreeMap<NodeId, Option<Report>>;

impl Report {
    pub(super) fn bounds(&self) -> Option<Bounds> {
        match self {
            Self::Intact { bounds, .. } | Self::Bounded(bounds) => Some(*bounds),
            Self::Unbounded => None,
        }
    }
}

/// The vote and the vote floor with which `node` may start empty. `own` is what it still knows.
pub(super) fn derive(node: NodeId, own: Option<Bounds>, reports: &Reports) -> Result<Bounds, RebuildError> {
    let nodes_where = |is_so: fn(&Option<Report>) -> bool| -> BTreeSet<NodeId> {
        reports.iter().filter(|(_, report)| is_so(report)).map(|(node, _)| *node).collect()
    };
    let damaged = nodes_where(|report| matches!(report, Some(Report::Bounded(_) | Report::Unbounded)));
    let Some((source, configs)) = longest_intact_log(reports) else {
        let unanswered = nodes_where(Option::is_none);
        return Err(match (unanswered.is_empty(), damaged.is_empty()) {
            (true, true) => RebuildError::OnlyCopy,
            (true, false) => RebuildError::NoCompleteLog(damaged),
            (false, _) => RebuildError::Unanswered(unanswered),
        });
    };
    if configs.iter().any(|voters| voters.iter().eq([&node])) {
        return Err(RebuildError::OnlyCopy);
    }
    if let Some(own) = own.filter(|own| own.last <= source.last) {
        return Ok(own);
    }

    // Every other voter must report, because any of them may be a candidate that holds a forgotten vote.
    let report_of = |voter: NodeId| reports.get(&voter).and_then(Option::as_ref);
    let all_voters = voters(reports);
    let mut unanswered = all_voters.clone();
    unanswered.retain(|voter| *voter != node && report_of(*voter).is_none());
    if !unanswered.is_empty() {
        return Err(RebuildError::Unanswered(unanswered));
    }
    let bounds_of = |voter| report_of(voter).and_then(Report::bounds);
    if configs.iter().any(|voters| is_quorum_of(voters, |voter| bounds_of(voter).is_none()))
        || all_voters.iter().filter_map(|voter| bounds_of(*voter)).any(|other| other.last > source.last)
    {
        return Err(RebuildError::NoCompleteLog(damaged));
    }
    let votes = reports.values().flatten().filter_map(Report::bounds).chain(own).map(|bounds| bounds.vote);
    Ok(Bounds { vote: votes.max_by_key(|vote| *vote.leader_id()).unwrap_or(source.vote), last: source.last })
}

/// The voters according to the longest intact log.
pub(super) fn voters(reports: &Reports) -> BTreeSet<NodeId> {
    longest_intact_log(reports).into_iter().flat_map(|(_, configs)| configs).flatten().copied().collect()
}

fn longest_intact_log(reports: &Reports) -> Option<(Bounds, &BTreeSet<BTreeSet<NodeId>>)> {
    let intact = reports.values().flatten().filter_map(|report| match report {
        Report::Intact { bounds, configs } => Some((*bounds, configs)),
        Report::Bounded(_) | Report::Unbounded => None,
    });
    // Of equal logs, the one that knows its membership to be committed names the fewest former voters.
    intact.max_by_key(|(bounds, configs)| (bounds.last, std::cmp::Reverse(configs.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    /// A vote in `term`, and a log of term 1 that ends at `index`.
    fn at(term: u64, index: u64) -> Bounds {
        let leader = LeaderId { term: 1, node_id: NodeId(2) };
        Bounds { vote: Vote::new(term, NodeId(2)), last: LogId::new(leader, index) }
    }

    /// An intact replica whose voters are nodes 1 to `voters`.
    fn intact(voters: u64, bounds: Bounds) -> Option<Report> {
        Some(Report::Intact { bounds, configs: [(1..=voters).map(NodeId).collect()].into() })
    }

    /// The result for node 1, given the reports of nodes 2 and up.
    fn check(own: Option<Bounds>, others: &[Option<Report>]) -> Result<Bounds, String> {
        let reports = (2..).map(NodeId).zip(others.iter().cloned()).collect();
        derive(NodeId(1), own, &reports).map_err(|error| match error {
            RebuildError::Unanswered(nodes) => format!("waits for {}", nodes.first().unwrap().0),
            RebuildError::NoCompleteLog(_) => "incomplete".to_owned(),
            RebuildError::OnlyCopy => "only copy".to_owned(),
            RebuildError::Failed(error) => panic!("{error}"),
        })
    }

    #[test]
    fn known_bounds_need_one_log_that_covers_them() {
        assert_eq!(check(Some(at(1, 7)), &[intact(3, at(1, 9)), None]), Ok(at(1, 7)));
        assert_eq!(check(Some(at(1, 7)), &[intact(3, at(1, 7)), Some(Report::Unbounded)]), Ok(at(1, 7)));

        assert_eq!(check(Some(at(1, 7)), &[intact(3, at(1, 6)), None]), Err("waits for 3".into()));
    }

    #[test]
    fn an_entry_that_no_other_voter_has_was_not_committed() {
        let others = [intact(3, at(1, 6)), Some(Report::Bounded(at(1, 6)))];

        assert_eq!(check(Some(at(4, 7)), &others), Ok(at(4, 6)));
    }

    #[test]
    fn unknown_bounds_are_the_highest_vote_and_the_longest_log_of_all_other_voters() {
        assert_eq!(check(None, &[intact(3, at(1, 9)), intact(3, at(5, 4))]), Ok(at(5, 9)));

        let five = || intact(5, at(1, 9));
        assert_eq!(check(None, &[five(), five(), five(), None]), Err("waits for 5".into()));
        assert_eq!(check(None, &[five(), five(), five()]), Err("waits for 5".into()));
        assert_eq!(check(None, &[five(), five(), five(), Some(Report::Unbounded)]), Ok(at(1, 9)));
    }

    #[test]
    fn nothing_is_discarded_if_only_damaged_replicas_may_have_had_a_committed_entry() {
        let incomplete = Err("incomplete".to_owned());

        assert_eq!(check(None, &[intact(3, at(1, 9)), Some(Report::Unbounded)]), incomplete);
        assert_eq!(
            check(Some(at(1, 7)), &[intact(3, at(1, 6)), Some(Report::Bounded(at(1, 7)))]),
            incomplete
        );
        assert_eq!(check(Some(at(1, 7)), &[intact(3, at(1, 6)), Some(Report::Unbounded)]), incomplete);
        assert_eq!(check(Some(at(1, 7)), &[Some(Report::Bounded(at(1, 7)))]), incomplete);
    }

    #[test]
    fn a_sole_voter_keeps_its_data_even_if_a_learner_has_a_log() {
        assert_eq!(check(Some(at(1, 7)), &[]), Err("only copy".into()));
        assert_eq!(check(None, &[intact(1, at(1, 9))]), Err("only copy".into()));
    }
}
