//! Finds a `levee.key` or a `levee.fair` that names a token which no subject can have, and a filter of `levee.priority` that matches no
//! subject. Such an option orders nothing.
//!
//! Releases accepted such a key, and a stream's subjects can change. So only a request that sets the option is refused, and apply does
//! not check it.

use crate::api::consumer_extension::{FAIR, PRIORITY};
use crate::api::{ConsumerConfig, StreamConfig};
use crate::subject::{self, Transform};
use crate::topic::KEY_RULE_KEY;

/// Why a stream's own key never matches, if so. It may be taken from a subject before or after the transform.
#[must_use]
pub fn of_stream(stream: &StreamConfig) -> Option<String> {
    let token = token(stream.metadata.get(KEY_RULE_KEY))?;
    beyond(KEY_RULE_KEY, token, longest_in(stream))
}

/// Why a consumer's key never matches, if so.
#[must_use]
pub fn of_consumer(consumer: &ConsumerConfig, stream: &StreamConfig) -> Option<String> {
    let token = token(consumer.metadata.get(KEY_RULE_KEY))?;
    beyond(KEY_RULE_KEY, token, longest_in(stream).min(longest(consumer.filters())))
}

/// Why a `levee.fair` or `levee.priority` that differs from the one in `old` never matches, if so.
#[must_use]
pub fn of_lanes(
    consumer: &ConsumerConfig,
    old: Option<&ConsumerConfig>,
    stream: &StreamConfig,
) -> Option<String> {
    let new = |key: &str| {
        consumer.metadata.get(key).filter(|value| old.and_then(|old| old.metadata.get(key)) != Some(*value))
    };
    let length = longest_in(stream).min(longest(consumer.filters()));
    token(new(FAIR)).and_then(|token| beyond(FAIR, token, length)).or_else(|| {
        let value = new(PRIORITY)
            .filter(|_| stream.origins().next().is_none() && stream.subject_transform.is_none())?;
        let levels = consumer.extensions().ok()?.priority;
        let stray = levels.iter().find(|level| {
            !stream.subjects.iter().any(|captured| subject::collides(captured.as_bytes(), level.as_bytes()))
        })?;
        Some(format!(
            "metadata {PRIORITY} is {value:?}, but no subject of the stream matches {}",
            stray.as_str()
        ))
    })
}

fn token(key: Option<&String>) -> Option<usize> {
    key?.strip_prefix("token:")?.parse().ok()
}

fn beyond(key: &str, token: usize, longest: usize) -> Option<String> {
    (token > longest).then(|| {
        format!("metadata {key} is token:{token}, but its subjects end at token {longest}, counted from 1")
    })
}

/// An upper bound for the tokens in the subject of a new message.
fn longest_in(stream: &StreamConfig) -> usize {
    if stream.origins().next().is_some() {
        return usize::MAX;
    }
    let captured = longest(stream.subjects.iter().map(String::as_str));
    let Some(transform) = &stream.subject_transform else { return captured };
    let Ok(transform) = Transform::parse(&transform.src, &transform.dest) else { return usize::MAX };
    let images = stream.subjects.iter().filter_map(|filter| transform.image(filter));
    images.map(|image| length(&image)).fold(captured, usize::max)
}

/// No filter at all matches every subject.
fn longest<'a>(filters: impl Iterator<Item = &'a str>) -> usize {
    filters.map(length).max().unwrap_or(usize::MAX)
}

fn length(filter: &str) -> usize {
    if filter == ">" || filter.ends_with(".>") {
        usize::MAX
    } else {
        subject::tokens(filter.as_bytes()).count()
    }
}
