//! Waiting for standbys to catch up with their origins.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::StreamExt as _;
use levee_failover::copies::has_reached;
use levee_protocol::api::site::{OriginLoss, Replication, Role};
use levee_protocol::feed::gap;
use levee_runtime::backoff::Backoff;
use tokio::time::Instant;

use crate::site::api::{Api, Snapshot};
use crate::site::report::{Outcome, Row};
use crate::site::{CONCURRENCY, Options};

/// The pauses between polls. They grow slowly, because a switchover lasts until the poll that succeeds.
const PAUSES: Backoff = Backoff::with_factor(Duration::from_millis(10), Duration::from_millis(400), 1.5);

/// Waits until the standby of each row has reached the state that its origin had when the command began. Live traffic therefore
/// can not keep the command waiting. Failed and skipped rows are passed through.
pub(super) async fn wait_for_all(
    api: &Api,
    rows: Vec<Row>,
    origins: &Snapshot,
    options: &Options,
) -> Vec<Row> {
    let origin_of = |row: &Row| {
        origins.streams.get(&row.stream).filter(|_| !matches!(row.result, Outcome::Failed | Outcome::Skipped))
    };
    let used = |copy: &Replication| gap::used(copy.lineage.as_ref(), copy.last_seq);
    let total = rows.iter().filter_map(origin_of).fold(0, |sum, origin| used(origin).saturating_add(sum));
    let progress = options.progress("Catching up", "messages", total);
    let wait = async |row: Row| {
        let Some(origin) = origin_of(&row) else { return row };
        let mut counted = 0;
        let reached = poll(api, &row.stream, |state| {
            let seq = used(state).clamp(counted, used(origin));
            progress.advance(seq - counted);
            counted = seq;
            has_reached(state, origin)
        });
        match reached.await {
            Ok(state) => row.with_state(&state),
            Err(error) => row.failed_later(&error),
        }
    };
    let rows = futures::stream::iter(rows).map(wait).buffer_unordered(CONCURRENCY).collect().await;
    progress.finish();
    rows
}

/// Polls a standby until `is_ready`. Fails when it receives nothing for [`Api::stall_timeout`].
pub(super) async fn poll(
    api: &Api,
    stream: &str,
    mut is_ready: impl FnMut(&Replication) -> bool,
) -> Result<Replication> {
    let (mut last_seq, mut moved_at, mut pauses) = (0, Instant::now(), PAUSES);
    loop {
        let state = api.info(stream).await?;
        if is_ready(&state) {
            return Ok(state);
        }
        ensure!(state.role == Role::Standby, "it is no longer a standby");
        // Unlike a missing origin, this can not be a server that has yet to learn of a new stream.
        if let Some(loss) = state.origins.first().and_then(|origin| OriginLoss::of_refusal(&origin.error))
            && loss == OriginLoss::Recreated
        {
            bail!(loss.describe(&state.site));
        }
        if state.last_seq != last_seq {
            (last_seq, moved_at) = (state.last_seq, Instant::now());
        }
        if moved_at.elapsed() >= api.stall_timeout() {
            let cause = state.origins.iter().find(|origin| !origin.error.is_empty());
            let cause = cause.map(|origin| format!(": {}", origin.error)).unwrap_or_default();
            bail!(
                "the standby has been stuck at sequence {last_seq} for {} s{cause}",
                moved_at.elapsed().as_secs()
            );
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}
