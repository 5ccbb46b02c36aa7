//! `$JS.API.STREAM.SNAPSHOT.*`: the stream's leader sends it as an archive.

use std::sync::Arc;

use levee_broker_core::stream::StreamMachine;
use levee_copies::backup::snapshot::{self, Receiver, Snapshot};
use levee_protocol::api::envelope;
use levee_protocol::api::response::SnapshotBegun;
use levee_protocol::api::{ApiError, SnapshotRequest};
use levee_protocol::subject::Subject;
use levee_runtime::tasks;

use crate::api::context::{ApiResult, Context};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if envelope::is_empty_request(cx.body) {
        return Err(ApiError::bad_request());
    }
    let led = cx.local_leader()?;
    let request: SnapshotRequest = envelope::parse_request(cx.body, cx.strictness())?;
    if Subject::parse(&request.deliver_subject).is_err() {
        return Err(ApiError::deliver_subject_not_valid());
    }
    // The purges so far would remove their messages under the archive. Later ones are not awaited, because they may never end.
    let purge = led.replica.read(|machine, _| machine.last_purge());
    let may_begin = |machine: &StreamMachine| {
        purge.is_none_or(|entry| machine.swept_by(entry).is_some()) && !machine.is_releasing()
    };
    let snapshot = loop {
        if !led.replica.sweep_until(may_begin).await {
            return Err(ApiError::not_available());
        }
        match Snapshot::begin(&cx.jetstream.backups, &led.replica, &request) {
            // Another release has begun.
            Err(error) if error == snapshot::sweeping() => tokio::task::yield_now().await,
            begun => break begun?,
        }
    };
    let answer = SnapshotBegun { config: snapshot.config.clone(), state: snapshot.state.clone() };
    let to = Receiver { account: cx.account.clone(), request, client: cx.client.clone() };
    tasks::spawn(
        "send a snapshot",
        snapshot::send(Arc::clone(&cx.jetstream.backups), led.replica, to, snapshot),
    );
    Ok(cx.request.endpoint.success(&answer))
}
