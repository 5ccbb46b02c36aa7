//! The groups' offsets in a partition. They are stored just before its promotion: no consumer reads the partition without
//! them, and a later run cannot overwrite what a consumer has committed in Levee.

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_kafka::import::{Partition, groups_stream};
use levee_protocol::api::site::Role;
use levee_protocol::api::{call, code};
use levee_protocol::topic::GROUPS_STREAM;

use super::survey::Seen;
use super::{KafkaSides, now};
use crate::api_error;
use crate::migrate::plan;
use crate::migrate::side::Transient;

const PUBLISHES_IN_FLIGHT: usize = 64;

/// Creates the stream of groups if the partition needs it, so that a refusal comes before the first promotion.
pub(super) async fn prepare(sides: &KafkaSides, seen: &Seen) -> anyhow::Result<()> {
    if seen.offsets.commits.is_empty() {
        return Ok(());
    }
    if let Some(found) = plan::replication(&sides.target, GROUPS_STREAM).await? {
        ensure!(found.role == Role::Origin, "{GROUPS_STREAM} is a standby or fenced on the target");
        return Ok(());
    }
    let config = groups_stream(if sides.servers < 3 { 0 } else { 3 });
    match sides.target.call(call::stream_create(&config)).await {
        Err(error) if api_error::has_code(&error, code::STREAM_NAME_EXISTS) => Ok(()),
        created => created.map(drop),
    }
}

/// `first_record` is the lowest offset in the copy, or its end if it is empty.
pub(super) async fn store(sides: &KafkaSides, seen: &Seen, first_record: u64) -> anyhow::Result<()> {
    let first = plan::replication(&sides.target, &seen.first_name()).await?.and_then(|found| found.lineage);
    let first = first.context("the topic's first partition is missing on the target")?;
    let partition = Partition { topic: &seen.topic, first: &first, index: seen.index };
    let stored = futures::stream::iter(&seen.offsets.commits).map(async |(group, commit)| {
        // The copy starts behind leading markers and aborted records. A group among them would be out of range, and skip to the end.
        let is_in_gap =
            (seen.offsets.start..first_record).contains(&commit.offset) && !seen.info.config.is_compacted();
        let offset = if is_in_gap { first_record } else { commit.offset.min(seen.offsets.end) };
        let (subject, value) = partition.commit(group, offset.cast_signed(), &commit.metadata, now());
        let ack = sides.target.client.publish(subject.clone(), Vec::new(), value).await;
        ack.map(drop).map_err(|error| Transient(format!("storing an offset under {subject}: {error}")))
    });
    Ok(stored.buffer_unordered(PUBLISHES_IN_FLIGHT).try_collect::<()>().await?)
}
