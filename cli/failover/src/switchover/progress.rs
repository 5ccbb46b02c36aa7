//! The phases of a switchover that change something: fence all, drain all, promote all, rejoin all.
//!
//! Until a stream may have been promoted, a failure calls the switchover off. From then on the only way is forward, because the
//! promoted stream may have accepted writes.

use std::collections::{BTreeMap, VecDeque};

use levee_protocol::api::site::{FenceRequest, PromoteRequest, RejoinRequest, Replication, Role};
use levee_protocol::graph::waves;

use super::Plan;
use crate::SiteView;
use crate::topology::promotion_rank;

/// A switchover of the streams of one or more accounts, as one unit.
///
/// The caller takes each [`Wave`], carries out its steps in any order, and records their results before it takes the next.
#[derive(Debug)]
pub struct Progress<'a> {
    members: Vec<Member<'a>>,
    /// Each phase in turn, with the members that it may concern.
    waves: VecDeque<(Phase, Vec<usize>)>,
    previous: Option<Phase>,
    /// No further stream is fenced or promoted.
    is_halted: bool,
}

/// The plan of one account, and the sites that it was made for.
#[derive(Clone, Copy, Debug)]
pub struct Account<'a> {
    /// The site with the standbys.
    pub here: &'a SiteView,
    /// The site with the origins.
    pub there: &'a SiteView,
    /// The plan.
    pub plan: &'a Plan,
}

/// A stream on its way.
#[derive(Debug)]
pub struct Member<'a> {
    /// The index of its account.
    pub account: usize,
    /// Its name.
    pub name: &'a str,
    /// How far it has come.
    pub state: State,
    /// Why it has come no further.
    pub failure: Option<String>,
    sites: Account<'a>,
    /// The members that it republishes into.
    destinations: Vec<usize>,
}

/// How far a stream has come.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// It has not been asked for anything yet.
    Waiting,
    /// Its origin will be sent this request.
    Ready(FenceRequest),
    /// Its origin was sent the request, and did not confirm it.
    MaybeFenced,
    /// Its origin refuses writes.
    Fenced,
    /// Its promotion was requested, and neither confirmed nor refused.
    MaybePromoted,
    /// It accepts writes here, and had this state at first.
    Promoted(Box<Replication>),
    /// Its origin accepts writes, after it may have been fenced.
    CalledOff,
}

/// The phases, in their order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Phase {
    /// Reads what the fences need, so that writes do not have to wait for that.
    Prepare,
    /// Stops writes at the origins, upstream first.
    Fence,
    /// Waits until the standbys have everything.
    Drain,
    /// Promotes the standbys, downstream first.
    Promote,
    /// Lets the origins accept writes again, if no stream may have been promoted.
    CallOff,
    /// Makes standbys of the old origins.
    Rejoin,
}

/// Steps that may run at the same time.
#[derive(Debug)]
pub struct Wave {
    /// Their phase.
    pub phase: Phase,
    /// Each with the index of its member.
    pub steps: Vec<(usize, Step)>,
}

/// What to do for one stream. Its result is the state that the site reports.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// `INFO` here.
    ReadStandby,
    /// `FENCE` there.
    Fence(FenceRequest),
    /// `INFO` here, until the standby [is drained](Replication::is_drained). It fails if the two then differ in their contents.
    AwaitDrained,
    /// `PROMOTE` here.
    Promote(PromoteRequest),
    /// `PROMOTE` there.
    CallOff(PromoteRequest),
    /// `REJOIN` there, and then `INFO` until the member [has reached](crate::copies::has_reached) `promoted`, because in
    /// zero-loss mode publishes fail before that.
    Rejoin {
        /// The stream to name. The first partition of a stream has all of them rejoin.
        target: String,
        /// The request.
        request: RejoinRequest,
        /// The member's state after its promotion.
        promoted: Box<Replication>,
    },
}

/// A step that failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// For the operator.
    pub reason: String,
    /// The server refused the request. After any other failure, it may have been carried out.
    pub is_refusal: bool,
}

impl<'a> Progress<'a> {
    /// Begins where an earlier run has stopped.
    #[must_use]
    pub fn new(accounts: &[Account<'a>]) -> Self {
        let (mut members, mut depths) = (Vec::new(), Vec::new());
        for (account, &sites) in accounts.iter().enumerate() {
            let Account { here, there, plan } = sites;
            let member = |name: &'a str, state| Member {
                account,
                name,
                state,
                failure: None,
                sites,
                destinations: Vec::new(),
            };
            let mut indexes = BTreeMap::new();
            for (name, depth) in &plan.standbys {
                let is_fenced = there.streams.get(name).is_some_and(|origin| origin.role == Role::Fenced);
                indexes.insert(name.as_str(), members.len());
                members.push(member(name, if is_fenced { State::Fenced } else { State::Waiting }));
                depths.push(*depth);
            }
            for name in &plan.promoted {
                members.push(member(name, State::Promoted(Box::new(here.streams[name].clone()))));
                depths.push(0);
            }
            for (from, to) in plan.topology.graph.republishing() {
                if let Some((from, to)) = indexes.get(from).zip(indexes.get(to)) {
                    members[*from].destinations.push(*to);
                }
            }
        }
        let all = || 0..members.len();
        let promotions =
            waves(all(), |&at| promotion_rank(members[at].sites.here, members[at].name, depths[at]));
        let phases = [
            (Phase::Prepare, vec![all().collect()]),
            (Phase::Fence, waves(all(), |&at| depths[at])),
            (Phase::Drain, vec![all().collect()]),
            (Phase::Promote, promotions.clone()),
            (Phase::CallOff, promotions),
            (Phase::Rejoin, waves(all(), |&at| members[at].sites.there.is_later_partition(members[at].name))),
        ];
        let waves =
            phases.into_iter().flat_map(|(phase, waves)| waves.into_iter().map(move |wave| (phase, wave)));
        Self { members, waves: waves.collect(), previous: None, is_halted: false }
    }

    /// The next steps. `None` when the switchover has ended, in whichever way.
    pub fn next_wave(&mut self) -> Option<Wave> {
        let is_irrevocable = self.is_irrevocable();
        self.is_halted |= match self.previous {
            Some(Phase::Prepare | Phase::Fence | Phase::Drain) => {
                self.members.iter().any(|member| member.failure.is_some())
            }
            Some(Phase::Promote) => !is_irrevocable,
            Some(Phase::CallOff | Phase::Rejoin) | None => false,
        };
        while let Some((phase, members)) = self.waves.pop_front() {
            let is_due = match phase {
                Phase::Prepare | Phase::Fence | Phase::Drain | Phase::Promote => !self.is_halted,
                Phase::CallOff => !is_irrevocable,
                Phase::Rejoin => true,
            };
            if !is_due {
                continue;
            }
            if phase == Phase::Promote {
                members.iter().for_each(|&at| self.hold_if_destination_failed(at));
            }
            let steps: Vec<_> =
                members.into_iter().filter_map(|at| Some((at, self.members[at].begin(phase)?))).collect();
            if !steps.is_empty() {
                debug_assert!(
                    phase != Phase::Promote
                        || self.members.iter().all(|member| matches!(
                            member.state,
                            State::Fenced | State::MaybePromoted | State::Promoted(_)
                        )),
                    "every origin is fenced before any standby is promoted"
                );
                debug_assert!(
                    phase != Phase::Rejoin
                        || self.members.iter().all(|member| member.state != State::CalledOff),
                    "a switchover is called off for all streams or for none"
                );
                self.previous = Some(phase);
                return Some(Wave { phase, steps });
            }
        }
        None
    }

    /// Records the result of a step of the latest wave.
    pub fn record(&mut self, member: usize, result: Result<Replication, Failure>) {
        let phase = self.previous.expect("a step belongs to a wave");
        let member = &mut self.members[member];
        if let Err(reason) = member.end(phase, result) {
            let cause = member.failure.take().map(|cause| cause + "; ").unwrap_or_default();
            member.failure = Some(cause + &reason);
        }
    }

    /// All streams, by the indexes that waves use.
    #[must_use]
    pub fn members(&self) -> &[Member<'a>] {
        &self.members
    }

    /// Whether a stream may have been promoted, so that the switchover can no longer be called off.
    #[must_use]
    pub fn is_irrevocable(&self) -> bool {
        self.members.iter().any(|member| matches!(member.state, State::MaybePromoted | State::Promoted(_)))
    }

    /// What a promoted stream republishes into one that is not would go nowhere.
    fn hold_if_destination_failed(&mut self, at: usize) {
        let mut destinations = self.members[at].destinations.iter().map(|&to| &self.members[to]);
        if let Some(to) = destinations.find(|to| to.failure.is_some()).map(|to| to.name) {
            self.members[at].failure = Some(format!("it republishes into {to}, which was not promoted"));
        }
    }
}

impl Member<'_> {
    /// Whether the stream may accept writes in neither site.
    #[must_use]
    pub const fn is_stuck(&self) -> bool {
        matches!(self.state, State::MaybeFenced | State::Fenced | State::MaybePromoted)
    }

    /// Its step in this phase, if it has one. From then on the state allows for the request to have been carried out.
    fn begin(&mut self, phase: Phase) -> Option<Step> {
        let Account { here, there, .. } = self.sites;
        let (step, state) = match (phase, &self.state) {
            (Phase::Prepare, State::Waiting) => (Step::ReadStandby, None),
            (Phase::Fence, State::Ready(request)) => (Step::Fence(request.clone()), Some(State::MaybeFenced)),
            (Phase::Drain, State::Fenced) => (Step::AwaitDrained, None),
            (Phase::Promote, State::Fenced) if self.failure.is_none() => {
                let request = PromoteRequest { from: there.name().to_owned(), planned: true };
                (Step::Promote(request), Some(State::MaybePromoted))
            }
            (Phase::CallOff, State::MaybeFenced | State::Fenced) => {
                (Step::CallOff(PromoteRequest { from: here.name().to_owned(), planned: false }), None)
            }
            (Phase::Rejoin, State::Promoted(promoted)) => {
                let is_first = !there.is_later_partition(self.name);
                let target = if is_first { there.whole_name(self.name) } else { self.name }.to_owned();
                let request = RejoinRequest { from: here.name().to_owned(), dry_run: false };
                (Step::Rejoin { target, request, promoted: promoted.clone() }, None)
            }
            _ => return None,
        };
        if let Some(state) = state {
            self.state = state;
        }
        Some(step)
    }

    fn end(&mut self, phase: Phase, result: Result<Replication, Failure>) -> Result<(), String> {
        let (site, from) = (self.sites.here.name(), self.sites.there.name());
        if phase == Phase::Promote && result.as_ref().is_err_and(|failure| failure.is_refusal) {
            self.state = State::Fenced;
        }
        let reported = result.map_err(|Failure { reason, .. }| match phase {
            Phase::Prepare | Phase::Drain => reason,
            Phase::Fence => format!("fence the origin: {reason}"),
            Phase::Promote => format!("promote the standby: {reason}"),
            Phase::CallOff => format!("cancel the switchover: {reason}"),
            Phase::Rejoin => format!("{from} has not rejoined: {reason}"),
        })?;
        match phase {
            Phase::Prepare => {
                let identity = reported.lineage.ok_or("the standby has never reached its origin")?.identity;
                let (site, epoch) = (site.to_owned(), reported.epoch);
                self.state = State::Ready(FenceRequest { site, identity, epoch, planned: true });
            }
            Phase::Fence if reported.role == Role::Fenced && reported.site == site => {
                self.state = State::Fenced
            }
            Phase::Fence => {
                self.state = State::Waiting;
                return Err(format!("the stream in {from} is not the origin of this standby"));
            }
            Phase::Promote => self.state = State::Promoted(Box::new(reported)),
            Phase::CallOff => self.state = State::CalledOff,
            Phase::Drain | Phase::Rejoin => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Selection;
    use crate::copies::stream;
    use crate::topology::tests::{republishing, topology};

    /// Moves C, which republishes into B, which republishes into A. The steps `failing`, such as `Fence B`, fail; those that end
    /// in `!` are refused. Returns all steps, and the streams that may accept writes nowhere.
    fn run(failing: &[&str]) -> (String, String) {
        let site = |name, role, other| {
            let copy = |name: &str| Replication { stream: name.to_owned(), ..stream(role, other, 1, "a") };
            SiteView::of(name, ["A", "B", "C"].map(copy))
        };
        let (here, there) = (site("west", Role::Standby, "east"), site("east", Role::Origin, ""));
        let mut plan = Plan::new(&here, &there, Selection::All);
        plan.order(topology(&[republishing("A", "none"), republishing("B", "A"), republishing("C", "B")]));
        let mut progress = Progress::new(&[Account { here: &here, there: &there, plan: &plan }]);
        let mut log = Vec::new();
        while let Some(Wave { phase, steps }) = progress.next_wave() {
            let names: String = steps.iter().map(|(at, _)| progress.members()[*at].name).collect();
            log.push(format!("{phase:?} {names}"));
            for (at, _) in steps {
                let step = format!("{phase:?} {}", progress.members()[at].name);
                let failure = failing.iter().find(|failing| failing.starts_with(&step));
                let failure =
                    failure.map(|failing| Failure { reason: step, is_refusal: failing.ends_with('!') });
                progress.record(at, failure.map_or_else(|| Ok(stream(Role::Fenced, "west", 1, "a")), Err));
            }
        }
        let stuck = progress.members().iter().filter(|member| member.is_stuck());
        (log.join(", "), stuck.map(|member| member.name).collect())
    }

    const DRAINED: &str = "Prepare ABC, Fence C, Fence B, Fence A, Drain ABC";

    #[test]
    fn streams_are_fenced_upstream_first_and_promoted_downstream_first() {
        assert_eq!(
            run(&[]),
            (format!("{DRAINED}, Promote A, Promote B, Promote C, Rejoin ABC"), String::new())
        );
    }

    #[test]
    fn a_failure_before_any_promotion_calls_the_switchover_off() {
        let called_off = "CallOff A, CallOff B, CallOff C";

        assert_eq!(run(&["Prepare B"]).0, "Prepare ABC");
        assert_eq!(run(&["Fence B"]).0, "Prepare ABC, Fence C, Fence B, CallOff B, CallOff C");
        assert_eq!(run(&["Drain C"]), (format!("{DRAINED}, {called_off}"), String::new()));
        assert_eq!(
            run(&["Promote A!", "CallOff B"]),
            (format!("{DRAINED}, Promote A, {called_off}"), "B".into())
        );
    }

    #[test]
    fn after_a_possible_promotion_nothing_is_called_off_and_no_stream_feeds_a_standby() {
        assert_eq!(run(&["Promote A"]), (format!("{DRAINED}, Promote A"), "ABC".into()));
        assert_eq!(run(&["Promote B!"]), (format!("{DRAINED}, Promote A, Promote B, Rejoin A"), "BC".into()));
    }
}
