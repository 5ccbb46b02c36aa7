//! The dead letters that wait for a consumer. They are counted where they are stored, so the count survives a restart, and follows
//! redrives, purges and limits.

use levee_protocol::api::ConsumerInfo;
use levee_protocol::api::consumer_policy::{ConsumerDefaults, DEAD_LETTER, TRIGGER_PREFIX};
use levee_protocol::topic::partition_name;
use levee_reports::view::{Stream, View};
use serde::Serialize;

use super::census::{Count, Counter};
use super::{Reach, Scope, streams};

#[derive(Default, Serialize)]
pub(super) struct DeadLetters {
    /// `None` if the consumer has no stream for them.
    #[serde(rename = "dead_letters")]
    count: Option<Count>,
    /// Where they are, if it has any and the viewer sees that stream.
    #[serde(rename = "dead_letter_stream")]
    stream: Option<String>,
}

/// `None` if the consumer has no stream for dead letters.
pub(super) async fn of(
    counter: &Counter<'_>,
    scope: &Scope,
    view: &View,
    stream: &Stream,
    consumer: &ConsumerInfo,
) -> Option<DeadLetters> {
    let defaults = stream.config.as_ref().and_then(ConsumerDefaults::of);
    let config = consumer.config.as_ref()?.in_effect(defaults.as_ref());
    let subject = config.metadata.get(DEAD_LETTER).map(String::as_str);
    let dead = if let Some(subject) = subject {
        streams::capturing(view, &stream.account, subject)
    } else {
        let (bus, _) = consumer.name.strip_prefix(TRIGGER_PREFIX)?.split_once(':')?;
        view.stream(&stream.account, &format!("{}{bus}", streams::DEAD_PREFIX))
    };
    let Some(dead) = dead else {
        // Other servers may have it.
        let count = Count { count: 0, is_exact: false };
        return (scope.reach() == Reach::Server && view.servers.len() > 1)
            .then_some(DeadLetters { count: Some(count), stream: None });
    };
    let subject =
        subject.filter(|_| dead.config.as_ref().is_some_and(|config| config.subject_transform.is_none()));
    // A stream that has got partitions since keeps its earlier messages in the first.
    let former = stream.partition_of.as_ref().filter(|whole| partition_name(whole, 0) == stream.name);
    let origins: Vec<&str> =
        stream.partitions.iter().chain([&stream.name]).chain(former).map(String::as_str).collect();
    let partitions = view.partitions(dead).map(|(_, partition)| partition);
    let groups: Vec<&Stream> = if dead.partitions.is_empty() { vec![dead] } else { partitions.collect() };
    let is_whole =
        dead.config.as_ref().is_some_and(|config| groups.len() >= config.partition_count() as usize);
    let mut sum = Count { count: 0, is_exact: is_whole };
    for group in groups {
        let Count { count, is_exact } = counter.dead_letters(group, subject, &origins, &consumer.name).await;
        sum = Count { count: sum.count + count, is_exact: sum.is_exact && is_exact };
    }
    let name = (sum.count > 0 && scope.shows_stream(&dead.account, &dead.name)).then(|| dead.name.clone());
    Some(DeadLetters { count: Some(sum), stream: name })
}
