//! `$JS.API.STREAM.UPDATE.*`: the meta group commits the change, then the stream's own log adopts it.

use levee_broker_core::meta::{MetaReply, TooFewOnline};
use levee_broker_core::stream::check_consumer_limits;
use levee_meta::{advisory, unavailable};
use levee_protocol::api::advisory::Action;
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::api::stream_config::ConsumerLimits;
use levee_protocol::api::{ApiError, ConsumerConfig, NamesRequest, ResponseError, StreamConfig, call};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId, StreamName};
use levee_protocol::transaction;
use levee_replica::log;
use levee_replica::stream::{members, remote_info};

use crate::api::context::{ApiResult, Context};
use crate::api::default_replicas::Count;
use crate::api::stream_create::Shortage;
use crate::api::{self, fsync, partitioned, stream_create, unchanged};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let (config, count, options) = stream_create::requested_config(cx).await?;
    check_standby(cx, &config)?;
    let whole = check(cx, &config).await?;
    Box::pin(partitioned::keep_topic_id(cx)).await?;
    let guard = options.lock(cx).await?;
    let turn =
        if reserves_more(cx, &whole) { stream_create::check_reservation(cx, &whole).await? } else { None };
    let (command, shortage) = command(cx, config, count)?;
    let decided = unchanged::decide_stream(cx, &command).await;
    drop((turn, guard));
    let must_sync = options.ends_background_fsync();
    let assignment = match decided {
        Ok(MetaReply::Updated { assignment, .. }) => {
            advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, Action::Modify);
            assignment
        }
        Ok(MetaReply::Exists(assignment)) => assignment,
        Ok(MetaReply::Partitions(partitions)) => {
            let info = Box::pin(partitioned::decided(cx, &partitions, Action::Modify)).await;
            if must_sync {
                Box::pin(fsync::confirm_synced(cx, &partitions)).await?;
            }
            let info = info?;
            return Ok(cx.request.endpoint.success(&info));
        }
        Ok(MetaReply::Rejected(error)) => return Err(shortage.explain(error)),
        Ok(_) => return Err(ApiError::not_available()),
        Err(error) => return Err(cx.failed(&error)),
    };
    let info = remote_info::decided(&cx.jetstream.host, &assignment).await?;
    if must_sync {
        Box::pin(fsync::confirm_synced(cx, std::slice::from_ref(&assignment))).await?;
    }
    Ok(cx.request.endpoint.success(&info))
}

/// Checks what the meta state does not know. Returns the configuration of the whole stream.
pub(super) async fn check(cx: &Context<'_>, config: &StreamConfig) -> Result<StreamConfig, ApiError> {
    // An update through the name of a partition changes the whole stream.
    let (whole, partitions) = cx.jetstream.nodes.meta().read(|meta| {
        let whole =
            meta.updated_through(cx.account, config).map_or_else(|| config.clone(), |_| config.whole());
        let partitions: Vec<StreamAssignment> = meta.partitions(cx.account, &whole.name).cloned().collect();
        (whole, partitions)
    });
    let named = current(cx, config, StreamAssignment::clone);
    if config.standby_of().is_none() {
        // An update that ends the import of one partition needs the others to be whole too.
        let stream = named
            .as_ref()
            .and_then(StreamAssignment::partition)
            .map_or(whole.name.as_str(), |own| own.stream);
        cx.jetstream.nodes.meta().read(|meta| {
            api::backup::check_none_restoring(named.iter().chain(meta.partitions(cx.account, stream)))
        })?;
    }
    if named.as_ref().is_some_and(|stream| !members::may_be_led(&cx.jetstream.nodes, stream)) {
        // Otherwise the update would fail, and yet take effect when one of the stream's servers returns.
        return Err(ApiError::not_available());
    }
    Box::pin(partitioned::check_renaming(cx, config)).await?;
    Box::pin(api::spanning::check_growth(cx, config)).await?;
    Box::pin(partitioned::check_key(cx, &partitions, config)).await?;
    Box::pin(api::spanning::check_key(cx, &whole)).await?;
    for stream in named.iter().filter(|_| partitions.is_empty()).chain(&partitions) {
        check_consumers(cx, &stream.config.name, config).await?;
    }
    let updated = named.iter().filter(|_| partitions.is_empty()).chain(&partitions);
    let groups = losing_transactions(updated, config);
    let positions = Box::pin(log::positions(&cx.jetstream.host, &groups)).await;
    if positions.values().any(|position| position.first_unstable.is_some()) {
        // Each stream also postpones such a configuration, should a transaction open meanwhile.
        return Err(ApiError::transactions_open("an update after which the stream takes no transactions"));
    }
    Ok(whole)
}

pub(super) fn command(
    cx: &Context<'_>,
    mut config: StreamConfig,
    count: Count,
) -> Result<(MetaCommand, Shortage), ApiError> {
    let leader = current(cx, &config, |current| current.group)
        .and_then(|group| cx.jetstream.server.directory().ready_leader(group));
    let mut alive = cx.jetstream.nodes.reachable();
    let offline = offline_nodes(cx, &config, &alive);
    alive.extend(offline.iter().flatten());
    let limits = super::tiers::meta_limits(cx, &config)?;
    if count == Count::Omitted {
        config.num_replicas = 0;
    }
    let command = MetaCommand::UpdateStream {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        config: Box::new(config),
        alive,
        limits,
        leader,
    };
    Ok((command, Shortage { is_full: false, offline: offline.err() }))
}

/// The groups of those streams that take transactions now, and would not with `config`. A standby that becomes an ordinary
/// mirror would never learn how its open ones end.
fn losing_transactions<'a>(
    streams: impl Iterator<Item = &'a StreamAssignment>,
    config: &StreamConfig,
) -> Vec<GroupId> {
    let refuses = transaction::check(config).is_err();
    let becomes_mirror = config.mirror.is_some() && config.standby_of().is_none();
    let takes = |old: &StreamConfig| old.standby_of().is_none() && transaction::check(old).is_ok();
    streams
        .filter(|stream| {
            (refuses && takes(&stream.config)) || (becomes_mirror && stream.config.standby_of().is_some())
        })
        .map(|stream| stream.group)
        .collect()
}

/// The offline nodes that the stream needs for its added replicas.
fn offline_nodes(
    cx: &Context<'_>,
    config: &StreamConfig,
    online: &[NodeId],
) -> Result<Vec<NodeId>, TooFewOnline> {
    let Some(existing) = current(cx, config, StreamAssignment::clone) else { return Ok(Vec::new()) };
    let offline = stream_create::nodes_with_capacity(cx, config, &cx.jetstream.nodes.members_except(online));
    cx.jetstream.nodes.meta().read(|machine| machine.offline_for_update(&existing, config, online, &offline))
}

/// Refuses an update that would end a standby's role, as an application's create-or-update would by accident.
pub(super) fn check_standby(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    let site = current(cx, config, |current| current.config.standby_of().map(str::to_owned)).flatten();
    match site.filter(|site| site != IMPORT_SITE && config.standby_of().is_none()) {
        Some(site) => Err(ApiError::replication_refused(format_args!(
            "the stream is a standby of site {site}, and no update ends this role; update the stream in site {site}, or run `levee site promote`"
        ))),
        None => Ok(()),
    }
}

/// Whether the update reserves more bytes. Other updates are allowed even if the limits are exceeded.
pub(super) fn reserves_more(cx: &Context<'_>, config: &StreamConfig) -> bool {
    cx.jetstream.nodes.meta().read(|meta| {
        let adds_partitions = |old: &StreamConfig| {
            config.is_partitioned()
                && meta.partitions(cx.account, &old.name).count() < config.partition_count() as usize
        };
        meta.whole_config(cx.account, &config.name).is_none_or(|old| {
            config.reserved_local_bytes() > old.reserved_local_bytes() || adds_partitions(old)
        })
    })
}

/// Reads from the stream's current assignment, if it exists.
fn current<T>(cx: &Context<'_>, config: &StreamConfig, of: impl FnOnce(&StreamAssignment) -> T) -> Option<T> {
    let name = StreamName::parse(&config.name).ok()?;
    cx.jetstream.nodes.meta().read(|machine| machine.stream(cx.account, &name).map(of))
}

/// Checks the stream's consumers against the consumer limits of the new configuration.
async fn check_consumers(cx: &Context<'_>, stream: &str, config: &StreamConfig) -> Result<(), ApiError> {
    if config.consumer_limits == ConsumerLimits::default() {
        return Ok(());
    }
    let mut consumers: Vec<ConsumerConfig> = Vec::new();
    loop {
        let request = NamesRequest { offset: consumers.len() as i64, ..NamesRequest::default() };
        let list = call::consumer_list(stream, &request);
        let subject = list.target.subject();
        // Requested like a client would, because the stream's leader knows the consumers.
        let caller = api::Caller { account: cx.account, client: cx.client };
        let ask = api::try_once(cx.jetstream, caller, subject.as_bytes(), &list.body, 1, None);
        let page = Box::pin(ask).await.ok_or_else(ApiError::not_available)??;
        let page = list.decode(&page).map_err(|error| match error {
            ResponseError::Api(error) => error,
            ResponseError::Malformed(error) => {
                unavailable::because("listing the consumers of an updated stream", error)
            }
        })?;
        let before = consumers.len();
        consumers.extend(page.consumers.into_iter().filter_map(|consumer| consumer.config));
        if consumers.len() >= page.total || consumers.len() == before {
            return check_consumer_limits(config, consumers.iter());
        }
    }
}
