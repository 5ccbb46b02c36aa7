//! `/backup`: the time that `levee_backup_age_seconds` counts from. The servers know nothing else of the backups.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_protocol::time::Timestamp;
use serde::Serialize;

use super::Scope;
use crate::console::{Console, no_jetstream};

#[derive(Serialize)]
pub(crate) struct Backup {
    now: Timestamp,
    /// When the last complete backup ended or, before there was one, when the first began.
    last: Option<Timestamp>,
}

/// Every viewer may see it, because `/metrics` shows it.
pub(crate) async fn get(State(console): State<Arc<Console>>, _: Scope) -> Result<Json<Backup>, Problem> {
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    let last = jetstream.nodes.meta().read(|meta| meta.last_backup());
    Ok(Json(Backup { now: console.monitor.clock.now(), last }))
}
