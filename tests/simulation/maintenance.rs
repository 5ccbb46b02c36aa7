//! What the cluster must manage after the faults: a scrub, balanced leaders, and a recovery from a lost quorum.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::api::recovery::{RecoveryRequest, RecoveryStatus};
use levee_protocol::api::scrub::{PassState, ProblemKind, ScrubRequest, ServerScrub};
use levee_protocol::api::{PurgeRequest, call};

use crate::bucket::BucketFaults;
use crate::connection::Client;
use crate::faults::FaultKind;
use crate::host::Site;
use crate::plan::Feature;
use crate::rng::Rng;
use crate::world::{Loss, World, eventually};

/// Several grace periods of the tier.
const SPLIT_DURATION: Duration = Duration::from_secs(8);

/// Runs a scrub, which must repair the injected corruption and find nothing else.
pub(crate) async fn scrub(world: &Arc<World>) -> Result<(), String> {
    let client = Client::system(world);
    let start = call::scrub_start(&ScrubRequest::default());
    client.poll(&start, |status| status.servers.iter().all(|server| server.error.is_empty())).await;
    let is_done = |server: &ServerScrub| {
        server.requested.as_ref().is_some_and(|pass| pass.state == PassState::Completed)
            && server.problems.iter().all(|problem| problem.outcome.is_resolved())
    };
    for server in
        client.poll(&call::scrub_status(), |status| status.servers.iter().all(is_done)).await.servers
    {
        let is_injected = |kind| kind == ProblemKind::Corrupt && world.plan.injects(FaultKind::BitRot);
        if let Some(problem) = server.problems.iter().find(|problem| !is_injected(problem.kind)) {
            return Err(format!("the scrub of {} reports {problem:?}", server.name));
        }
    }
    world.trace.count("scrubs");
    Ok(())
}

/// Waits until no stream has a replica on a server that leads two streams fewer than its leader's.
pub(crate) async fn balance(world: &World) -> Result<(), String> {
    let is_balanced = || {
        let processes = world.processes(Site::East);
        let led = |node| {
            let process = processes.iter().filter(move |process| process.host.node() == node);
            process
                .flat_map(|process| process.jetstream.host.replicas().all())
                .filter(|replica| replica.leader().is_some())
        };
        for node in processes.iter().map(|process| process.host.node()) {
            let mut followers = led(node).flat_map(|replica| replica.assignment().replicas.clone());
            if let Some(idle) = followers.find(|other| led(*other).count() + 1 < led(node).count()) {
                return Err(format!(
                    "{node} leads {} streams and {idle} leads {}",
                    led(node).count(),
                    led(idle).count()
                ));
            }
        }
        Ok(())
    };
    if is_balanced().is_err() {
        world.trace.count("imbalances corrected");
    }
    // A server that has failed repeatedly gets no leaders for minutes.
    for _ in 0..4 {
        if eventually(is_balanced).await.is_ok() {
            break;
        }
    }
    is_balanced()
}

/// Recovers the cluster without two of its servers, and replaces those by empty ones. The replicas must be equal, so that
/// the recovery loses nothing.
///
/// With a tier, the two run on for a while behind a partition and purge their streams. That must not cost the recovered
/// cluster an object.
pub(crate) async fn recover(world: &Arc<World>) -> Result<(), String> {
    let mut lost = world.processes(Site::East);
    let first = Rng::new(world.seed, "recovery").pick(&[0, 1, 2]);
    lost.rotate_left(first);
    lost.truncate(2);
    let partition = world.isolate(|host| lost.iter().any(|process| process.host.ip == host.ip));
    let is_split = world.plan.has(Feature::Tier);
    for process in &lost {
        process.host.is_left_behind.store(true, Ordering::Relaxed);
        if !is_split {
            world.crash(&process.host, Loss::AllBut(0));
        }
    }

    // The objects are safe only if the recovery begins within a grace period, and planning takes longer than this short one.
    world.bucket.set_faults(BucketFaults { refused: 100, ..BucketFaults::default() });
    recover_survivors(&Client::system(world)).await?;

    if is_split {
        let client = Client::new(world);
        for which in world.plan.streams() {
            client.connect_to(&lost[0]);
            let _ = client.call(&call::stream_purge(which.name(), &PurgeRequest::default())).await;
        }
        tokio::time::sleep(SPLIT_DURATION).await;
    }
    for process in &lost {
        world.crash(&process.host, Loss::AllBut(0));
        process.host.replace_disk();
        world.start(&process.host);
    }
    drop(partition);
    Ok(())
}

/// Sends the requests of `levee recover` to a cluster that has lost two servers.
pub(crate) async fn recover_survivors(client: &Client) -> Result<(), String> {
    let world = &client.world;
    loop {
        let plan = client
            .poll(&call::recover_plan(), |plan| {
                plan.servers.iter().filter(|server| !server.survives).count() == 2
            })
            .await;
        if client
            .call(&call::recover_start(&RecoveryRequest { servers: plan.servers, no_gap: true }))
            .await
            .is_ok()
        {
            break;
        }
    }
    world.bucket.set_faults(BucketFaults::default());
    match client
        .poll(&call::recover_status(), |status| !matches!(status, RecoveryStatus::Running { .. }))
        .await
    {
        RecoveryStatus::Done => world.trace.count("recoveries"),
        status => return Err(format!("the recovery ends as {status:?}")),
    }
    Ok(())
}
