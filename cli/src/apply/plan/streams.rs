//! Plans changes of streams and consumers, with the rules that the server applies.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use levee_broker_core::consumer::ConsumerPreview;
use levee_broker_core::stream::{check_consumer_limits, check_update};
use levee_client::Error;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::api::stream_metadata::check_new_keys;
use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::api::{
    Adjust, ApiError, ConsumerCreateRequest, RetentionPolicy, ServerLimits, StreamConfig,
    StreamConfigRequest, StreamInfo, Strictness, call, key_token, parse_request, validate_update,
};
use levee_protocol::ids::ConsumerName;
use levee_protocol::topic;
use serde_json::{Value, json};

use super::survey::or_warn;
use super::{Plan, moved, removals};
use crate::apply::Target;
use crate::apply::jetstream::{merged, shown, stream_of};
use crate::option;
use crate::table::{count, printable};

/// A stream that exists or is planned.
pub(super) struct Stream {
    config: StreamConfig,
    /// The stream on the server, before any change.
    found: Option<StreamInfo>,
    /// Those that were read or planned.
    consumers: ConsumerPreview,
    has_listed_consumers: bool,
}

impl Plan<'_> {
    /// The settings of a stream, bucket or object store before and after.
    pub(super) async fn stream(
        &mut self,
        target: &Target,
        spec: &Value,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        let name = stream_of(target);
        let old = self.config_of(&name).await?.map(|config| json!(config));
        let new = self.request_stream(&name, &merged(target, spec, old.clone())?).await?;
        Ok((old.map(|old| shown(target, &old)), shown(target, &json!(new))))
    }

    /// The configuration of a stream at this point of the plan.
    pub(super) async fn config_of(&mut self, name: &str) -> Result<Option<StreamConfig>, Error> {
        if !self.streams.contains_key(name) {
            let found = self.client.find(call::stream_info(name)).await?;
            let config = self.planned_partition(name).or_else(|| Some(found.as_ref()?.config.clone()));
            self.streams.insert(name.to_owned(), config.map(|config| Stream::new(config, found)));
        }
        Ok(self.streams[name].as_ref().map(|stream| stream.config.clone()))
    }

    /// The configuration of a partition whose stream the plan has come to, and may be about to create or grow.
    fn planned_partition(&self, name: &str) -> Option<StreamConfig> {
        let own = topic::PartitionName::parse(name)?;
        let config = self.streams.get(own.stream)?.as_ref()?.config.of_partition(own.index);
        config.partition().is_some().then_some(config)
    }

    /// Checks a change of partitions or of their key. Returns the stream's existing partitions, all of which an update changes.
    async fn check_partitions(
        &self,
        old: &StreamConfig,
        new: &StreamConfig,
    ) -> anyhow::Result<Vec<StreamInfo>> {
        let partitions = self.client.partitions(old).await?;
        if !partitions.is_empty() {
            topic::check_count(old.partition_count(), new)?;
            topic::check_key(old, new, partitions.iter().map(|one| one.state.messages).sum())?;
        } else if self.options.dry_run
            && new.is_partitioned()
            && new.partition_count() != old.partition_count()
        {
            let found = self.streams.get(&old.name).and_then(|stream| stream.as_ref()?.found.as_ref());
            ensure!(
                found.is_none_or(|found| found.state.consumer_count == 0),
                "partitioning renames the stream, so it must have no consumers"
            );
        }
        Ok(partitions)
    }

    /// Plans a create or an update, and returns the configuration that the server would store.
    pub(super) async fn request_stream(
        &mut self,
        name: &str,
        request: &Value,
    ) -> anyhow::Result<StreamConfig> {
        let old = self.config_of(name).await?;
        let StreamConfigRequest { config: mut new, pedantic } =
            parse_request(request.to_string().as_bytes(), Strictness::Strict)?;
        if let Some(old) = &old {
            if new.num_replicas == 0 {
                new.num_replicas = old.num_replicas;
            }
            self.fit_stream(old, &mut new).await;
        }
        if old.as_ref() == Some(&new) {
            return Ok(new);
        }
        new.check_subject_name(name)?;
        validate_update(&mut new, &ServerLimits::default(), Adjust::from_pedantic(pedantic))?;
        self.notes.extend(check_new_keys(&new, old.as_ref())?);
        LeaderTags::check(&new)?;
        LocalRetention::check(&new)?;
        if new.standby_of().is_none() && old.as_ref().is_none_or(|old| topic::check(old).is_ok()) {
            topic::check(&new)?;
            topic::check_added_partitions(old.as_ref(), &new)?;
        }
        let mut partitions = Vec::new();
        if let Some(old) = &old {
            partitions = self.check_partitions(old, &new).await?;
            LocalRetention::check_update(old, &new)?;
            check_update(old, &mut new)?;
            self.notes.extend(dropped_features(&old.metadata, &new.metadata));
            if old.consumer_limits != new.consumer_limits {
                self.list_consumers(name).await;
            }
        }
        self.survey.check(old.as_ref(), &new)?;
        self.survey.record(&new);
        let stream = self.streams.entry(name.to_owned()).or_default();
        let stream = stream.get_or_insert_with(|| Stream::new(new.clone(), None));
        check_consumer_limits(&new, stream.consumers.configs())?;
        if let Some(found) = &stream.found {
            let verb = if self.options.dry_run { "would remove" } else { "removes" };
            let found = if partitions.is_empty() { std::slice::from_ref(found) } else { &partitions };
            let removals = removals::describe(self.client, found, &stream.config, &new, verb).await;
            self.losses
                .extend(removals.iter().map(|line| format!("would lose messages: {}", printable(line))));
            self.losses.extend(option::irreversible(&stream.config.metadata, &new.metadata));
            self.losses.extend(permanent_setting(&stream.config, &new));
            self.notes.extend(removals);
        }
        stream.config = new.clone();
        self.declarations.add_stream(request, old.as_ref(), &new);
        Ok(new)
    }

    /// The settings of a consumer before and after. Its stream exists, or has been planned.
    pub(super) async fn consumer(
        &mut self,
        target: &Target,
        stream_name: &str,
        name: &str,
        spec: &Value,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        self.config_of(stream_name).await?;
        self.list_consumers(stream_name).await;
        let stream = self
            .streams
            .get_mut(stream_name)
            .and_then(Option::as_mut)
            .context("its stream does not exist")?;
        let found = self.client.find(call::consumer_info(stream_name, name)).await?;
        let old = found.as_ref().and_then(|info| info.config.as_ref());
        let before = old.map(|old| shown(target, &json!(old)));
        let request = json!({"config": merged(target, spec, old.map(|old| json!(old)))?});
        let ConsumerCreateRequest { config: mut requested, .. } =
            parse_request(request.to_string().as_bytes(), Strictness::Strict)?;
        self.notes.extend(moved::fit_consumer(self.client, &stream.config, &mut requested).await);
        if old == Some(&requested) {
            return Ok((before, shown(target, &json!(requested))));
        }
        let name = ConsumerName::parse(name)?;
        if let Some(old) = old {
            stream.consumers.insert(name.clone(), old.clone());
        }
        self.declarations.add_consumer(stream_name, &requested);
        // The server's own limits are unknown here, so only the account's apply.
        let unbounded = ServerLimits { default_max_consumers: -1, ..ServerLimits::default() };
        let limits = self.survey.limits(&stream.config).unwrap_or_default().within(&unbounded);
        requested.apply_defaults_and_validate(&stream.config, &limits, Adjust::Silently)?;
        if self.options.dry_run {
            if let Some(reason) = key_token::of_consumer(&requested, &stream.config).filter(|_| old.is_none())
            {
                return Err(ApiError::consumer_extension_invalid(reason).into());
            }
            if stream.config.is_partitioned() {
                requested.check_spanning(&stream.config)?;
            }
        }
        let new = stream.consumers.check(&name, &requested, &stream.config, limits.default_max_consumers)?;
        if let Some(subject) = new.extensions()?.dead_letter
            && self.survey.is_uncaptured(subject.as_bytes())
        {
            bail!("no stream captures its dead-letter subject {subject}");
        }
        if new.pause_until != requested.pause_until {
            self.notes.push("pause_until is set only at creation; use `nats consumer pause`".to_owned());
        }
        self.notes.extend(old.iter().flat_map(|old| dropped_features(&old.metadata, &new.metadata)));
        let unsettled = found.as_ref().map_or(0, |info| info.num_pending + info.num_ack_pending);
        let has_new_filters = old.is_some_and(|old| !old.filters().eq(new.filters()));
        if has_new_filters && unsettled > 0 && stream.config.retention == RetentionPolicy::Interest {
            let unsettled = count(unsettled, "message");
            let note =
                format!("its interest stream may remove up to {unsettled} that only the old filter matches");
            self.losses.push(format!("would get a new filter, so {note}"));
            self.notes.push(note);
        }
        let after = shown(target, &json!(new));
        stream.consumers.insert(name, new);
        Ok((before, after))
    }

    /// Lets a dry run know all consumers of a stream.
    async fn list_consumers(&mut self, name: &str) {
        let Some(Some(stream)) = self.streams.get_mut(name) else { return };
        if !self.options.dry_run
            || stream.found.is_none()
            || std::mem::replace(&mut stream.has_listed_consumers, true)
        {
            return;
        }
        let unchecked = format!("conflicts with the consumers of stream {name}");
        for info in or_warn(self.client.consumers(name).await, &unchecked).into_iter().flatten() {
            if let (Ok(name), Some(config)) = (ConsumerName::parse(&info.name), info.config) {
                stream.consumers.insert(name, config);
            }
        }
    }
}

/// A file's metadata replaces all keys, also those with which an operator has turned on a feature such as zero-loss mode.
fn dropped_features(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    let dropped = old.iter().filter(|(key, _)| !key.starts_with('_') && !new.contains_key(*key));
    dropped
        .map(|(key, value)| {
            let verb = if key.starts_with("levee.") { "turns off" } else { "removes" };
            format!("this {verb} {key}={value}, which the file's metadata lacks")
        })
        .collect()
}

/// The rest of a sentence about a stream, if it gets a setting that no update may turn off.
fn permanent_setting(old: &StreamConfig, new: &StreamConfig) -> Option<String> {
    let settings = [
        ("sealed", old.sealed, new.sealed),
        ("deny_delete", old.deny_delete, new.deny_delete),
        ("deny_purge", old.deny_purge, new.deny_purge),
    ];
    let (name, ..) = settings.into_iter().find(|(_, was_set, is_set)| *is_set && !was_set)?;
    Some(format!("would get {name}, which can not be undone."))
}

impl Stream {
    fn new(config: StreamConfig, found: Option<StreamInfo>) -> Self {
        Self { config, found, consumers: ConsumerPreview::default(), has_listed_consumers: false }
    }
}
