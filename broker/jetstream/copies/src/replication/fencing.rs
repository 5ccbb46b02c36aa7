//! What an origin's leader does when another site takes over, or has a history that it lacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::feed::standby;
use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::stop_reason::REJOIN;
use levee_protocol::api::site::{FenceRequest, LeaderNotice, Replication, Role};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, RemoteStream, Rollback, SiteCommand};
use levee_protocol::feed::StandbyPosition;
use levee_replica::stream::Replica;
use levee_replica::stream::ingest::Ingest;
use serde::de::IgnoredAny;
use tokio::time::timeout;

use crate::replication::comparison::{self, Coverage};
use crate::replication::{Replicator, STREAM_NOT_FOUND};

const FENCE_RETRY: Duration = Duration::from_secs(1);
/// For so long after a server's start, its site may be coming back from an outage in which a standby was promoted.
const RECENT_START: Duration = Duration::from_secs(60);
/// How long a new leader tries to reach its standbys. After a recent start, publishes wait meanwhile.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
const ANNOUNCE_RETRY: Duration = Duration::from_millis(50);

/// Refuses a standby that has messages which this origin has lost, and begins an epoch so that the refusal lasts.
pub(super) async fn check_history(
    server: &Server,
    replica: &Replica,
    standby: &StandbyPosition,
    last_term: i64,
    remote: &RemoteStream,
) -> Result<(), ApiError> {
    let (is_of_other_term, role) = replica
        .read(|machine, _| (standby::is_of_other_term(machine, standby, last_term), machine.site().role()));
    if is_of_other_term && role != Role::Origin {
        return Err(ApiError::replication_refused(format_args!(
            "this standby has diverged from its origin, because the origin has lost messages; run `{REJOIN}`"
        )));
    }
    let rolled_back = replica.read_messages(|machine, view| {
        (is_of_other_term || standby::is_rolled_back(machine, view, standby)).then(|| Rollback {
            epoch: machine.site().lineage().epoch(),
            shared_seq: standby::shared_seq(machine, view, standby),
        })
    });
    if rolled_back.is_none()
        && let Some(why) =
            replica.read_messages(|machine, view| standby::doubt(machine, view, standby, last_term, remote))
    {
        return Err(ApiError::replication_refused(format_args!(
            "this standby may have diverged from its origin, which {why}; run `{REJOIN}`"
        )));
    }
    let Some(rollback) = rolled_back else { return Ok(()) };
    let command = SiteCommand::RolledBackTo(rollback);
    let command = StreamCommand::Site { now: replica.now(server.clock()), command };
    replica.commit(&command).await.map_err(|error| replica.failed("recording a rollback", &error))?;
    let (name, site) = (&replica.assignment().config.name, &remote.site);
    tracing::error!(
        "stream '{name}' has lost messages that its standby in site {site} has; a new epoch begins"
    );
    Ok(())
}

/// Stops writes at a stream that this server leads, if `request` concerns it.
pub async fn accept(server: &Server, replica: &Replica, request: FenceRequest) -> Result<(), ApiError> {
    let FenceRequest { site, identity, epoch, planned } = request;
    let role = replica.read(|machine, _| machine.site().role());
    let command = SiteCommand::Fence(Fence { site: site.clone(), identity, epoch, planned });
    let command = StreamCommand::Site { now: replica.now(server.clock()), command };
    replica.commit(&command).await.map_err(|error| replica.failed("fencing", &error))?;
    if role != Role::Fenced && replica.read(|machine, _| machine.site().role()) == Role::Fenced {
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
        if assignment.shares_role()
            && replicator
                .api
                .send::<IgnoredAny>(
                    &assignment.account,
                    Endpoint::SiteRefresh,
                    assignment.config.name.as_str(),
                    &(),
                )
                .await
                .is_ok()
        {
            return;
        }
        tokio::time::sleep(FENCE_RETRY).await;
    }
}

/// Tells each standby which server leads its origin now, and compares the sites if one of them is no standby any more.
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
        let notices: Vec<_> = standbys
            .iter()
            .map(|standby| timeout(ANNOUNCE_TIMEOUT, announce_to(&replicator.host.server, &replica, standby)))
            .collect();
        if join_all(notices).await.contains(&Ok(true)) {
            // The standing comparison follows if this one fails.
            let _ = timeout(
                ANNOUNCE_TIMEOUT,
                comparison::pass(replicator, [replica.group_id()].into(), Coverage::All),
            )
            .await;
        }
        drop(paused);
    }
}

/// Returns whether the standby was promoted or deleted.
async fn announce_to(server: &Server, replica: &Replica, standby: &RemoteStream) -> bool {
    let (assignment, notice) =
        (replica.assignment(), LeaderNotice { server: server.nodes.identity().name.clone() });
    let at = RemoteAccount { site: standby.site.as_str(), account: &assignment.account };
    loop {
        match request_at::<Replication>(server, at, Endpoint::SiteLeader, standby.stream.as_str(), &notice)
            .await
        {
            Ok(other) => return other.role != Role::Standby,
            Err(error) if error.code == 503 => tokio::time::sleep(ANNOUNCE_RETRY).await,
            Err(error) => return error.err_code == STREAM_NOT_FOUND,
        }
    }
}
