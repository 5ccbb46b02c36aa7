//! Validation of a stream's mirror and sources. The order of the checks is nats-server's.

use std::collections::BTreeSet;

use crate::api::error::ApiError;
use crate::api::stream_config::{ExternalStream, SourceConsumer, StreamConfig, StreamSource};
use crate::ids::{ConsumerName, StreamName};
use crate::subject::{self, InvalidTransform, Transform};

pub(super) fn check_mirror(config: &StreamConfig) -> Result<(), ApiError> {
    let Some(mirror) = &config.mirror else { return Ok(()) };
    if config.first_seq > 0 {
        return Err(ApiError::mirror_with_first_seq());
    }
    if !config.subjects.is_empty() {
        return Err(ApiError::mirror_with_subjects());
    }
    if !config.sources.is_empty() {
        return Err(ApiError::mirror_with_sources());
    }
    if config.allow_msg_counter {
        return Err(ApiError::mirror_with_counters());
    }
    if config.allow_msg_schedules {
        return Err(ApiError::mirror_with_schedules());
    }
    if config.allow_atomic {
        return Err(ApiError::mirror_with_atomic());
    }
    if config.allow_batched {
        return Err(ApiError::mirror_with_batch());
    }
    if !consumer_is_valid(mirror) {
        return Err(ApiError::mirror_consumer_invalid());
    }
    if !config.subject_delete_marker_ttl.is_zero() {
        return Err(ApiError::stream_invalid_config("subject delete markers forbidden on mirrors"));
    }
    if !mirror.filter_subject.is_empty() && !mirror.subject_transforms.is_empty() {
        return Err(ApiError::mirror_filter_and_transforms());
    }
    check_transforms(mirror, |sources| subject::find_collision(sources).is_some()).map_err(|wrong| {
        match wrong {
            TransformFault::Source(error) => ApiError::mirror_transform_source(error),
            TransformFault::Destination(error) => {
                ApiError::mirror_transform(describe_transform_error(&error))
            }
            TransformFault::Overlap => ApiError::mirror_filters_overlap(),
        }
    })?;
    if mirror.external.is_none() && StreamName::parse(&mirror.name).is_err() {
        return Err(ApiError::mirror_name_invalid());
    }
    check_cycle(config, mirror)?;
    check_external(mirror.external.as_ref())?;
    check_filter(mirror, "the mirror")
}

pub(super) fn check_sources(config: &StreamConfig) -> Result<(), ApiError> {
    if !config.sources.is_empty() && config.allow_msg_schedules {
        return Err(ApiError::source_with_schedules());
    }
    let (mut keys, mut consumers) = (BTreeSet::new(), BTreeSet::new());
    for source in &config.sources {
        if !keys.insert(source.key()) {
            return Err(ApiError::source_duplicate());
        }
        if source.external.is_none() && StreamName::parse(&source.name).is_err() {
            return Err(ApiError::source_name_invalid());
        }
        if !source.filter_subject.is_empty() && !source.subject_transforms.is_empty() {
            return Err(ApiError::source_filter_and_transforms());
        }
        check_transforms(source, subject::has_subset).map_err(|wrong| match wrong {
            TransformFault::Source(error) => ApiError::source_transform_source(error),
            TransformFault::Destination(error) => {
                ApiError::source_transform(describe_transform_error(&error))
            }
            TransformFault::Overlap => ApiError::source_filters_overlap(),
        })?;
        if !consumer_is_valid(source) {
            return Err(ApiError::source_consumer_invalid());
        }
        // A consumer has one reader.
        if let Some(consumer) = &source.consumer
            && !consumers.insert((source.full_name(), &consumer.name))
        {
            return Err(ApiError::source_consumer_duplicate());
        }
        check_cycle(config, source)?;
        check_external(source.external.as_ref())?;
        check_filter(source, "the source:")?;
    }
    Ok(())
}

/// The error text for a destination. Here nats-server omits the number that is out of range.
fn describe_transform_error(error: &InvalidTransform) -> String {
    match error {
        InvalidTransform::OutOfRange(token, _) => {
            format!("invalid mapping destination: wildcard index out of range in {token}")
        }
        other => other.to_string(),
    }
}

/// An error in the transforms of an origin.
enum TransformFault {
    Source(InvalidTransform),
    Destination(InvalidTransform),
    Overlap,
}

/// As on nats-server, the filters of a source may overlap partly, and those of a mirror not at all.
fn check_transforms(origin: &StreamSource, overlap: fn(&[String]) -> bool) -> Result<(), TransformFault> {
    for one in &origin.subject_transforms {
        if !one.src.is_empty() && !subject::is_valid_filter(one.src.as_bytes()) {
            return Err(TransformFault::Source(InvalidTransform::Source(one.src.clone())));
        }
        if !one.dest.is_empty() {
            Transform::parse(&one.src, &one.dest).map_err(TransformFault::Destination)?;
        }
    }
    let sources = origin.subject_transforms.iter().map(|one| one.src.clone());
    let sources: Vec<String> = sources.filter(|source| !source.is_empty()).collect();
    if overlap(&sources) { Err(TransformFault::Overlap) } else { Ok(()) }
}

fn check_cycle(config: &StreamConfig, origin: &StreamSource) -> Result<(), ApiError> {
    if origin.external.is_none() && origin.name == config.name {
        return Err(ApiError::stream_invalid_config("detected cycle"));
    }
    Ok(())
}

fn check_external(external: Option<&ExternalStream>) -> Result<(), ApiError> {
    let Some(ExternalStream { api, deliver }) = external else { return Ok(()) };
    let is_subject = |text: &str| text.is_empty() || subject::Subject::parse(text).is_ok();
    if !is_subject(deliver) {
        return Err(ApiError::external_deliver_prefix_wildcards(deliver));
    }
    if !is_subject(api) {
        return Err(ApiError::stream_invalid_config(format_args!(
            "stream external api prefix {api:?} must be a valid subject without wildcards"
        )));
    }
    if api == "$JS.API" {
        return Err(ApiError::external_api_prefix_overlaps(api, "$JS.API"));
    }
    Ok(())
}

fn check_filter(origin: &StreamSource, whose: &str) -> Result<(), ApiError> {
    let filter = &origin.filter_subject;
    if !filter.is_empty() && !subject::is_valid_filter(filter.as_bytes()) {
        return Err(ApiError::stream_create_failed(format_args!(
            "subject filter '{filter}' for {whose} invalid subject"
        )));
    }
    Ok(())
}

/// A user-created consumer defines its own start position and filters. Subject transforms are independent of
/// it.
fn consumer_is_valid(origin: &StreamSource) -> bool {
    let Some(SourceConsumer { name, deliver_subject }) = &origin.consumer else { return true };
    ConsumerName::parse(name).is_ok()
        && subject::Subject::parse(deliver_subject).is_ok()
        && origin.opt_start_seq == 0
        && origin.opt_start_time.is_none()
        && origin.filter_subject.is_empty()
}
