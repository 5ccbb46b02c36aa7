//! The phases of a switchover that change something: fence all, drain all, promote all, rejoin all.
//!
//! Until a stream may have been promoted, a failure calls the switchover off. From then on the only way is forward, because the
//! promoted stream may have accepted writes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use levee_protocol::api::call;
use levee_protocol::api::site::{FenceRequest, PromoteRequest, RejoinRequest, Rejoined, Replication, Role};

use crate::site::api::is_refusal;
use crate::site::report::{Outcome, Report, Row};
use crate::site::switchover::if_fenced;
use crate::site::switchover::plan::{Plan, swapped};
use crate::site::{Options, catch_up, graph};

/// A stream on its way.
struct Member<'a> {
    plan: &'a Plan<'a>,
    name: &'a str,
    depth: usize,
    state: State,
    failure: Option<anyhow::Error>,
}

enum State {
    /// It has not been asked for anything yet.
    Waiting,
    /// Its origin will be sent this request.
    Ready(FenceRequest),
    /// Its origin was sent the request, and did not confirm it.
    MaybeFenced,
    Fenced,
    /// Its promotion was requested, and neither confirmed nor refused.
    MaybePromoted,
    Promoted(Box<Replication>),
    /// Its origin accepts writes, after it may have been fenced.
    CalledOff,
}

/// Adds a row for each stream of the plans.
pub(super) async fn run(plans: &[Plan<'_>], report: &mut Report, options: &Options) {
    let mut members = Vec::new();
    for plan in plans {
        let member = |name, depth, state| Member { plan, name, depth, state, failure: None };
        for (name, depth) in &plan.standbys {
            let is_fenced = plan.there.streams.get(name).is_some_and(|origin| origin.role == Role::Fenced);
            members.push(member(
                name.as_str(),
                *depth,
                if is_fenced { State::Fenced } else { State::Waiting },
            ));
        }
        for name in &plan.promoted {
            members.push(member(
                name.as_str(),
                0,
                State::Promoted(Box::new(plan.here.streams[name].clone())),
            ));
        }
    }
    take_over(&mut members, options).await;
    let may_call_off = !members.iter().any(Member::may_be_promoted);
    if may_call_off {
        for wave in promotion_waves(&mut members) {
            options.for_each("Calling off", wave, async |member| member.call_off().await).await;
        }
    }
    let is_stuck = |member: &Member<'_>| {
        matches!(member.state, State::MaybeFenced | State::Fenced | State::MaybePromoted)
    };
    if let Some(Member { plan, .. }) = members.iter().find(|member| is_stuck(member)) {
        report.notes.push(if_fenced(plan.here.name(), plan.there.name()));
    } else if may_call_off {
        report
            .notes
            .push(format!("The switchover was canceled: {} accepts writes, as before.", options.from));
    }
    // The request for the first partition of a stream has all of them rejoin.
    for wave in graph::waves(members, |member| member.plan.there.is_later_partition(member.name)) {
        let rows = options.for_each("Rejoining", wave, async |member| member.finish().await).await;
        report.streams.extend(rows.into_iter().flatten());
    }
}

/// Stops at the first failure before the promotions.
async fn take_over(members: &mut [Member<'_>], options: &Options) {
    if !phase("Preparing", members.iter_mut().collect(), Member::prepare, options).await {
        return;
    }
    for wave in waves(members) {
        if !phase("Fencing", wave, Member::fence, options).await {
            return;
        }
    }
    if !phase("Draining", members.iter_mut().collect(), Member::drain, options).await {
        return;
    }
    let (mut held, mut has_promoted) = (BTreeSet::new(), members.iter().any(Member::may_be_promoted));
    for mut wave in promotion_waves(members) {
        // What a promoted stream republishes into one that is not would go nowhere.
        for member in &mut wave {
            let (plan, name) = (member.plan, member.name);
            if let Some(to) =
                plan.graph.destinations(name).find(|to| held.contains(&(plan.here.account(), *to)))
            {
                member.failure = Some(anyhow::anyhow!("it republishes into {to}, which was not promoted"));
            }
        }
        let ready = wave.iter_mut().map(|member| &mut **member).filter(|member| member.failure.is_none());
        phase("Promoting", ready.collect(), Member::promote, options).await;
        held.extend(
            wave.iter()
                .filter(|member| member.failure.is_some())
                .map(|member| (member.plan.here.account(), member.name)),
        );
        has_promoted |= wave.iter().any(|member| member.may_be_promoted());
        if !has_promoted {
            return;
        }
    }
}

fn waves<'m, 'a>(members: &'m mut [Member<'a>]) -> Vec<Vec<&'m mut Member<'a>>> {
    graph::waves(members, |member| member.depth)
}

/// Downstream first, and the first partition of a stream before the others.
fn promotion_waves<'m, 'a>(members: &'m mut [Member<'a>]) -> Vec<Vec<&'m mut Member<'a>>> {
    graph::waves(members, |member| (Reverse(member.depth), member.plan.here.is_later_partition(member.name)))
}

/// Takes a step with each member that is not promoted yet. False if one failed.
async fn phase<'a>(
    label: &str,
    mut members: Vec<&mut Member<'a>>,
    step: impl AsyncFn(&mut Member<'a>) -> Result<()>,
    options: &Options,
) -> bool {
    members.retain(|member| !member.may_be_promoted());
    let take_step = async |member: &mut Member<'a>| {
        member.failure = step(member).await.err();
        member.failure.is_none()
    };
    options.for_each(label, members, take_step).await.into_iter().all(|is_done| is_done)
}

impl Member<'_> {
    const fn may_be_promoted(&self) -> bool {
        matches!(self.state, State::MaybePromoted | State::Promoted(_))
    }

    /// Reads what the fence needs, so that writes do not have to wait for that.
    async fn prepare(&mut self) -> Result<()> {
        if matches!(self.state, State::Waiting) {
            let standby = self.plan.here.api.info(self.name).await?;
            let identity = standby.lineage.context("the standby has never reached its origin")?.identity;
            let site = self.plan.here.name().to_owned();
            self.state = State::Ready(FenceRequest { site, identity, epoch: standby.epoch, planned: true });
        }
        Ok(())
    }

    async fn fence(&mut self) -> Result<()> {
        let State::Ready(request) = &self.state else { return Ok(()) };
        let (request, there) = (request.clone(), &self.plan.there);
        self.state = State::MaybeFenced;
        let origin =
            there.api.call(call::site_fence(self.name, &request)).await.context("fence the origin")?;
        let is_fenced = origin.role == Role::Fenced && origin.site == request.site;
        self.state = if is_fenced { State::Fenced } else { State::Waiting };
        ensure!(is_fenced, "the stream in {} is not the origin of this standby", there.name());
        Ok(())
    }

    async fn drain(&mut self) -> Result<()> {
        catch_up::poll(&self.plan.here.api, self.name, |state| state.is_drained).await.map(drop)
    }

    async fn promote(&mut self) -> Result<()> {
        let request = PromoteRequest { from: self.plan.there.name().to_owned(), planned: true };
        match self.plan.here.api.call(call::site_promote(self.name, &request)).await {
            Ok(promoted) => self.state = State::Promoted(Box::new(promoted.replication)),
            Err(error) => {
                if !is_refusal(&error) {
                    self.state = State::MaybePromoted;
                }
                return Err(error.context("promote the standby"));
            }
        }
        Ok(())
    }

    async fn call_off(&mut self) {
        if !matches!(self.state, State::MaybeFenced | State::Fenced) {
            return;
        }
        let request = PromoteRequest { from: self.plan.here.name().to_owned(), planned: false };
        match self.plan.there.api.call(call::site_promote(self.name, &request)).await {
            Ok(_) => self.state = State::CalledOff,
            Err(error) => {
                let cause = self.failure.as_ref().map(|cause| format!("{cause:#}; ")).unwrap_or_default();
                self.failure = Some(error.context(format!("{cause}cancel the switchover")));
            }
        }
    }

    /// Lets the old origin rejoin if the stream was promoted, and says what state the stream is in.
    async fn finish(self) -> Vec<Row> {
        let (name, from) = (self.name, self.plan.there.name());
        let state = match &self.state {
            State::Promoted(promoted) => {
                let rows = self.rejoin(promoted).await.into_iter();
                return rows.map(|row| row.in_account(self.plan.here.account())).collect();
            }
            State::Waiting | State::Ready(_) => format!("not moved, and not fenced in {from}"),
            State::CalledOff => format!("not moved; {from} accepts writes again"),
            State::MaybeFenced => format!("not promoted here, and possibly fenced in {from}"),
            State::Fenced => format!("fenced in {from} and not promoted here"),
            State::MaybePromoted => format!("fenced in {from} and possibly promoted here"),
        };
        let is_writable = matches!(self.state, State::Waiting | State::Ready(_) | State::CalledOff);
        let row = Row::new(name, if is_writable { Outcome::Skipped } else { Outcome::Failed }, state);
        vec![self.failure.iter().fold(row, Row::failed_later).in_account(self.plan.here.account())]
    }

    /// Waits until the old origin follows, because in zero-loss mode publishes fail before that. The first partition of a
    /// stream also gives a row for each other one that had diverged.
    async fn rejoin(&self, promoted: &Replication) -> Vec<Row> {
        let (name, site, there) = (self.name, self.plan.here.name(), &self.plan.there);
        let request = RejoinRequest { from: site.to_owned(), dry_run: false };
        let is_first = there.shares_roles() && !there.is_later_partition(name);
        let target = if is_first { there.whole_name(name) } else { name };
        let rejoined = async {
            let rejoined = there.api.call(call::site_rejoin(target, &request)).await?;
            catch_up::poll(&there.api, name, |state| catch_up::has_reached(state, promoted)).await?;
            anyhow::Ok(rejoined)
        };
        let done = |name: &str, rejoined: &Rejoined| {
            Row::new(name, Outcome::Done, swapped(site, there.name())).with_divergence(rejoined)
        };
        match rejoined.await.with_context(|| format!("{} has not rejoined", there.name())) {
            Ok(rejoined) => {
                let own = done(name, rejoined.partitions.get(name).unwrap_or(&rejoined)).with_state(promoted);
                let others = rejoined
                    .partitions
                    .iter()
                    .filter(|(other, one)| *other != name && one.diverged_messages > 0);
                others.map(|(other, one)| done(other, one)).chain([own]).collect()
            }
            Err(error) => vec![
                Row::new(name, Outcome::Done, "accepts writes here")
                    .failed_later(&error)
                    .with_state(promoted),
            ],
        }
    }
}
