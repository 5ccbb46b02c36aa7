//! What a create or an update does to the options of a stream or a consumer.
//!
//! The leader adds the kept options to the request before it validates it, so the log has a complete configuration.

use std::time::Duration;

use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::kept_options::{self, Metadata, options_of};
use levee_protocol::api::options::{CLEANUP_POLICY_KEY, INTERNAL, KEEP_KEY, Scope, Values};
use levee_protocol::api::site::{ORIGIN_LOSS_KEY, STANDBY_KEY};
use levee_protocol::api::{ApiError, ConsumerConfig, StreamConfig, fsync};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, GroupId};
use levee_protocol::topic::PartitionName;
use levee_replica::stream::LeaderHandle;
use levee_runtime::clock;

use crate::api::context::Context;
use crate::options::{Dropped, OptionsGuard, Owner};

/// After this long the dispatcher decides whether the client still waits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The keys of a standby's role, which ends with its `mirror`.
const OF_STANDBYS: [&str; 3] = [STANDBY_KEY, ORIGIN_LOSS_KEY, RESTORING_KEY];
/// The option that ends with a consumer's `backoff`.
const OF_BACKOFF: &str = "levee.nak_uses_backoff";
/// The most keys in a line of the log, and the most characters of each text that a client chose.
const LOGGED_KEYS_MAX: usize = 16;
const LOGGED_CHARS_MAX: usize = 64;
/// A longer value is neither logged nor remembered.
const VALUE_BYTES_MAX: usize = 4096;

/// The effect of one request.
pub(super) struct OptionChange<'a> {
    /// `None` for the stream in the request.
    consumer: Option<(&'a LeaderHandle, &'a ConsumerName)>,
    /// The stored options on which the request is based.
    before: Metadata,
    after: Metadata,
    /// The options that the request removes without naming them.
    dropped: Metadata,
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
        if !requested.contains_key(fsync::KEY) {
            super::fsync::add_default(cx, config);
        }
        if let Some(value) =
            config.metadata.get(KEEP_KEY).filter(|value| before.get(KEEP_KEY) != Some(*value))
        {
            if !Values::FLAG.accepts(value) {
                return Err(ApiError::stream_invalid_config(format_args!(
                    "metadata {KEEP_KEY} must be \"true\" or \"false\""
                )));
            }
            // An older meta leader would store the key and ignore it.
            require_level(cx, KEEP_KEY, FeatureLevel::V5)?;
        }
        Ok(Self::new(None, before, &requested, &config.metadata))
    }

    /// Adds the kept options to a consumer's requested configuration.
    pub(super) fn of_consumer(
        cx: &Context<'_>,
        (led, name): (&'a LeaderHandle, &'a ConsumerName),
        config: &mut ConsumerConfig,
    ) -> Result<Self, ApiError> {
        let metadata = &mut config.metadata;
        let (before, requested) = (stored(cx, Some((led, name))), options_of(metadata));
        kept_options::merge(metadata, &before);
        // An application that has no backoff must not be refused for an option that it does not know.
        if config.backoff.is_empty() && !requested.contains_key(OF_BACKOFF) {
            metadata.remove(OF_BACKOFF);
        }
        // An older replica refuses a key that it does not know when it applies the entry, so no entry may have one.
        let level = led.replica.read(|machine, _| machine.level());
        for option in Scope::Consumer.options().iter().filter(|option| option.level > level) {
            if metadata.remove(option.key).is_none() {
                continue;
            }
            match require_level(cx, option.key, option.level) {
                // The stream is about to reach the cluster's level.
                Ok(()) => return Err(ApiError::not_available()),
                Err(error) if requested.contains_key(option.key) => return Err(error),
                // The key came from a site or a backup with a higher level, and must not keep an application from starting.
                Err(_) => {}
            }
        }
        Ok(Self::new(Some((led, name)), before, &requested, metadata))
    }

    fn new(
        consumer: Option<(&'a LeaderHandle, &'a ConsumerName)>,
        before: Metadata,
        requested: &Metadata,
        merged: &Metadata,
    ) -> Self {
        let mut dropped = before.clone();
        dropped.retain(|key, value| {
            // The end of a standby has a report of its own.
            let is_option = key != STANDBY_KEY && !INTERNAL.contains(&key.as_str());
            let is_on = !value.trim().is_empty() && (key != CLEANUP_POLICY_KEY || value.as_str() != "delete");
            is_option && is_on && !requested.contains_key(key) && !merged.contains_key(key)
        });
        Self {
            consumer,
            before,
            after: options_of(merged),
            dropped,
            names_fsync: requested.contains_key(fsync::KEY),
        }
    }

    /// Whether the request turns acks before the sync off, or may be the retry of one that did.
    pub(super) fn ends_background_fsync(&self) -> bool {
        let is_on =
            |options: &Metadata| options.get(fsync::KEY).is_some_and(|value| value == fsync::BACKGROUND);
        (self.names_fsync || is_on(&self.before)) && !is_on(&self.after)
    }

    /// Keeps other requests from changing the options. Hold the guard until the proposal is applied. If they have changed
    /// already, the error makes the dispatcher repeat the request.
    pub(super) async fn lock<'c>(&self, cx: &Context<'c>) -> Result<OptionsGuard<'c>, ApiError> {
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

    /// Logs what the committed request has dropped, and records it for the status. `group` is the stream or a partition.
    pub(super) fn report(self, cx: &Context<'_>, group: GroupId) {
        if self.dropped.is_empty() {
            return;
        }
        let keys: Vec<String> = self.dropped.keys().take(LOGGED_KEYS_MAX).map(|key| shortened(key)).collect();
        let (account, stream) = (cx.account, cx.request.stream.to_owned());
        let (what, consumer) = match self.consumer {
            None => (format!("stream '{account} > {stream}'"), None),
            Some((led, name)) => {
                let created =
                    led.replica.read(|machine, _| machine.consumer(name).map(|ledger| ledger.created()));
                let Some(created) = created else { return };
                (format!("consumer '{account} > {stream} > {name}'"), Some((name.clone(), created)))
            }
        };
        let (owner, client) = (Owner { group, consumer }, sender(cx.client));
        let mut dropped = Dropped { owner, stream, options: self.dropped, client, at: clock::monotonic() };
        let scope = dropped.scope();
        dropped.options.retain(|key, value| {
            scope.find(key).is_some() && key != KEEP_KEY && value.len() <= VALUE_BYTES_MAX
        });
        let advice = if dropped.options.is_empty() {
            String::new()
        } else {
            format!("; to undo that, run `{}`", dropped.command())
        };
        tracing::warn!("{what}: an update by {} dropped {}{advice}", dropped.client, keys.join(", "));
        if !dropped.protections().is_empty() {
            cx.jetstream.dropped_options.record(account, dropped);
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

fn require_level(cx: &Context<'_>, key: &str, level: FeatureLevel) -> Result<(), ApiError> {
    cx.jetstream.nodes.meta().read(|meta| meta.require_level(&format!("metadata {key}"), level))
}

/// What an operator needs to find the application.
fn sender(client: &ClientInfo) -> String {
    let mut words = vec![match client.user.as_str() {
        "" => "a client".to_owned(),
        user => format!("user \"{}\"", shortened(user)),
    }];
    words.extend((!client.host.is_empty()).then(|| format!("at {}", shortened(&client.host))));
    words.extend((!client.name.is_empty()).then(|| format!("(\"{}\")", shortened(&client.name))));
    words.join(" ")
}

fn shortened(text: &str) -> String {
    text.escape_debug().take(LOGGED_CHARS_MAX).collect()
}
