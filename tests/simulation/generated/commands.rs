//! The site commands. They take their decisions from [`levee_failover`], as `levee site` does, and send the requests.
//! An error stands for an exit status other than 0.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use levee_failover::contents::Comparison;
use levee_failover::copies::has_reached;
use levee_failover::loss::AcknowledgedLoss;
use levee_failover::switchover::{self, Account, Failure, Progress, Step};
use levee_failover::{LeftOut, LeftOutKind, Selection, SiteView, Topology, promote, rejoin};
use levee_protocol::api::site::{
    CheckRequest, Conflict, ConflictKind, InfoRequest, PromoteRequest, RejoinRequest, Replication,
    StatusRequest, may_protect, standby_config,
};
use levee_protocol::api::{Call, call};
use levee_protocol::graph::waves;
use tokio::time::Instant;

use crate::connection::Client;
use crate::host::Site;
use crate::world::World;

/// How long a request is retried, and how long a standby may make no progress.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PAUSE: Duration = Duration::from_millis(40);

/// When a rejoin ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Until {
    /// The standbys could be promoted, however much they lag.
    Following,
    CaughtUp,
}

/// Moves the origins to `site`.
pub(crate) async fn switchover(world: &Arc<World>, site: Site) -> Result<(), Failure> {
    let (near, far) = (Api::of(world, site), Api::of(world, site.other()));
    let (here, there) = (near.view().await?, far.view().await?);
    let mut plan = switchover::Plan::new(&here, &there, Selection::All);
    let origins = plan.streams_to_read(&here, &there);
    plan.order(far.topology(&there, there.name(), origins).await);
    require_all(&plan.left_out)?;
    require_none(plan.splits(&here, &there))?;
    let names: Vec<String> = plan.standbys.keys().cloned().collect();
    let catch_up =
        async |name: &String| near.poll(name, |standby| has_reached(standby, &there.streams[name])).await;
    try_join_all(names.iter().map(catch_up)).await?;
    try_join_all(names.iter().map(|name| compare(&near, &far, name, Comparison::difference))).await?;
    let check = |from: &str| CheckRequest { from: from.to_owned(), planned: true, ..CheckRequest::default() };
    require_none(
        near.call(call::site_check(&CheckRequest { promote: names.clone(), ..check(there.name()) }))
            .await?
            .conflicts,
    )?;
    require_none(
        far.call(call::site_check(&CheckRequest { rejoin: names, ..check(here.name()) })).await?.conflicts,
    )?;

    let mut progress = Progress::new(&[Account { here: &here, there: &there, plan: &plan }]);
    while let Some(wave) = progress.next_wave() {
        let take = async |(at, step): (usize, Step)| {
            (at, take_step(&near, &far, progress.members()[at].name, step).await)
        };
        let results = join_all(wave.steps.into_iter().map(take)).await;
        results.into_iter().for_each(|(at, result)| progress.record(at, result));
    }
    let failure = progress
        .members()
        .iter()
        .find_map(|member| Some(format!("{}: {}", member.name, member.failure.as_ref()?)));
    failure.map_or(Ok(()), |reason| Err(failed(reason)))
}

async fn take_step(near: &Api, far: &Api, name: &str, step: Step) -> Result<Replication, Failure> {
    match step {
        Step::ReadStandby => near.poll(name, |_| true).await,
        Step::Fence(request) => far.call(call::site_fence(name, &request)).await,
        Step::AwaitDrained => {
            let drained = near.poll(name, |standby| standby.is_drained).await?;
            compare(near, far, name, Comparison::final_difference).await.map(|()| drained)
        }
        Step::Promote(request) => Ok(near.call(call::site_promote(name, &request)).await?.replication),
        Step::CallOff(request) => Ok(far.call(call::site_promote(name, &request)).await?.replication),
        Step::Rejoin { target, request, promoted } => {
            far.call(call::site_rejoin(&target, &request)).await?;
            far.poll(name, |standby| has_reached(standby, &promoted)).await
        }
    }
}

async fn compare(
    near: &Api,
    far: &Api,
    name: &str,
    difference: fn(&Comparison) -> Option<String>,
) -> Result<(), Failure> {
    let standby = near.call(call::site_inventory(name, None)).await?;
    let origin = far.call(call::site_inventory(name, Some(&standby))).await?;
    difference(&Comparison { standby, origin })
        .map_or(Ok(()), |text| Err(failed(format!("{name} differs: {text}"))))
}

/// Promotes the standbys in `site`, and adds to `claims` what it says of each.
pub(super) async fn promote(
    world: &Arc<World>,
    site: Site,
    claims: &mut BTreeMap<String, AcknowledgedLoss>,
) -> Result<(), Failure> {
    let included = promote::Included { deleted: true, seeding: false };
    promote_streams(world, site, Selection::All, included, claims).await
}

/// The same for some of them.
pub(crate) async fn promote_streams(
    world: &Arc<World>,
    site: Site,
    selection: Selection<'_>,
    included: promote::Included,
    claims: &mut BTreeMap<String, AcknowledgedLoss>,
) -> Result<(), Failure> {
    let (near, from) = (Api::of(world, site), site.other().name());
    let here = near.view().await?;
    let mut plan = promote::Plan::new(&here, from, selection, included);
    if plan.needs_other_site()
        && let Ok(there) = Api::of(world, site.other()).view().await
    {
        plan.refuse_taken_over(&there);
    }
    let topology = near.topology(&here, from, plan.streams_to_read()).await;
    let (ranks, request) = (plan.ranks(&topology), PromoteRequest { from: from.to_owned(), planned: false });
    for standby in &plan.streams {
        let loss =
            AcknowledgedLoss::of(topology.streams.get(&standby.stream).unwrap_or(standby), here.name());
        claims.insert(standby.stream.clone(), loss);
    }
    for wave in waves(plan.names(), |name| ranks[name]) {
        try_join_all(wave.into_iter().map(|name| near.call(call::site_promote(name, &request)))).await?;
    }
    require_all(&plan.left_out)
}

/// Makes streams in `site` standbys, and creates those that are missing. Returns the other site as it was before.
pub(crate) async fn begin_rejoin(
    world: &Arc<World>,
    site: Site,
    selection: Selection<'_>,
) -> Result<SiteView, Failure> {
    let (near, far) = (Api::of(world, site), Api::of(world, site.other()));
    let (here, there) = (near.view().await?, far.view().await?);
    let plan = rejoin::Plan::new(&here, &there, selection);
    let request = RejoinRequest { from: there.name().to_owned(), dry_run: false };
    let take = async |&(name, step): &(&str, rejoin::Step)| {
        if step == rejoin::Step::Rejoin {
            return near.call(call::site_rejoin(name, &request)).await.map(drop);
        }
        let origin = far.call(call::stream_info(name)).await?.config;
        if may_protect(&origin, here.name()).is_ok() {
            let replicas = i32::try_from(world.plan.servers(site)).expect("a few");
            near.call(call::stream_create(&standby_config(&origin, there.name(), replicas))).await?;
        }
        Ok(())
    };
    join_all(plan.steps.iter().map(take)).await.into_iter().collect::<Result<(), Failure>>()?;
    require_all(&plan.left_out)?;
    Ok(there)
}

/// The same for all streams, and waits for the standbys.
pub(super) async fn rejoin(world: &Arc<World>, site: Site, until: Until) -> Result<(), Failure> {
    let (near, there) = (Api::of(world, site), begin_rejoin(world, site, Selection::All).await?);
    let origins =
        there.streams.values().filter(|origin| world.plan.topology().node(&origin.stream).is_some());
    let wait = async |origin: &Replication| {
        let last_seq = if until == Until::CaughtUp { origin.last_seq } else { 0 };
        let target = Replication { last_seq, ..origin.clone() };
        near.poll(&origin.stream, |standby| has_reached(standby, &target)).await
    };
    try_join_all(origins.map(wait)).await.map(drop)
}

fn require_all(left_out: &[LeftOut]) -> Result<(), Failure> {
    let stream = left_out.iter().find(|stream| stream.kind == LeftOutKind::Failed);
    stream.map_or(Ok(()), |stream| Err(failed(format!("{}: {}", stream.stream, stream.detail))))
}

/// The origins are there, whatever their standbys remember.
fn require_none(conflicts: Vec<Conflict>) -> Result<(), Failure> {
    let blocker = conflicts
        .into_iter()
        .find(|conflict| !conflict.is_warning && conflict.kind != ConflictKind::OriginLost);
    blocker.map_or(Ok(()), |conflict| Err(failed(format!("{}: {}", conflict.stream, conflict.reason))))
}

fn failed(reason: String) -> Failure {
    Failure { reason, is_refusal: false }
}

/// The API of one site.
struct Api(Client);

impl Api {
    fn of(world: &Arc<World>, site: Site) -> Self {
        Self(Client::of(world, site))
    }

    async fn call<R>(&self, call: Call<R>) -> Result<R, Failure> {
        match tokio::time::timeout(TIMEOUT, self.0.insist(&call)).await {
            Ok(result) => result.map_err(|error| Failure {
                reason: format!("{}: {error}", call.target),
                is_refusal: error.code < 500,
            }),
            Err(_) => Err(failed(format!("{} is not available", call.target))),
        }
    }

    async fn view(&self) -> Result<SiteView, Failure> {
        let mut status = self.call(call::site_status(&StatusRequest { offset: 0, triggers: true })).await?;
        let streams = status.streams.drain(..).map(|stream| (stream.stream.clone(), stream)).collect();
        Ok(SiteView { status, streams })
    }

    async fn topology(&self, view: &SiteView, origins_site: &str, streams: Vec<&Replication>) -> Topology {
        let request = InfoRequest { config: true, survey: true, ..InfoRequest::default() };
        let read = async |stream: &Replication| {
            let state = self.call(call::site_info(&stream.stream, &request)).await;
            (stream.stream.clone(), state.map_err(|failure| failure.reason))
        };
        Topology::new(origins_site, join_all(streams.into_iter().map(read)).await, &view.status.triggers)
    }

    /// Polls a standby until it is ready, or stalls.
    async fn poll(
        &self,
        name: &str,
        is_ready: impl Fn(&Replication) -> bool,
    ) -> Result<Replication, Failure> {
        let mut moved = (0, Instant::now());
        loop {
            let state = self.call(call::site_info(name, &InfoRequest::default())).await?;
            if is_ready(&state) {
                return Ok(state);
            } else if state.last_seq != moved.0 {
                moved = (state.last_seq, Instant::now());
            } else if moved.1.elapsed() > TIMEOUT {
                return Err(failed(format!("{name} is stuck at {}: {:?}", state.last_seq, state.origins)));
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }
}
