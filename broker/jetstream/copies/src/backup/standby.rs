//! Holds the cut of a standby back until it has all that its origin had acknowledged when the backup came to it.
//!
//! The server asks the origin, because a backup's user need not have access to the other site.

use std::collections::HashMap;
use std::time::Duration;

use levee_broker_core::stream::StreamMachine;
use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::backup::STANDBY_BEHIND;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{IMPORT_SITE, InfoRequest, OriginLoss, Replication, Role};
use levee_protocol::ids::GroupId;
use levee_replica::stream::LeaderHandle;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup::Transfers;
use crate::replication::describe;

/// How long one request waits. The client repeats it for as long as its operator wants.
const WAIT: Duration = Duration::from_millis(500);
/// An awaited state is dropped when its cut has not been requested for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Further cuts wait for their origin's latest state in each request.
const AWAITED_MAX: usize = 1024;

/// The origin's state that each cut waits for. A standby under steady load would never reach the latest one.
#[derive(Default)]
pub(super) struct Awaited(Mutex<HashMap<CutKey, (Replication, Instant)>>);

type CutKey = (GroupId, u64);

impl Awaited {
    fn take(&self, key: CutKey) -> Option<Replication> {
        self.0.lock().remove(&key).map(|(origin, _)| origin)
    }

    fn keep(&self, key: CutKey, origin: Replication) {
        let mut all = self.0.lock();
        all.retain(|_, (_, requested)| requested.elapsed() < IDLE_TIMEOUT);
        if all.len() < AWAITED_MAX {
            all.insert(key, (origin, clock::monotonic()));
        }
    }
}

/// Succeeds when the cut with this id may begin, which is at once unless the stream is a standby of another site.
pub async fn catch_up(
    server: &Server,
    transfers: &Transfers,
    led: &LeaderHandle,
    cut: u64,
) -> Result<(), ApiError> {
    let (stream, key) = (led.replica.assignment(), (led.replica.group_id(), cut));
    let Some(site) = stream.config.standby_of().filter(|site| *site != IMPORT_SITE) else { return Ok(()) };
    let standby = describe(server, led, &InfoRequest::default());
    let lag = standby.origins.first().ok_or_else(|| behind("it has not connected yet"))?;
    if lag.needs_rejoin() {
        return Err(ApiError::replication_refused(format_args!(
            "it is a standby that has stopped: {}",
            lag.error
        )));
    }
    let is_orphan = OriginLoss::of_refusal(&lag.error).or_else(|| stream.config.origin_loss())
        == Some(OriginLoss::Deleted);
    if !lag.connected && !is_orphan {
        return Err(behind(if lag.error.is_empty() { "it is disconnected" } else { &lag.error }));
    }
    let origin = match transfers.awaited.take(key) {
        Some(origin) => Ok(origin),
        None => {
            request_at(
                server,
                RemoteAccount { site, account: &stream.account },
                Endpoint::SiteInfo,
                &lag.stream,
                &InfoRequest::default(),
            )
            .await
        }
    };
    let origin = match origin {
        Ok(origin) => origin,
        // No later state exists.
        Err(_) if is_orphan => return Ok(()),
        Err(error) => return Err(behind(&error.description)),
    };
    transfers.awaited.keep(key, origin.clone());
    let check = || led.replica.read(|machine, _| check_reached(machine, &origin));
    tokio::time::timeout(WAIT, led.replica.wait_until(|| check().is_ok())).await.or_else(|_| check())
}

fn check_reached(machine: &StreamMachine, origin: &Replication) -> Result<(), ApiError> {
    let own = machine.replication(&InfoRequest { after_seq: origin.last_seq, ..InfoRequest::default() });
    let lineages = own.lineage.as_ref().zip(origin.lineage.as_ref());
    if !lineages.is_some_and(|(own, origin)| own.history().descends_from(&origin.history())) {
        return Err(behind("it has another history"));
    }
    if own.last_seq < origin.last_seq {
        return Err(behind(&format!("it is at sequence {} of {}", own.last_seq, origin.last_seq)));
    }
    if own.messages - own.messages_after > origin.messages {
        return Err(behind("it has messages that the origin has removed"));
    }
    check_whole(machine)
}

/// Fails while a standby has messages beyond the last complete state of its origin, such as half of a batch.
pub(super) fn check_whole(machine: &StreamMachine) -> Result<(), ApiError> {
    if machine.site().role() == Role::Standby && machine.site().promotion_point() < machine.last_seq().0 {
        return Err(behind("it is between two of the origin's states"));
    }
    Ok(())
}

/// It has the code after which every release of the command reads the stream again.
fn behind(cause: &str) -> ApiError {
    ApiError { description: format!("{STANDBY_BEHIND}: {cause}"), ..ApiError::backup_cut_ended("") }
}
