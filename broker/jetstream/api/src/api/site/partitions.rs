//! The site requests that act on all partitions of a stream, from the meta leader (broker/design/partitions.md).

pub(super) mod promote;
pub(super) mod rejoin;

use futures::future::{join, join_all, try_join_all};
use levee_broker_core::meta::MetaReply;
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::stop_reason::REJOIN;
use levee_protocol::api::site::{IMPORT_SITE, InfoRequest, Replication, Role};
use levee_protocol::api::{ApiError, StreamConfig, code};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{PartitionStep, SeenPartition, StreamAssignment};
use levee_protocol::topic::PartitionName;
use levee_replica::stream::remote_info;
use serde::de::IgnoredAny;

use crate::api::context::Context;
use crate::api::site::rejoin::origin;
use crate::api::site::{replication, validate};
use crate::api::{stream_create, tiers};

/// A partitioned stream, as meta has it.
struct Whole {
    config: StreamConfig,
    /// The existing ones, by index.
    partitions: Vec<StreamAssignment>,
}

impl Whole {
    /// The stream that the request names, or names a partition of. An earlier request may have set that partition aside.
    fn addressed(cx: &Context<'_>) -> Option<Self> {
        let name = cx.stream().ok()?;
        cx.jetstream.nodes.meta().read(|meta| {
            let whole = match meta.stream(cx.account, &name) {
                Some(stream) => meta.partitioned_of(stream),
                None => meta.partitioned(cx.account, PartitionName::stream_of(name.as_str())),
            }?;
            let partitions = meta.partitions(cx.account, whole.name()).cloned().collect();
            Some(Self { config: whole.config.clone(), partitions })
        })
    }

    /// Pairs a step for each partition with the assignment that it was derived from.
    fn steps(&self, steps: impl Iterator<Item = PartitionStep>) -> Vec<(SeenPartition, PartitionStep)> {
        self.partitions.iter().map(StreamAssignment::seen).zip(steps).collect()
    }
}

fn index(partition: &StreamAssignment) -> u32 {
    partition.partition().map_or(0, |own| own.index)
}

/// The state of a partition, from its leader.
async fn state(cx: &Context<'_>, partition: &StreamAssignment) -> Result<Replication, ApiError> {
    let with_config = InfoRequest { config: true, ..InfoRequest::default() };
    cx.jetstream.local_api.send(cx.account, Endpoint::SiteInfo, &partition.config.name, &with_config).await
}

/// The step for a partition that the stream no longer has.
fn surplus(state: &Replication) -> PartitionStep {
    if state.messages == 0 { PartitionStep::Delete } else { PartitionStep::SetAside { epoch: state.epoch } }
}

/// Has meta take the steps, and waits until they are in force. A partition without a leader adopts its role when it has one.
async fn change_roles(
    cx: &Context<'_>,
    mut config: StreamConfig,
    steps: Vec<(SeenPartition, PartitionStep)>,
) -> Result<(), ApiError> {
    validate(cx, &mut config)?;
    let name = config.name.clone();
    let command = MetaCommand::ChangePartitionRoles {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        alive: stream_create::nodes_with_capacity(cx, &config, &cx.jetstream.nodes.alive()),
        limits: tiers::meta_limits(cx, &config)?,
        config: Box::new(config),
        steps,
    };
    let partitions = propose(cx, &command).await?;
    advisory::stream_action(&cx.jetstream.server, cx.account, &name, Action::Modify);
    let waits: Vec<_> = partitions.iter().map(|one| remote_info::decided(&cx.jetstream.host, one)).collect();
    join_all(waits).await;
    Ok(())
}

async fn propose(cx: &Context<'_>, command: &MetaCommand) -> Result<Vec<StreamAssignment>, ApiError> {
    match cx.jetstream.nodes.meta().propose(command).await {
        Ok(MetaReply::Partitions(partitions)) => Ok(partitions),
        Ok(MetaReply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(cx.failed(&error)),
    }
}

/// Fences the whole stream if the partition that the request names is fenced.
pub(super) async fn share_fence(cx: &Context<'_>, partition: &StreamAssignment) -> Result<(), ApiError> {
    if partition.fenced_by.is_some() {
        return Ok(());
    }
    if partition.reclaimed.is_some() {
        // Otherwise a fence that meta has just ended would be taken for a new one.
        remote_info::decided(&cx.jetstream.host, partition).await?;
    }
    let Replication { role, site, .. } = replication(cx, InfoRequest::default()).await?;
    if role != Role::Fenced {
        return Ok(());
    }
    let command = MetaCommand::FencePartitions { seen: partition.seen(), site: site.clone() };
    if !propose(cx, &command).await?.is_empty() {
        let name = partition.config.whole_name();
        tracing::info!("all partitions of stream '{name}' are fenced: site {site} takes over");
    }
    Ok(())
}

/// Creates standbys for the partitions that an origin has added. `config` is the next one of the standby `partition`.
pub(super) async fn follow_growth(
    cx: &Context<'_>,
    partition: &StreamAssignment,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    if config.partition_count() <= partition.config.partition_count()
        || config.standby_of() == Some(IMPORT_SITE)
    {
        return Ok(());
    }
    let groups = cx.jetstream.nodes.meta().read(|meta| Some(meta.partitioned_of(partition)?.groups.clone()));
    // Every partition learns of the growth, and only the first acts on it.
    let Some(groups) = groups.filter(|groups| groups.iter().flatten().next() == Some(&partition.group))
    else {
        return Ok(());
    };
    let mut whole = config.whole();
    whole.set_origin_loss(None);
    let missing =
        (0..config.partition_count()).filter(|index| !matches!(groups.get(*index as usize), Some(Some(_))));
    let creations: Vec<_> = missing.map(|index| create_standby(cx, whole.of_partition(index))).collect();
    try_join_all(creations).await.map(drop)
}

async fn create_standby(cx: &Context<'_>, standby: StreamConfig) -> Result<(), ApiError> {
    // The count may be one that a rejoin has just lowered, so the origin must have the partition.
    if let Some((site, source)) = standby.standby_of().zip(standby.mirror.as_ref()) {
        origin(cx, site, &source.name).await?;
    }
    cx.jetstream
        .local_api
        .send::<IgnoredAny>(cx.account, Endpoint::StreamCreate, standby.name.as_str(), &standby)
        .await
        .map(drop)
}

/// Refuses a new standby partition if the existing ones are copies of a stream that was deleted. A promotion would join the two.
pub(in crate::api) async fn check_new_standby(
    cx: &Context<'_>,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let site = config.standby_of().filter(|site| *site != IMPORT_SITE && config.partition().is_some());
    let Some(site) = site else { return Ok(()) };
    let whole = config.whole_name();
    let sibling = cx.jetstream.nodes.meta().read(|meta| {
        let is_new = meta.partitions(cx.account, whole).all(|one| one.config.name != config.name);
        let standbys =
            meta.partitions(cx.account, whole).filter(|one| is_new && one.config.standby_of() == Some(site));
        // A single partition may have been deleted.
        standbys.min_by_key(|one| one.config.origin_loss().is_some()).cloned()
    });
    match sibling {
        Some(sibling) if has_lost_origin(cx, &sibling, site).await => {
            Err(ApiError::replication_refused(format_args!(
                "the standby {whole} is a copy of a stream that site {site} has deleted; delete the standby, or run `{REJOIN}`"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Asks the other site, because the standby may not have noticed yet.
async fn has_lost_origin(cx: &Context<'_>, standby: &StreamAssignment, site: &str) -> bool {
    let name = standby.config.mirror.as_ref().map_or("", |origin| origin.name.as_str());
    match join(state(cx, standby), origin(cx, site, name)).await {
        (Ok(own), Ok(theirs)) => {
            own.lineage.zip(theirs.lineage).is_some_and(|(own, theirs)| own.identity != theirs.identity)
        }
        (_, Err(error)) if error.err_code == code::STREAM_NOT_FOUND => true,
        _ => standby.config.origin_loss().is_some(),
    }
}
