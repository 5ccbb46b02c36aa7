//! The promotion of a partitioned stream. It gets the highest count that any partition knows of, so a partition that was added
//! while this site was cut off is created empty.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::resources::copier;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{IMPORT_SITE, InfoRequest, PromoteRequest, Promoted, Replication, Role};
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo};
use levee_protocol::command::meta::{PartitionStep, StreamAssignment};
use levee_protocol::topic::whole_config;
use serde_json::json;

use super::{Whole, change_roles, index, state, surplus};
use crate::api::backup::check_none_restoring;
use crate::api::context::Context;
use crate::api::site::promote::{never_reached, not_drained, other_origin, taking_over};
use crate::api::site::{gap, replication};

/// A partition without a leader, or a site that has just died, must not hold up the promotion.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

struct Partition<'a> {
    assignment: &'a StreamAssignment,
    /// `None` if its leader did not report.
    state: Option<Replication>,
}

/// `None` if the request concerns a single stream, or a partition of a stream that accepts writes.
pub(in crate::api::site) async fn handle(
    cx: &Context<'_>,
    request: &PromoteRequest,
) -> Result<Option<Promoted>, ApiError> {
    let Some(whole) = Whole::addressed(cx) else { return Ok(None) };
    let named = whole.partitions.iter().position(|one| one.config.name == cx.request.stream);
    let accepts_writes =
        whole.partitions.iter().all(|one| one.config.mirror.is_none() && one.fenced_by.is_none());
    // A restore promotes each partition when that is filled.
    if named.is_some()
        && (request.from == IMPORT_SITE
            || (accepts_writes && replication(cx, InfoRequest::default()).await?.role != Role::Fenced))
    {
        return Ok(None);
    }
    check_none_restoring(whole.partitions.iter())?;

    let reads: Vec<_> = whole.partitions.iter().map(|one| Partition::read(cx, one)).collect();
    let partitions = join_all(reads).await;
    if let Some(site) =
        partitions.iter().filter_map(Partition::origin_site).find(|site| *site != request.from)
    {
        return Err(other_origin(site, &request.from));
    }
    let changed = partitions.iter().any(|one| one.origin_site().is_some());
    let left_zero_loss_mode = changed && promote(cx, &whole, &partitions, request).await?;

    let after = Whole::addressed(cx).ok_or_else(ApiError::stream_not_found)?.partitions;
    let shown = after.iter().find(|one| one.config.name == cx.request.stream).or_else(|| after.first());
    let state = state(cx, shown.ok_or_else(ApiError::stream_not_found)?).await?;
    if state.role == Role::Standby {
        return Err(ApiError::not_available());
    }
    Ok(Some(Promoted {
        changed,
        left_zero_loss_mode,
        replication: Replication { origin_config: None, ..state },
    }))
}

/// Returns whether that ends zero-loss mode.
async fn promote(
    cx: &Context<'_>,
    whole: &Whole,
    partitions: &[Partition<'_>],
    request: &PromoteRequest,
) -> Result<bool, ApiError> {
    // A restore in the other site may have lowered the count. The standbys of the partitions that it deleted have the old one.
    let mut current: Vec<&Partition<'_>> =
        partitions.iter().filter(|one| one.assignment.config.origin_loss().is_none()).collect();
    if current.is_empty() {
        current.extend(partitions);
    }
    let (config, leaves_zero_loss_mode) = if partitions.iter().any(Partition::is_standby) {
        taking_over(&whole.config, &origin_config(&current)?, request)
    } else {
        (whole.config.clone(), false)
    };
    if request.planned && current.iter().any(|one| one.is_standby()) {
        check_drained(cx, &whole.config.name, &current, &request.from).await?;
        copier::copy_now(&cx.jetstream.resources, cx.account, &request.from, &whole.config.name).await?;
    }
    let count = config.partition_count();
    let requests: Vec<_> =
        partitions.iter().map(|one| gap::prepare(cx, &one.assignment.config.name)).collect();
    try_join_all(requests).await?;
    change_roles(cx, config, whole.steps(partitions.iter().map(|one| one.step(count)))).await?;
    tracing::info!(
        "stream '{}' took over from site {} with {count} partitions",
        whole.config.name,
        request.from
    );
    Ok(leaves_zero_loss_mode)
}

/// The configuration of the origin, as far as the partitions know it together.
fn origin_config(partitions: &[&Partition<'_>]) -> Result<StreamConfig, ApiError> {
    let Some(mut origin) = whole_config(partitions.iter().filter_map(|one| one.origin_config())) else {
        let has_all = partitions.iter().all(|one| one.state.is_some());
        return Err(if has_all { never_reached() } else { ApiError::not_available() });
    };
    let counts = partitions.iter().map(|one| one.assignment.config.partition_count());
    origin.set_partition_count(counts.fold(origin.partition_count(), u32::max));
    Ok(origin)
}

/// Fails unless every partition of the origin has a standby here that has all its messages.
async fn check_drained(
    cx: &Context<'_>,
    name: &str,
    partitions: &[&Partition<'_>],
    from: &str,
) -> Result<(), ApiError> {
    let is_drained = |one: &Partition<'_>| one.state.as_ref().map(|state| state.is_drained);
    if partitions.iter().all(|one| is_drained(one) == Some(false)) {
        return Err(not_drained());
    }
    // A standby may be drained before it has learned of a growth that preceded the fence.
    let body = json!({});
    let info = request_at::<StreamInfo>(
        &cx.jetstream.server,
        RemoteAccount { site: from, account: cx.account },
        Endpoint::StreamInfo,
        name,
        &body,
    );
    let origin = tokio::time::timeout(REPORT_TIMEOUT, info).await.ok().and_then(Result::ok);
    let known = partitions.iter().map(|one| one.assignment.config.partition_count()).max().unwrap_or(0);
    let count = origin.map_or(known, |origin| origin.config.partition_count());
    if partitions.len() < count as usize
        || partitions.iter().any(|one| one.is_standby() && is_drained(one) != Some(true))
    {
        // The fence of one partition reaches the others by itself, so the request is retried.
        return Err(ApiError::not_available());
    }
    Ok(())
}

impl<'a> Partition<'a> {
    async fn read(cx: &Context<'_>, assignment: &'a StreamAssignment) -> Self {
        let state = tokio::time::timeout(REPORT_TIMEOUT, state(cx, assignment)).await;
        Self { assignment, state: state.ok().and_then(Result::ok) }
    }

    fn is_standby(&self) -> bool {
        self.assignment.config.standby_of().is_some()
    }

    /// The site that it follows or is fenced by. Meta may not know of a fence yet.
    fn origin_site(&self) -> Option<&str> {
        let fenced = self.state.as_ref().filter(|state| state.role == Role::Fenced);
        let known = self.assignment.config.standby_of().or(self.assignment.fenced_by.as_deref());
        known.or_else(|| Some(fenced?.site.as_str()))
    }

    fn origin_config(&self) -> Option<&StreamConfig> {
        if self.is_standby() {
            self.state.as_ref()?.origin_config.as_deref()
        } else {
            Some(&self.assignment.config)
        }
    }

    fn step(&self, count: u32) -> PartitionStep {
        if index(self.assignment) >= count {
            self.state.as_ref().map_or(PartitionStep::SetAside { epoch: 1 }, surplus)
        } else if self.is_standby() {
            PartitionStep::InPlace
        } else {
            PartitionStep::Reclaim
        }
    }
}
