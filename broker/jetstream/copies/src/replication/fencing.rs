//! How an old origin learns of a promotion: the promoted stream tells it, and after a restart it asks its standbys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::feed::standby;
use levee_meta::remote_request::{notify_through_gateway, request_at};
use levee_meta::server::Server;
use levee_protocol::api::site::{FenceRequest, LeaderNotice, Replication, Role};
use levee_protocol::api::{ApiError, Endpoint};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, RemoteStream, Rollback, SiteCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Lineage, StandbyPosition};
use levee_replica::stream::Replica;
use levee_replica::stream::ingest::Ingest;
use serde::de::IgnoredAny;

use crate::replication::{Replicator, STREAM_NOT_FOUND};

/// A new link cuts this short.
const FENCE_RETRY: Duration = Duration::from_secs(1);
/// For so long after a server's start, its site may be coming back from an outage in which a standby was promoted.
const RECENT_START: Duration = Duration::from_secs(60);
/// How long a new leader tries to reach its standbys. After a recent start, publishes wait meanwhile.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
const ANNOUNCE_RETRY: Duration = Duration::from_millis(50);

/// Fences the former origin of a promoted stream, however long its site is gone.
pub(super) async fn fence(
    replicator: Arc<Replicator>,
    replica: Arc<Replica>,
    origin: RemoteStream,
    lineage: Lineage,
) {
    let (account, epoch) = (replica.assignment().account.clone(), lineage.epoch());
    let site = replicator.host.nodes.domain().to_owned();
    let mut request =
        FenceRequest { site, epoch: lineage.promoted_epoch(), identity: lineage.identity, planned: false };
    let mut connected = replicator.host.server.links().connected();
    loop {
        connected.mark_unchanged();
        let was_forced = request.planned;
        let endpoint = (Endpoint::SiteFence, origin.stream.as_str());
        notify_through_gateway(&replicator.host.server, (&origin.site, &account), endpoint, &request);
        let fenced =
            request_at::<Replication>(&replicator.host.server, (&origin.site, &account), endpoint, &request)
                .await;
        let is_done = match fenced {
            Ok(other) => {
                break_tie(&replicator.host.server, &replica, &origin.site, &other, &mut request).await
            }
            Err(error) => error.err_code == STREAM_NOT_FOUND,
        };
        if is_done {
            let (now, command) =
                (replica.now(replicator.host.server.clock()), SiteCommand::FenceConfirmed(epoch));
            if replica.propose(&StreamCommand::Site { now, command }).await.is_ok() {
                return;
            }
        }
        let pause = if request.planned == was_forced { FENCE_RETRY } else { Duration::ZERO };
        let _ = tokio::time::timeout(pause, connected.changed()).await;
    }
}

/// Decides between this stream and one that `request` has not fenced because its epoch is as high, or it was restored. False if the request has to
/// be sent again.
async fn break_tie(
    server: &Server,
    replica: &Replica,
    site: &str,
    other: &Replication,
    request: &mut FenceRequest,
) -> bool {
    let (own, is_frozen) = replica.read(|machine, _| (machine.lineage(), machine.is_frozen()));
    // A stream that was restored in the old origin's place has another identity, and the same clients.
    let restored = other.lineage.as_ref().filter(|_| other.is_restored && other.role == Role::Origin);
    if let Some(theirs) = restored.filter(|theirs| theirs.identity != own.identity && !is_frozen) {
        (request.identity, request.planned) = (theirs.identity.clone(), true);
        return false;
    }
    let Some(theirs) = rival(&own, other).filter(|_| !is_frozen) else { return true };
    if own.outranks(theirs) {
        // The form that does not compare epochs, and that every release knows.
        request.planned = true;
        return false;
    }
    yield_to(server, replica, site, theirs).await.is_ok()
}

/// The lineage of another site's stream, if that is a writable copy of this one.
fn rival<'a>(own: &Lineage, other: &'a Replication) -> Option<&'a Lineage> {
    let is_writable = matches!(other.role, Role::Origin | Role::Mirror);
    other.lineage.as_ref().filter(|theirs| is_writable && theirs.identity == own.identity)
}

async fn yield_to(server: &Server, replica: &Replica, site: &str, theirs: &Lineage) -> Result<(), ApiError> {
    let (site, identity) = (site.to_owned(), theirs.identity.clone());
    accept(server, replica, FenceRequest { site, identity, epoch: theirs.epoch(), planned: true }).await
}

/// Refuses a standby that has messages which this origin has lost, and begins an epoch so that the refusal lasts.
pub(super) async fn check_history(
    server: &Server,
    replica: &Replica,
    standby: &StandbyPosition,
    site: &str,
) -> Result<(), ApiError> {
    let rolled_back = replica.read(|machine, view| {
        standby::is_rolled_back(machine, view, standby).then(|| {
            (machine.level(), machine.lineage().epoch(), standby::shared_seq(machine, view, standby))
        })
    });
    let Some((level, epoch, shared_seq)) = rolled_back else { return Ok(()) };
    if level < FeatureLevel::V3 {
        return Err(ApiError::replication_refused(
            "the origin has lost messages that this standby has. Promote or delete the standby",
        ));
    }
    let command = if level >= FeatureLevel::V4 {
        SiteCommand::RolledBackTo(Rollback { epoch, shared_seq })
    } else {
        SiteCommand::RolledBack(epoch)
    };
    let command = StreamCommand::Site { now: replica.now(server.clock()), command };
    replica.propose(&command).await.map_err(|error| replica.failed("recording a rollback", &error))?;
    let name = &replica.assignment().config.name;
    tracing::error!(
        "stream '{name}' has lost messages that its standby in site {site} has; a new epoch begins"
    );
    Ok(())
}

/// Stops writes at a stream that this server leads, if `request` concerns it.
pub async fn accept(server: &Server, replica: &Replica, request: FenceRequest) -> Result<(), ApiError> {
    let FenceRequest { site, identity, epoch, planned } = request;
    let (level, role) = replica.read(|machine, _| (machine.level(), machine.role()));
    if level < FeatureLevel::V2 {
        return Err(ApiError::not_available());
    }
    let command = SiteCommand::Fence(Fence { site: site.clone(), identity, epoch, planned });
    let command = StreamCommand::Site { now: replica.now(server.clock()), command };
    replica.propose(&command).await.map_err(|error| replica.failed("fencing", &error))?;
    if role != Role::Fenced && replica.read(|machine, _| machine.role()) == Role::Fenced {
        let name = &replica.assignment().config.name;
        tracing::warn!("stream '{name}' is fenced and refuses writes: site {site} takes over");
    }
    Ok(())
}

/// Has meta fence the other partitions of a fenced one. The site that took over may not know them all.
pub(super) async fn report(replicator: Arc<Replicator>, replica: Arc<Replica>) {
    loop {
        let assignment = replica.assignment();
        if assignment.fenced_by.is_some()
            && replica.read(|machine, _| machine.revision()) <= assignment.revision
        {
            return;
        }
        let endpoint = (Endpoint::SiteRefresh, assignment.config.name.as_str());
        // Below feature level 4, this waits for the end of the upgrade.
        if assignment.shares_role()
            && replicator.api.request::<IgnoredAny>(&assignment.account, endpoint, &()).await.is_ok()
        {
            return;
        }
        tokio::time::sleep(FENCE_RETRY).await;
    }
}

/// Tells each standby which server leads its origin now, and fences the stream if one of them has been promoted.
pub(super) fn announce(
    replicator: &Arc<Replicator>,
    replica: &Arc<Replica>,
    ingest: &Arc<Ingest>,
    standbys: BTreeSet<RemoteStream>,
) -> impl Future<Output = ()> + use<> {
    let (replicator, replica) = (Arc::clone(replicator), Arc::clone(replica));
    // Before the task runs, so that no publish slips through.
    let paused = (replicator.shared.started.elapsed() < RECENT_START).then(|| ingest.pause_now());
    async move {
        let all =
            join_all(standbys.iter().map(|standby| announce_to(&replicator.host.server, &replica, standby)));
        let _ = tokio::time::timeout(ANNOUNCE_TIMEOUT, all).await;
        drop(paused);
    }
}

async fn announce_to(server: &Server, replica: &Replica, standby: &RemoteStream) {
    let (assignment, notice) =
        (replica.assignment(), LeaderNotice { server: server.nodes.identity().name.clone() });
    let (at, endpoint) =
        ((standby.site.as_str(), &assignment.account), (Endpoint::SiteLeader, standby.stream.as_str()));
    let other = loop {
        match request_at::<Replication>(server, at, endpoint, &notice).await {
            Ok(other) => break other,
            Err(error) if error.code == 503 => tokio::time::sleep(ANNOUNCE_RETRY).await,
            Err(_) => return,
        }
    };
    let own = replica.read(|machine, _| machine.lineage());
    if let Some(theirs) = rival(&own, &other).filter(|theirs| theirs.outranks(&own)) {
        // The promoted stream tries too, until it succeeds.
        let _ = yield_to(server, replica, &standby.site, theirs).await;
    }
}
