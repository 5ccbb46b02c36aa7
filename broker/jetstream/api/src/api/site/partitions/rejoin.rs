//! The rejoin of a partitioned stream. It takes the other site's count. A partition that only this site has, or that each site
//! has added on its own, has diverged as a whole.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use levee_broker_core::feed::rejoin::{Rejoin, plan};
use levee_protocol::api::site::{RejoinRequest, Rejoined, Replication, Role, refreshed_config};
use levee_protocol::api::{ApiError, StreamConfig, code};
use levee_protocol::command::meta::{PartitionStep, StreamAssignment};
use levee_protocol::topic::{partition_name, whole_config};

use super::{Whole, change_roles, index, state, surplus};
use crate::api::context::Context;
use crate::api::site::rejoin::{check_replaceable, compare, diverged, fence, log, origin};
use crate::api::site::{require_link, validate, zero_loss};
use crate::api::tiers;

/// A partition in both sites.
struct Pair {
    index: u32,
    local: Replication,
    /// `None` if the other site lacks it.
    origin: Option<Replication>,
}

/// `None` if the request concerns a single stream, or a partition that has nothing left to do.
pub(in crate::api::site) async fn handle(
    cx: &Context<'_>,
    RejoinRequest { from, dry_run }: &RejoinRequest,
) -> Result<Option<Rejoined>, ApiError> {
    let Some(mut whole) = Whole::addressed(cx) else { return Ok(None) };
    require_link(cx, from)?;
    if follows_already(cx, &whole, from).await? {
        return Ok(None);
    }
    let (mut pairs, mut origin) = read(cx, &whole, from).await?;
    if !dry_run && pairs.iter().any(Pair::is_writable) {
        let fences: Vec<_> =
            pairs.iter().filter(|pair| pair.is_writable()).map(|pair| pair.fence(cx, from)).collect();
        try_join_all(fences).await?;
        whole = Whole::addressed(cx).ok_or_else(ApiError::stream_not_found)?;
        (pairs, origin) = read(cx, &whole, from).await?;
        if pairs.iter().any(Pair::is_writable) {
            return Err(ApiError::not_available());
        }
    }

    let count = origin.partition_count();
    let plans: Vec<_> = pairs.iter().map(|pair| pair.plan(cx, count, from)).collect();
    let plans = try_join_all(plans).await?;
    let steps = whole.steps(plans.iter().map(|(step, _)| *step));
    let created = |index| {
        (partition_name(&whole.config.name, index), Rejoined { changed: true, ..Rejoined::default() })
    };
    let mut partitions: BTreeMap<String, Rejoined> = (0..count).map(created).collect();
    partitions
        .extend(pairs.iter().zip(plans).map(|(pair, (_, rejoined))| (pair.local.stream.clone(), rejoined)));

    let changed = partitions.values().any(|one| one.changed);
    let mut config = refreshed_config(&whole.config, &origin, from);
    config.set_origin_loss(None);
    zero_loss::remember(&mut config, &whole.config, &origin);
    if changed && *dry_run {
        validate(cx, &mut config)?;
        let limits = tiers::meta_limits(cx, &config)?;
        cx.jetstream
            .nodes
            .meta()
            .read(|meta| meta.check_partition_steps(cx.account, &limits, &config, &steps))?;
    } else if changed {
        change_roles(cx, config, steps).await?;
        log(&whole.config.name, from, &Rejoined::default());
        for (name, rejoined) in partitions.iter().filter(|(_, one)| one.diverged_messages > 0) {
            log(name, from, rejoined);
        }
    }
    if cx.request.stream != whole.config.name {
        return Ok(Some(partitions.remove(cx.request.stream).unwrap_or_default()));
    }
    let diverged_messages = partitions.values().map(|one| one.diverged_messages).sum();
    Ok(Some(Rejoined { changed, diverged_messages, partitions, ..Rejoined::default() }))
}

/// Whether the request names a partition that has rejoined with the others. A command may ask for each, and comparing all of
/// them every time would take quadratic time.
async fn follows_already(cx: &Context<'_>, whole: &Whole, from: &str) -> Result<bool, ApiError> {
    let named = whole.partitions.iter().find(|one| one.config.name == cx.request.stream);
    let are_standbys = whole.partitions.iter().all(|one| one.config.standby_of() == Some(from));
    let Some(named) = named.filter(|_| are_standbys) else { return Ok(false) };
    let Pair { local, origin, .. } = Pair::read(cx, named, from).await?;
    Ok(origin.is_some_and(|origin| matches!(plan(&local, &origin, from), Ok((Rejoin::Done, _)))))
}

/// The partitions, and the configuration of the other site's stream. Fails unless this stream may follow that.
async fn read(cx: &Context<'_>, whole: &Whole, from: &str) -> Result<(Vec<Pair>, StreamConfig), ApiError> {
    let reads: Vec<_> = whole.partitions.iter().map(|one| Pair::read(cx, one, from)).collect();
    let pairs = try_join_all(reads).await?;
    let (mut has_copy, mut unrelated) = (false, None);
    for pair in &pairs {
        match pair.origin.as_ref().map(|origin| plan(&pair.local, origin, from)) {
            Some(Ok(_)) => has_copy = true,
            Some(Err(error)) if pair.is_unrelated() => unrelated = Some(error),
            Some(Err(error)) => return Err(error),
            None => {}
        }
    }
    let origin = whole_config(pairs.iter().filter_map(|pair| pair.origin.as_ref()?.origin_config.as_deref()));
    match origin.filter(|origin| has_copy && origin.partition_count() > 1) {
        Some(origin) => Ok((pairs, origin)),
        None => Err(unrelated.unwrap_or_else(|| {
            ApiError::replication_refused(format_args!(
                "site {from} has no partitioned stream {}",
                whole.config.name
            ))
        })),
    }
}

impl Pair {
    async fn read(cx: &Context<'_>, partition: &StreamAssignment, from: &str) -> Result<Self, ApiError> {
        let origin = match origin(cx, from, &partition.config.name).await {
            Err(error) if error.err_code == code::STREAM_NOT_FOUND => None,
            origin => Some(origin?),
        };
        let local = state(cx, partition).await?;
        // Its log has yet to adopt an earlier change of role.
        if (local.role == Role::Standby) != partition.config.standby_of().is_some() {
            return Err(ApiError::not_available());
        }
        Ok(Self { index: index(partition), local, origin })
    }

    fn is_writable(&self) -> bool {
        matches!(self.local.role, Role::Origin | Role::Mirror)
    }

    /// Whether the other site has an origin that has only its name in common with this partition.
    fn is_unrelated(&self) -> bool {
        let origin = self.origin.as_ref().filter(|origin| origin.role == Role::Origin);
        let both = self.local.lineage.as_ref().zip(origin.and_then(|origin| origin.lineage.as_ref()));
        both.is_some_and(|(own, theirs)| own.identity != theirs.identity)
    }

    async fn fence(&self, cx: &Context<'_>, from: &str) -> Result<Replication, ApiError> {
        fence(cx, &self.local, from, self.origin.as_ref().unwrap_or(&self.local).epoch).await
    }

    async fn plan(
        &self,
        cx: &Context<'_>,
        count: u32,
        from: &str,
    ) -> Result<(PartitionStep, Rejoined), ApiError> {
        let (local, epoch) = (&self.local, self.local.epoch);
        let (rejoin, rejoined) = match self.origin.as_ref().filter(|_| !self.is_unrelated()) {
            _ if self.index >= count => {
                check_replaceable(local)?;
                return Ok((surplus(local), diverged(local, 0, local.messages)));
            }
            Some(origin) => compare(cx, local, origin, from).await?,
            // The standby of a deleted partition keeps its messages, like that of a deleted stream.
            None if self.origin.is_none() && local.role == Role::Standby && local.site == from => {
                (Rejoin::Done, Rejoined::default())
            }
            None => (Rejoin::Rebuild, diverged(local, 0, local.messages)),
        };
        let step = match rejoin {
            Rejoin::Done => PartitionStep::Keep,
            Rejoin::InPlace => PartitionStep::InPlace,
            Rejoin::Rebuild => {
                check_replaceable(local)?;
                PartitionStep::Rebuild { epoch, common_seq: rejoined.common_seq }
            }
        };
        Ok((step, rejoined))
    }
}
