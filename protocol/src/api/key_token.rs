//! Finds a `levee.key` that names a token which no subject can have. Such a key orders nothing.
//!
//! Releases accepted it, so only a request that sets the key is refused, and apply does not check it.

use crate::api::{ConsumerConfig, StreamConfig};
use crate::subject::{self, Transform};
use crate::topic::KEY_RULE_KEY;

/// Why a stream's own key never matches, if so. It may be taken from a subject before or after the transform.
#[must_use]
pub fn of_stream(stream: &StreamConfig) -> Option<String> {
    let token = token(stream.metadata.get(KEY_RULE_KEY))?;
    beyond(token, longest_in(stream))
}

/// Why a consumer's key never matches, if so.
#[must_use]
pub fn of_consumer(consumer: &ConsumerConfig, stream: &StreamConfig) -> Option<String> {
    let token = token(consumer.metadata.get(KEY_RULE_KEY))?;
    beyond(token, longest_in(stream).min(longest(consumer.filters())))
}

fn token(key: Option<&String>) -> Option<usize> {
    key?.strip_prefix("token:")?.parse().ok()
}

fn beyond(token: usize, longest: usize) -> Option<String> {
    (token > longest).then(|| {
        format!("metadata {KEY_RULE_KEY} is token:{token}, but its subjects end at token {longest}, counted from 1")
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
