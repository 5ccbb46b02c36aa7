//! Decides what a migration does with each stream, and finds conflicts before anything is changed.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::site::{
    IMPORT_SITE, InfoRequest, Replication, Role, SiteStatus, StatusRequest, promoted_config, standby_config,
};
use levee_protocol::api::stream_check::{ServerLimits, validate_restored};
use levee_protocol::api::{ConsumerInfo, Placement, StreamConfig, StreamInfo, call, code, fsync};
use levee_protocol::feed::Lineage;
use levee_protocol::topic::is_or_partition_of;

use super::consumers::{forecast, is_copied};
use super::pull::NAME_PREFIX;
use super::report::{Counts, Report, StreamReport, StreamState};
use super::side::{Side, is_transient};
use super::{Migrate, Sides};
use crate::api_error;

/// Streams that are examined or copied at the same time.
pub(super) const CONCURRENCY: usize = 8;

/// What the target has under the name of a stream of the source.
pub(super) enum Existing {
    Nothing,
    /// A copy that an earlier run started.
    Standby(Replication),
    /// A copy that was cut over.
    Promoted(Replication),
}

impl Existing {
    /// Fails if it is anything but a copy of this stream, which a migration must not touch.
    pub(super) async fn find(target: &Side, name: &str, source: &Lineage) -> anyhow::Result<Self> {
        let Some(found) = replication(target, name).await? else { return Ok(Self::Nothing) };
        let is_same = found.lineage.as_ref().map(|known| known.identity == source.identity);
        if found.role == Role::Standby && found.site == IMPORT_SITE {
            ensure!(
                is_same != Some(false),
                "the target has an unfinished copy of another stream with this name, from another source or from before the \
                 stream was recreated; delete the copy with `nats stream rm {name}` on the target to start over"
            );
            return Ok(Self::Standby(found));
        }
        ensure!(
            is_same == Some(true) && found.epoch > 1,
            "the target already has a stream with this name; delete it there, or select the others with --stream or --topic"
        );
        Ok(Self::Promoted(found))
    }
}

/// `None` if the target has no such stream.
pub(super) async fn replication(target: &Side, stream: &str) -> anyhow::Result<Option<Replication>> {
    match target.call(call::site_info(stream, &InfoRequest::default())).await {
        Err(error) if api_error::has_code(&error, code::STREAM_NOT_FOUND) => Ok(None),
        found => found.map(Some),
    }
}

/// The source's last sequence at the cut-over.
pub(super) fn promoted_at(found: &Replication) -> u64 {
    let first = found.lineage.as_ref().and_then(|lineage| lineage.promotions.first());
    first.map_or(found.last_seq, |promotion| promotion.after_seq)
}

/// What ties a copy to its stream: the name and the time of creation.
pub(super) fn lineage(source: &StreamInfo) -> Lineage {
    Lineage::new(&source.config.name, source.created)
}

/// The configuration with which the standby is created. Its replicas and placement stay after the cut-over.
pub(super) fn target_config(options: &Migrate, source: &StreamConfig) -> StreamConfig {
    let replicas = options.replicas.unwrap_or(source.num_replicas);
    // The cluster and the preferred server in a placement are names of the source.
    let tags = source.placement.as_ref().map(|placement| placement.tags.clone());
    let tags = tags.filter(|tags| !tags.is_empty() && !options.no_placement);
    let mut config = standby_config(source, IMPORT_SITE, replicas);
    config.placement = tags.map(|tags| Placement { tags, ..Placement::default() });
    if replicas == 1 {
        config.persist_mode = source.persist_mode;
    }
    config
}

/// Fails if the target would refuse the promotion, because of the configuration or of another stream's subjects.
pub(super) async fn check_promotion(
    target: &Side,
    options: &Migrate,
    source: &StreamConfig,
) -> anyhow::Result<()> {
    let mut promoted = promoted_config(&target_config(options, source), source, None);
    validate_restored(&mut promoted, &ServerLimits::default()).context("Levee refuses its configuration")?;
    for subject in &source.subjects {
        let names = target.stream_names(Some(subject)).await?;
        if let Some(other) = names.iter().find(|name| !source.is_named(name)) {
            bail!("its subject {subject:?} overlaps with stream {other} on the target");
        }
    }
    Ok(())
}

/// What a stream holds, if it is one of nats-server's MQTT streams. Levee's own have other names and another layout.
pub(super) fn mqtt_contents(stream: &str) -> Option<&'static str> {
    match stream {
        "$MQTT_sess" => Some("their sessions and subscriptions"),
        "$MQTT_msgs" => Some("their queued messages"),
        "$MQTT_rmsgs" => Some("their retained messages"),
        "$MQTT_qos2in" => Some("their unfinished QoS 2 publishes"),
        "$MQTT_out" => Some("their unfinished QoS 2 deliveries"),
        _ => None,
    }
}

/// Examines both sides and fills the report. Returns the names of the streams to migrate.
pub(super) async fn check(sides: &Sides, servers: usize, report: &mut Report) -> anyhow::Result<Vec<String>> {
    let Sides { source, target, options, .. } = sides;
    let on_source = source.stream_names(None).await?;
    if let Some(unknown) =
        options.streams.iter().find(|name| !on_source.iter().any(|known| is_or_partition_of(known, name)))
    {
        bail!("the source has no stream {unknown}");
    }
    ensure!(!on_source.is_empty(), "the source has no streams in this account");
    let names: Vec<String> = on_source.iter().filter(|name| options.selects(name)).cloned().collect();
    for (name, contents) in on_source.iter().filter_map(|name| Some((name, mqtt_contents(name)?))) {
        if options.streams.is_empty() || options.selects(name) {
            let outcome = if options.selects(name) { "copied only as data" } else { "skipped" };
            report.warnings.push(format!(
                "{name}: {outcome}, because Levee does not read nats-server's MQTT streams; MQTT clients lose {contents}"
            ));
        }
    }
    ensure!(!names.is_empty(), "the source has only MQTT streams in this account, which Levee does not read");
    let on_target = target.stream_names(None).await?;
    let available: BTreeSet<&String> = names.iter().chain(&on_target).collect();

    let examined = futures::stream::iter(&names).map(|name| examine(sides, name, servers, &available));
    let examined: Vec<_> = examined.buffered(CONCURRENCY).try_collect().await?;
    for Examined { stream, warnings, forecasts } in examined.into_iter().flatten() {
        report.warnings.extend(warnings.into_iter().map(|warning| format!("{}: {warning}", stream.name)));
        report.warnings.extend_from_slice(&forecasts);
        report.forecasts.extend(forecasts);
        report.streams.push(stream);
    }
    for name in on_target.iter().filter(|name| options.selects(name) && !on_source.contains(name)) {
        if target.stream_info(name).await?.is_some_and(|info| info.config.standby_of() == Some(IMPORT_SITE)) {
            report.warnings.push(format!(
                "{name}: the target has an unfinished copy, but the source has no such stream; the copy is left as it is"
            ));
        }
    }
    let (source_max, target_max) = (source.client.nats().max_payload(), target.client.nats().max_payload());
    if source_max > target_max {
        report.warnings.push(format!(
            "max_payload is {source_max} on the source and {target_max} on the target: larger messages are copied, but \
             clients cannot publish new ones"
        ));
    }
    refuse_conflicts(report).map(|()| names)
}

/// One stream's part of a [`Report`].
struct Examined {
    stream: StreamReport,
    warnings: Vec<String>,
    forecasts: Vec<String>,
}

/// `None` if the stream was just deleted.
async fn examine(
    sides: &Sides,
    name: &str,
    servers: usize,
    available: &BTreeSet<&String>,
) -> anyhow::Result<Option<Examined>> {
    let Some(info) = sides.source.stream_info(name).await? else { return Ok(None) };
    let consumers =
        if info.state.consumer_count > 0 { sides.source.consumers(name).await? } else { Vec::new() };
    let mut stream = StreamReport::of(&info, consumers.iter().filter(|consumer| is_copied(consumer)).count());
    examine_target(&sides.target, servers, &sides.options, &info.config, &lineage(&info), &mut stream)
        .await?;

    let mut warnings =
        Vec::from_iter(fsync::advice(&info.config).map(|advice| format!("{advice} after the cut-over")));
    let is_ephemeral = |consumer: &&ConsumerInfo| {
        consumer.config.as_ref().is_some_and(|config| !config.is_durable())
            && !consumer.name.starts_with(NAME_PREFIX)
    };
    match consumers.iter().filter(is_ephemeral).count() {
        0 => {}
        count => warnings.push(format!("consumers without a durable name are not copied ({count} now)")),
    }
    for origin in info.config.origins() {
        match origin.external.as_ref().filter(|_| !origin.is_near(&sides.domain)) {
            Some(external) => warnings.push(format!(
                "it copies {} through {}, which the target must be able to reach after the cut-over",
                origin.name, external.api
            )),
            None if !available.contains(&origin.name) => {
                warnings.push(format!(
                    "it copies {}, which is not on the target and not being migrated",
                    origin.name
                ));
            }
            None => {}
        }
    }
    let forecasts = match stream.state {
        StreamState::CutOver => Vec::new(),
        _ => forecast(&sides.source, &info, &consumers).await?,
    };
    Ok(Some(Examined { stream, warnings, forecasts }))
}

pub(super) async fn target_status(target: &Side) -> anyhow::Result<SiteStatus> {
    let status = target.call(call::site_status(&StatusRequest::default())).await;
    let status = status
        .context("the target must be a Levee cluster, and the user must be in an account with JetStream")?;
    levee_client::require_floor(&status).context("the target")?;
    Ok(status)
}

/// Completes a stream's row with what the target, which has this many servers, holds or would refuse.
pub(super) async fn examine_target(
    target: &Side,
    servers: usize,
    options: &Migrate,
    config: &StreamConfig,
    lineage: &Lineage,
    stream: &mut StreamReport,
) -> anyhow::Result<()> {
    let checked = async {
        let existing = Existing::find(target, &config.name, lineage).await?;
        let replicas = target_config(options, config).replica_count();
        ensure!(
            replicas <= servers || !matches!(existing, Existing::Nothing),
            "it needs {replicas} replicas and the target has {servers} servers; add servers or pass --replicas"
        );
        if !matches!(existing, Existing::Promoted(_)) {
            check_promotion(target, options, config).await?;
        }
        Ok(existing)
    };
    let counts = |found: Replication| Counts {
        messages: found.messages,
        last_seq: found.last_seq,
        consumers: found.consumers,
    };
    match checked.await {
        Ok(Existing::Nothing) => {}
        Ok(Existing::Standby(found)) => (stream.state, stream.target) = (StreamState::Copying, counts(found)),
        Ok(Existing::Promoted(found)) => {
            (stream.state, stream.target) = (StreamState::CutOver, counts(found))
        }
        Err(error) if is_transient(&error) => return Err(error),
        Err(error) => (stream.state, stream.error) = (StreamState::Conflict, Some(format!("{error:#}"))),
    }
    Ok(())
}

pub(super) fn refuse_conflicts(report: &Report) -> anyhow::Result<()> {
    let conflicts = report.streams.iter().filter(|stream| stream.state == StreamState::Conflict);
    if let Some(first) = conflicts.clone().next() {
        let (count, error) = (conflicts.count(), first.error.as_deref().unwrap_or_default());
        let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
        bail!("nothing was changed: stream {}: {error}{others}", first.name);
    }
    Ok(())
}
