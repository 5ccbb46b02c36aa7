//! `LEVEE.SITE.CHECK`, from any server: whether promotions and rejoins would work now.
//!
//! The changes are applied, one after the other, to a copy of the account's part of meta. So the check has no rules of its own
//! that could differ from those of a real change, and it finds streams that exclude each other.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use levee_broker_core::meta::{MetaMachine, MetaReply};
use levee_protocol::api::endpoints::{Endpoint, codec};
use levee_protocol::api::site::outlook::Outlook;
use levee_protocol::api::site::{
    CHECK_STREAMS_MAX, CheckRequest, Conflict, ConflictKind, InfoRequest, Replication, Role, diverged_config,
    diverged_name, promoted_config, refreshed_config, standby_config,
};
use levee_protocol::api::stream_check::REPLICAS_MAX;
use levee_protocol::api::tiering::{self, LocalRetention};
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{RoleChange, StreamAssignment};
use levee_protocol::ids::StreamName;
use levee_runtime::blocking::run_blocking;
use levee_runtime::clock;
use tokio::time::Instant;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{declarations, require_link, validate};
use crate::api::tiers;

/// How long the streams' leaders have to report, all together. A stream without one must not make the check time out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds the time that comparing many wildcards may take. Clients have given up by then.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 256;
/// Conflicts of consumers that are reported for one stream.
const CONSUMER_CONFLICTS_MAX: usize = 16;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request = codec::decode_check(cx.body)?;
    let begun = clock::monotonic();
    if request.promote.len() + request.protect.len() + request.rejoin.len() > CHECK_STREAMS_MAX {
        return Err(ApiError::replication_refused(format_args!(
            "a check takes at most {CHECK_STREAMS_MAX} streams"
        )));
    }
    let with_details = InfoRequest { config: true, survey: true, ..InfoRequest::default() };
    let plain = InfoRequest::default();
    let (standbys, origins) = futures::join!(
        reports(cx, &request.promote, &with_details, begun),
        reports(cx, &request.rejoin, &plain, begun)
    );
    let meta = cx.jetstream.nodes.meta().read(|meta| meta.copy_of_account(cx.account));
    let mut trial =
        Trial { cx, request: &request, meta, begun, conflicts: Vec::new(), differences: BTreeMap::new() };
    run_blocking(|| {
        standbys.iter().try_for_each(|stream| trial.promote(stream))?;
        request.protect.iter().try_for_each(|origin| trial.protect(origin))?;
        origins.iter().try_for_each(|stream| trial.rejoin(stream))
    })?;
    let Trial { conflicts, differences, .. } = trial;
    Ok(cx.request.endpoint.success(&Outlook { conflicts, differences }))
}

/// The state of each stream, in the order of `names`.
async fn reports(
    cx: &Context<'_>,
    names: &[String],
    request: &InfoRequest,
    begun: Instant,
) -> Vec<Replication> {
    let pending: Vec<_> = names.iter().map(|name| report(cx, name, request, begun)).collect();
    let mut reports: Vec<(usize, Replication)> =
        futures::stream::iter(numbered(pending)).buffer_unordered(CONCURRENCY).collect().await;
    reports.sort_by_key(|(number, _)| *number);
    reports.into_iter().map(|(_, report)| report).collect()
}

/// Lets futures end in any order, so that a stream without a leader holds up no other.
fn numbered<F: Future>(futures: Vec<F>) -> Vec<impl Future<Output = (usize, F::Output)>> {
    futures.into_iter().enumerate().map(|(number, future)| async move { (number, future.await) }).collect()
}

async fn report(cx: &Context<'_>, name: &str, request: &InfoRequest, begun: Instant) -> Replication {
    let failed = |error: String| Replication { stream: name.to_owned(), error, ..Replication::default() };
    if let Err(error) = StreamName::parse(name) {
        return failed(error.to_string());
    }
    let info = cx.jetstream.local_api.send(cx.account, Endpoint::SiteInfo, name, request);
    match tokio::time::timeout_at(begun + REPORT_TIMEOUT, info).await {
        Ok(Ok(replication)) => replication,
        Ok(Err(error)) => failed(error.description),
        Err(_) => failed("the stream has no leader".to_owned()),
    }
}

/// The changes that were tried so far, and what they ran into.
struct Trial<'a> {
    cx: &'a Context<'a>,
    request: &'a CheckRequest,
    meta: MetaMachine,
    begun: Instant,
    conflicts: Vec<Conflict>,
    differences: BTreeMap<String, Vec<String>>,
}

impl Trial<'_> {
    fn promote(&mut self, stream: &Replication) -> Result<(), ApiError> {
        let Some(current) = self.assignment(stream)? else { return Ok(()) };
        let (name, request) = (stream.stream.as_str(), self.request);
        let from = request.from.as_str();
        let conflict = |kind, reason: String| Conflict::new(name, kind, reason);
        if matches!(stream.role, Role::Standby | Role::Fenced) && stream.site != from {
            self.conflicts.push(conflict(ConflictKind::Promotion, format!("it is not a standby of {from}")));
            return Ok(());
        }
        let loss = current.config.origin_loss().or(stream.origin_loss);
        self.conflicts.extend(loss.map(|loss| conflict(ConflictKind::OriginLost, loss.describe(from))));
        if stream.seeding {
            let reason = "it is still rejoining, and has only a part of its messages";
            self.conflicts.push(conflict(ConflictKind::Seeding, reason.to_owned()));
        }
        let consumers = stream.survey.iter().flat_map(|survey| &survey.conflicts);
        self.conflicts.extend(consumers.take(CONSUMER_CONFLICTS_MAX).cloned());
        if stream.role != Role::Standby {
            // It keeps its configuration.
            return Ok(());
        }
        let Some(origin) = &stream.origin_config else {
            let reason = "the standby has never reached its origin";
            self.conflicts.push(conflict(ConflictKind::NotReady, reason.to_owned()));
            return Ok(());
        };
        self.take_over(&current, origin);
        Ok(())
    }

    /// Tries the promotion of a standby that does not exist yet, or does not know its origin's configuration yet.
    fn protect(&mut self, origin: &StreamConfig) -> Result<(), ApiError> {
        self.check_time()?;
        let (name, account) =
            (StreamName::parse(&origin.name).map_err(ApiError::stream_invalid_config)?, self.cx.account);
        let current = self.meta.stream(account, &name).cloned().unwrap_or_else(|| {
            let servers = self.cx.jetstream.nodes.meta().read(|meta| meta.nodes().count());
            let replicas = match self.request.replicas {
                ..=0 => origin.num_replicas.min(i32::try_from(servers).unwrap_or(i32::MAX)),
                replicas => replicas.min(REPLICAS_MAX),
            };
            // Without a reservation, so that the promotion is checked for all of it.
            let standby =
                StreamConfig { max_bytes: -1, ..standby_config(origin, &self.request.from, replicas) };
            self.meta.add_unplaced(account, &name, standby)
        });
        self.take_over(&current, origin);
        Ok(())
    }

    fn take_over(&mut self, current: &StreamAssignment, origin: &StreamConfig) {
        let request = self.request;
        let conflict = |kind, reason: String| Conflict::new(&current.config.name, kind, reason);
        let sync_site = origin.sync_site().filter(|_| request.planned).map(|_| request.from.as_str());
        let config = promoted_config(&current.config, origin, sync_site);
        let differences = declarations::differences(origin, &config);
        if !differences.is_empty() {
            self.differences.insert(config.whole_name().to_owned(), differences);
        }
        let warnings = shortfalls(self.cx, &config).into_iter();
        self.conflicts.extend(warnings.map(|reason| conflict(ConflictKind::Configuration, reason).warning()));
        if let Err(reason) = self.change_role(current, config, RoleChange::InPlace { keeps_seed: false }) {
            self.conflicts.push(conflict(ConflictKind::Promotion, reason));
        }
    }

    fn rejoin(&mut self, stream: &Replication) -> Result<(), ApiError> {
        let Some(current) = self.assignment(stream)? else { return Ok(()) };
        let (name, request) = (stream.stream.as_str(), self.request);
        let change = if request.planned {
            RoleChange::InPlace { keeps_seed: false }
        } else {
            let diverged = diverged_config(&current.config, &diverged_name(name, stream.epoch));
            RoleChange::Rebuild { diverged: Box::new(diverged), common_seq: stream.last_seq }
        };
        let config = refreshed_config(&current.config, &current.config, &request.from);
        let linked = require_link(self.cx, &request.from).map_err(|error| error.description);
        if let Err(reason) = linked.and_then(|()| self.change_role(&current, config, change)) {
            let reason = format!("{} could not rejoin: {reason}", self.cx.jetstream.nodes.domain());
            let conflict = Conflict::new(name, ConflictKind::Rejoin, reason);
            // An unplanned promotion does not depend on it, and the stream may not have to be set aside.
            self.conflicts.push(if request.planned { conflict } else { conflict.warning() });
        }
        Ok(())
    }

    fn check_time(&self) -> Result<(), ApiError> {
        if self.begun.elapsed() >= CHECK_TIMEOUT {
            return Err(ApiError::replication_refused("the check takes too long; select fewer streams"));
        }
        Ok(())
    }

    /// `None` for a stream that did not report, which is a conflict.
    fn assignment(&mut self, stream: &Replication) -> Result<Option<StreamAssignment>, ApiError> {
        self.check_time()?;
        if !stream.error.is_empty() {
            self.conflicts.push(Conflict::new(&stream.stream, ConflictKind::NotReady, &stream.error));
            return Ok(None);
        }
        let known =
            StreamName::parse(&stream.stream).ok().and_then(|name| self.meta.stream(self.cx.account, &name));
        // This server's meta state may be behind the stream's leader. The request is then retried.
        known.cloned().map(Some).ok_or_else(ApiError::not_available)
    }

    fn change_role(
        &mut self,
        current: &StreamAssignment,
        mut config: StreamConfig,
        change: RoleChange,
    ) -> Result<(), String> {
        let (account, now) = (self.cx.account, self.cx.jetstream.server.clock().now());
        let limits = validate(self.cx, &mut config)
            .and_then(|()| self.meta.check_wildcards(account, &config))
            .and_then(|()| tiers::meta_limits(self.cx, &config))
            .map_err(|error| error.description)?;
        if let Some(other) = self.meta.overlapping_stream(account, &config) {
            return Err(format!("its subjects overlap with those of the stream {other} here"));
        }
        let (config, revision) = (Box::new(config), current.revision);
        let command =
            MetaCommand::ChangeRole { now, account: account.clone(), config, revision, limits, change };
        match self.meta.apply(0, &command) {
            MetaReply::Rejected(error) => Err(error.description),
            _ => Ok(()),
        }
    }
}

/// What this site lacks for a configuration, although it does not refuse the promotion for that.
fn shortfalls(cx: &Context<'_>, config: &StreamConfig) -> Vec<String> {
    let mut reasons = Vec::new();
    if LocalRetention::of(config).is_some() && cx.jetstream.server.tier().is_none() {
        reasons.push(format!(
            "it has {}, but tiering is not configured here: all its messages stay on disk",
            tiering::KEY
        ));
    }
    if let Ok(limits) = tiers::limits(cx, config)
        && let Err(error) = limits.check_stream(config).and_then(|()| limits.check_consumers(config))
    {
        reasons
            .push(format!("the account's limits here would refuse an update of it: {}", error.description));
    }
    reasons
}
