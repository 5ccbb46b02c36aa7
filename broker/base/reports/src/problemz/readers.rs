//! The problems of a stream's readers. A stream has one of each kind, which names the readers that have lost the most.

use super::{Affected, Problem, kinds};

const NAMED_MAX: usize = 5;

/// The number of messages that each reader has lost, and its description.
pub type Counts = Vec<(u64, String)>;

#[must_use]
pub fn unread_removed(stream: &Affected, counts: Counts) -> Option<Problem> {
    let cause = format!("its limits have removed unread messages: {}", list(counts)?);
    Some(kinds::UNREAD_MESSAGES_REMOVED.of(stream.clone(), cause))
}

#[must_use]
pub fn dead_letters(stream: &Affected, counts: Counts) -> Option<Problem> {
    let cause = format!("messages have become dead letters: {}", list(counts)?);
    Some(kinds::CONSUMER_DEAD_LETTERING.of(stream.clone(), cause))
}

fn list(mut counts: Counts) -> Option<String> {
    counts.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    let mut parts: Vec<String> =
        counts.iter().take(NAMED_MAX).map(|(count, reader)| format!("{count} for {reader}")).collect();
    if counts.len() > NAMED_MAX {
        parts.push(format!("and some for {} more", counts.len() - NAMED_MAX));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}
