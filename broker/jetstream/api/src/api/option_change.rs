//! What a create or an update does to the options of a stream or a consumer.
//!
//! The leader adds the kept options to the request before it validates it, so the log has a complete configuration.

use std::time::Duration;

use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::bucket::CONNECTORS_KEY;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::kept_options::{self, Metadata, options_of};
use levee_protocol::api::options::{KEEP_KEY, Values};
use levee_protocol::api::site::{ORIGIN_LOSS_KEY, STANDBY_KEY, SUSPENDED_SYNC_SITE_KEY, SYNC_SITE_KEY};
use levee_protocol::api::{ApiError, ConsumerConfig, StreamConfig, fsync};
use levee_protocol::ids::ConsumerName;
use levee_protocol::topic::PartitionName;
use levee_replica::stream::LeaderHandle;

use crate::api::context::Context;
use crate::request_locks::RequestGuard;

/// After this long the dispatcher decides whether the client still waits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The keys of a standby's role, which ends with its `mirror`.
const OF_STANDBYS: [&str; 3] = [STANDBY_KEY, ORIGIN_LOSS_KEY, RESTORING_KEY];
/// The option that ends with a consumer's `backoff`.
const OF_BACKOFF: &str = "levee.nak_uses_backoff";

/// The effect of one request.
pub(super) struct OptionChange<'a> {
    /// `None` for the stream in the request.
    consumer: Option<(&'a LeaderHandle, &'a ConsumerName)>,
    /// The stored options on which the request is based.
    before: Metadata,
    after: Metadata,
    /// Whether the request names `levee.fsync`.
    names_fsync: bool,
}

impl<'a> OptionChange<'a> {
    /// Adds the kept options to a stream's requested configuration.
    pub(super) fn of_stream(cx: &Context<'_>, config: &mut StreamConfig) -> Result<Self, ApiError> {
        let (before, requested) = (stored(cx, None), options_of(&config.metadata));
        // A new standby has exactly the metadata of its origin, which may run another release or be a backup.
        if cx.request.endpoint == Endpoint::StreamCreate && config.standby_of().is_some() {
            return Ok(Self::new(None, before, &requested, &config.metadata));
        }
        let mut kept = before.clone();
        if config.mirror.is_none() && before.get(STANDBY_KEY).is_some_and(|value| value != "false") {
            kept.retain(|key, _| !OF_STANDBYS.contains(&key.as_str()));
        }
        kept_options::merge(&mut config.metadata, &kept);
        keep_connectors_mark(cx, config);
        // An update that sets or removes the mode has decided what a rejoin would.
        if requested.contains_key(SYNC_SITE_KEY) {
            config.metadata.remove(SUSPENDED_SYNC_SITE_KEY);
        } else if let Some(site) = before.get(SUSPENDED_SYNC_SITE_KEY)
            && !requested.contains_key(SUSPENDED_SYNC_SITE_KEY)
        {
            // Also with `keep_options=false`, because no application knows this key.
            config.metadata.insert(SUSPENDED_SYNC_SITE_KEY.to_owned(), site.clone());
        }
        if !requested.contains_key(fsync::KEY) {
            super::fsync::add_default(cx, config);
        }
        if let Some(value) =
            config.metadata.get(KEEP_KEY).filter(|value| before.get(KEEP_KEY) != Some(*value))
            && !Values::FLAG.accepts(value)
        {
            return Err(ApiError::stream_invalid_config(format_args!(
                "metadata {KEEP_KEY} must be \"true\" or \"false\""
            )));
        }
        Ok(Self::new(None, before, &requested, &config.metadata))
    }

    /// Adds the kept options to a consumer's requested configuration.
    pub(super) fn of_consumer(
        cx: &Context<'_>,
        led: &'a LeaderHandle,
        name: &'a ConsumerName,
        config: &mut ConsumerConfig,
    ) -> Self {
        let metadata = &mut config.metadata;
        let (before, requested) = (stored(cx, Some((led, name))), options_of(metadata));
        kept_options::merge(metadata, &before);
        // An application that has no backoff must not be refused for an option that it does not know.
        if config.backoff.is_empty() && !requested.contains_key(OF_BACKOFF) {
            metadata.remove(OF_BACKOFF);
        }
        Self::new(Some((led, name)), before, &requested, metadata)
    }

    fn new(
        consumer: Option<(&'a LeaderHandle, &'a ConsumerName)>,
        before: Metadata,
        requested: &Metadata,
        merged: &Metadata,
    ) -> Self {
        Self { consumer, before, after: options_of(merged), names_fsync: requested.contains_key(fsync::KEY) }
    }

    /// Whether the request turns acks before the sync off, or may be the retry of one that did.
    pub(super) fn ends_background_fsync(&self) -> bool {
        let is_on =
            |options: &Metadata| options.get(fsync::KEY).is_some_and(|value| value == fsync::BACKGROUND);
        (self.names_fsync || is_on(&self.before)) && !is_on(&self.after)
    }

    /// Keeps other requests from changing the options. Hold the guard until the proposal is applied. If they have changed
    /// already, the error makes the dispatcher repeat the request.
    pub(super) async fn lock<'c>(&self, cx: &Context<'c>) -> Result<RequestGuard<'c>, ApiError> {
        // A request may name the stream or any of its partitions.
        let stream = PartitionName::stream_of(cx.request.stream);
        let key = (cx.account.clone(), stream.to_owned(), self.consumer.map(|(_, name)| name.clone()));
        let locks = &cx.jetstream.option_locks;
        let guard = if self.before == self.after {
            tokio::time::timeout(LOCK_TIMEOUT, locks.shared(key)).await
        } else {
            tokio::time::timeout(LOCK_TIMEOUT, locks.exclusive(key)).await
        };
        guard.ok().filter(|_| stored(cx, self.consumer) == self.before).ok_or_else(ApiError::not_available)
    }
}

/// Keeps the mark of the connectors' bucket if the request omits it. An empty value removes it.
fn keep_connectors_mark(cx: &Context<'_>, config: &mut StreamConfig) {
    match config.metadata.get(CONNECTORS_KEY).map(String::is_empty) {
        Some(true) => config.set_connector_bucket(false),
        Some(false) => {}
        None => {
            let mark = cx.jetstream.nodes.meta().read(|meta| {
                let stored = meta.whole_config(cx.account, cx.request.stream)?;
                stored.metadata.get(CONNECTORS_KEY).cloned()
            });
            config.metadata.extend(mark.map(|value| (CONNECTORS_KEY.to_owned(), value)));
        }
    }
}

/// The options of a consumer, or of the stream in the request. Empty if it does not exist.
fn stored(cx: &Context<'_>, consumer: Option<(&LeaderHandle, &ConsumerName)>) -> Metadata {
    let options = match consumer {
        Some((led, name)) => {
            led.replica.read(|machine, _| Some(options_of(&machine.consumer(name)?.config().metadata)))
        }
        None => cx
            .jetstream
            .nodes
            .meta()
            .read(|meta| Some(options_of(&meta.whole_config(cx.account, cx.request.stream)?.metadata))),
    };
    options.unwrap_or_default()
}
