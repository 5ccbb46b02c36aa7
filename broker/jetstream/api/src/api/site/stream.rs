//! The site endpoints that a stream's leader answers.

use levee_broker_core::feed::rejoin::witnesses_around;
use levee_copies::replication::{self, RoleTasks, fencing, import};
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::{Endpoint, codec};
use levee_protocol::api::site::witnesses::WitnessRequest;
use levee_protocol::api::site::{FenceRequest, InfoRequest, Lag, LeaderNotice};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::SiteCommand;
use levee_replica::stream::LeaderHandle;
use levee_replica::stream::ingest::drain;
use levee_runtime::blocking::run_blocking;
use serde::de::IgnoredAny;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{body, require_link};
use crate::api::spanning;

pub(super) fn info(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    respond(cx, &led, &body(cx)?)
}

pub(super) fn terms(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    let raft_term = replica.group().leadership().borrow().raft_term;
    Ok(cx.request.endpoint.success(&replica.read(|machine, _| machine.site().term_report(raft_term))))
}

pub(super) fn witnesses(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    let WitnessRequest { witnesses_around: seq } = cx.decode()?;
    Ok(cx
        .request
        .endpoint
        .success(&replica.read_messages(|machine, view| witnesses_around(machine, view, seq))))
}

pub(super) async fn fence(cx: &Context<'_>) -> ApiResult {
    let (request, led) = (body::<FenceRequest>(cx)?, cx.local_leader()?);
    require_link(cx, &request.site)?;
    let drained = drain::before_fence(&cx.jetstream.host, &led, &request).await?;
    let fenced = fencing::accept(&cx.jetstream.server, &led.replica, request).await;
    drained.finish().await;
    fenced?;
    if led.replica.assignment().shares_role()
        && led.replica.read(|machine, _| machine.site().fenced_by().is_some())
    {
        // The stream must not grow after the response, because a switchover relies on its count.
        cx.jetstream
            .local_api
            .send::<IgnoredAny>(cx.account, Endpoint::SiteRefresh, cx.request.stream, &())
            .await?;
    }
    respond(cx, &led, &InfoRequest::default())
}

pub(super) async fn reclaim(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    codec::decode_reclaim(cx.body)?;
    if led.replica.assignment().shares_role() {
        return Err(ApiError::replication_refused(
            "all partitions of a stream have the same role; promote the stream",
        ));
    }
    if led.replica.read(|machine, _| machine.site().fenced_by().is_some()) {
        let (now, command) = (led.replica.now(cx.jetstream.server.clock()), SiteCommand::Reclaim(true));
        led.replica.commit(&StreamCommand::Site { now, command }).await.map_err(|error| cx.failed(&error))?;
    }
    respond(cx, &led, &InfoRequest::default())
}

pub(super) fn leader(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    led.leader.duty::<RoleTasks>().on_origin_leader(&body::<LeaderNotice>(cx)?.server);
    respond(cx, &led, &InfoRequest::default())
}

pub(super) async fn import(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    let assignment = replica.assignment();
    let spanning = Box::pin(spanning::consumers_joined_by(cx, &assignment.config));
    let imported = import::take(&cx.jetstream.replicator, &replica, cx.body, spanning).await?;
    Ok(cx.request.endpoint.success(&imported))
}

pub(super) fn respond(cx: &Context<'_>, led: &LeaderHandle, request: &InfoRequest) -> ApiResult {
    let mut replication = replication::describe(&cx.jetstream.server, led, request);
    // A new stream has a leader a moment before it has a configuration.
    if replication.stream.is_empty() {
        return Err(ApiError::not_available());
    }
    for (site, finding) in led.leader.duty::<RoleTasks>().findings(&cx.jetstream.server) {
        replication
            .standbys
            .extend(finding.rival.map(|rival| Lag::rival(cx.jetstream.nodes.domain(), site, rival)));
    }
    replication.origin_loss = led.replica.assignment().config.origin_loss();
    replication.is_lag_lower_bound = !(replication.origins.is_empty() || replication.is_drained);
    if request.survey {
        let survey = run_blocking(|| {
            led.replica.read(|machine, _| machine.site().survey_consumers(request.survey_replicas))
        });
        replication.survey = Some(Box::new(survey));
        replication.group = Some(led.replica.group_id());
    }
    Ok(cx.request.endpoint.success(&replication))
}
