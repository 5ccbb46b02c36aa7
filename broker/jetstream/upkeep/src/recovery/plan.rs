//! Decides from the survivors' surveys which groups lack a quorum, and from which replica each continues.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::recovery::{RecoveryPlan, RecoveryServer, RecoveryStream, SurvivingReplica};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, NodeId};

use super::error::Error;
use super::risks;
use super::survey::{ListedStream, ReplicaState, Survey};

/// The most streams that a plan lists.
const LISTED_MAX: usize = 1000;
/// Added to the survivors' highest term. Servers without a replica remember the terms that the lost leaders announced, and
/// ignore a leader of an earlier one.
const TERM_JUMP: u64 = 1000;

/// The surveys of all survivors.
pub(super) struct Survivors(pub(super) BTreeMap<NodeId, Survey>);

/// The state of one group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    /// It has a quorum.
    Intact,
    /// It can't elect a leader, and continues from the replica with the latest log.
    Blocked { source: NodeId, raft_term: u64 },
    /// No replica survives.
    Lost,
}

impl Survivors {
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        self.0.keys().copied().collect()
    }

    /// The nodes that have data of the group, the one with the latest log first.
    pub(super) fn holders(&self, group: GroupId) -> Vec<NodeId> {
        let mut holders: Vec<_> =
            self.replicas(group).filter(|(_, replica)| replica.last.is_some()).collect();
        holders.sort_by_key(|(_, replica)| Reverse((replica.last, replica.leads)));
        holders.into_iter().map(|(node, _)| node).collect()
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leaders = self.replicas(group).filter(|(_, replica)| replica.leads);
        leaders.max_by_key(|(_, replica)| replica.raft_term).map(|(node, _)| node)
    }

    pub(super) fn verdict(&self, group: GroupId) -> Verdict {
        let Some(&source) = self.holders(group).first() else { return Verdict::Lost };
        // A leader brings back the replicas that may not vote. Without one they can't help to elect one.
        let is_led = self.leader(group).is_some();
        let counts = |voter: &&NodeId| {
            let may_vote =
                |survey: &Survey| survey.replicas.get(&group).is_some_and(|replica| replica.may_vote);
            match self.0.get(*voter) {
                Some(survey) => is_led || may_vote(survey),
                // An empty server that was waiting joins during the recovery, and has no survey.
                None => is_led && self.0[&source].connected.contains(*voter),
            }
        };
        let configs = &self.0[&source].replicas[&group].voters;
        let has_quorum = |voters: &BTreeSet<NodeId>| 2 * voters.iter().filter(counts).count() > voters.len();
        if !configs.is_empty() && configs.iter().all(has_quorum) {
            return Verdict::Intact;
        }
        let highest = self.replicas(group).map(|(_, replica)| replica.raft_term).max().unwrap_or(0);
        Verdict::Blocked { source, raft_term: highest + TERM_JUMP }
    }

    /// The plan, or why there is none.
    pub(super) fn plan(&self) -> Result<RecoveryPlan, Error> {
        self.check_settled()?;
        let with_meta = self.holders(GroupId::META).into_iter().map(|node| &self.0[&node]);
        let meta = with_meta.max_by_key(|survey| survey.meta_applied);
        let meta = meta.ok_or(Error::NoMetaState)?;
        let mut plan = RecoveryPlan {
            servers: self.servers(meta),
            resumes: self.0.values().any(|survey| survey.is_unfinished),
            finalizes_upgrade: meta.level < FeatureLevel::FLOOR,
            leaves_gaps: true,
            risks: risks::list(self, meta),
            suspends_tier_deletions: self.0.values().any(|survey| survey.has_tier),
            ..RecoveryPlan::default()
        };
        if let Verdict::Blocked { source, .. } = self.verdict(GroupId::META) {
            plan.meta_source = Some(self.0[&source].name.clone());
        }
        for (group, stream) in &meta.streams {
            self.add_stream(&mut plan, *group, stream);
        }
        if plan.meta_source.is_none() && plan.streams_recoverable == 0 && !plan.resumes {
            return Err(Error::NothingToRecover);
        }
        let order =
            |stream: &RecoveryStream| (stream.source.is_some(), stream.account.clone(), stream.name.clone());
        plan.streams.sort_by_cached_key(order);
        plan.streams.truncate(LISTED_MAX);
        Ok(plan)
    }

    /// Refuses while a plan would miss a server or a replica that is not lost.
    fn check_settled(&self) -> Result<(), Error> {
        let nodes = self.nodes();
        for Survey { name, connected, is_coordinating, is_starting, unopened, .. } in self.0.values() {
            if *is_coordinating {
                return Err(Error::RunningOn(name.clone()));
            }
            if *connected != nodes {
                return Err(Error::PartlyConnected(name.clone()));
            }
            if *is_starting && *unopened > 0 {
                return Err(Error::Opening { server: name.clone(), unopened: *unopened });
            }
        }
        Ok(())
    }

    fn servers(&self, meta: &Survey) -> Vec<RecoveryServer> {
        let survivors = self.0.values().map(|survey| (&survey.name, true));
        let lost = meta.members.iter().filter(|(node, _)| !self.0.contains_key(*node));
        let all: BTreeSet<(&String, bool)> = survivors.chain(lost.map(|(_, name)| (name, false))).collect();
        all.into_iter().map(|(name, survives)| RecoveryServer { name: name.clone(), survives }).collect()
    }

    fn add_stream(&self, plan: &mut RecoveryPlan, group: GroupId, stream: &ListedStream) {
        let source = match self.verdict(group) {
            Verdict::Intact => {
                plan.streams_intact += 1;
                return;
            }
            Verdict::Blocked { source, .. } => {
                plan.streams_recoverable += 1;
                let survey = &self.0[&source];
                Some(SurvivingReplica { server: survey.name.clone(), ..survey.replicas[&group].contents })
            }
            Verdict::Lost => {
                plan.streams_lost += 1;
                None
            }
        };
        let ListedStream { account, name, replicas, .. } = stream.clone();
        plan.streams.push(RecoveryStream { account, name, replicas, source });
    }

    fn replicas(&self, group: GroupId) -> impl Iterator<Item = (NodeId, &ReplicaState)> {
        self.0.iter().filter_map(move |(node, survey)| Some((*node, survey.replicas.get(&group)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(16);

    fn replica(voters: u64, raft_term: u64, index: u64) -> ReplicaState {
        let (voters, last) = (vec![(1..=voters).map(NodeId).collect()], Some((raft_term, NodeId(1), index)));
        ReplicaState { raft_term, last, voters, may_vote: true, ..ReplicaState::default() }
    }

    /// The verdict with survivors that are numbered from 1.
    fn verdict<const N: usize>(replicas: [Option<ReplicaState>; N]) -> Verdict {
        let survey = |replica: Option<ReplicaState>| Survey {
            replicas: replica.map(|replica| (GROUP, replica)).into_iter().collect(),
            ..Survey::default()
        };
        Survivors((1..).map(NodeId).zip(replicas.map(survey)).collect()).verdict(GROUP)
    }

    #[test]
    fn a_group_without_a_quorum_continues_from_the_latest_log() {
        assert_eq!(verdict([Some(replica(3, 2, 90)), Some(replica(3, 2, 80))]), Verdict::Intact);
        assert_eq!(
            verdict([Some(replica(5, 2, 90)), Some(replica(5, 3, 80))]),
            Verdict::Blocked { source: NodeId(2), raft_term: 3 + TERM_JUMP }
        );
        assert_eq!(verdict([None, None]), Verdict::Lost);
    }

    #[test]
    fn replicas_that_lost_their_state_count_only_while_the_group_has_a_leader() {
        let leader = ReplicaState { leads: true, ..replica(3, 2, 90) };

        assert_eq!(verdict([Some(leader), None, None]), Verdict::Intact);
        assert_eq!(
            verdict([Some(replica(3, 2, 90)), None, None]),
            Verdict::Blocked { source: NodeId(1), raft_term: 2 + TERM_JUMP }
        );
    }
}
