//! Counts the stored messages that lower limits would remove from a stream. It reads no more than one message of each partition.

use indicatif::HumanCount;
use levee_client::{Client, Error};
use levee_protocol::api::{
    MessageSelector, RetentionPolicy, StreamConfig, StreamInfo, StreamInfoRequest, call,
};
use levee_protocol::feed::gap;
use levee_protocol::time::Nanos;

use crate::table::count;

/// With more gaps in a stream than this, they are assumed to be evenly spread instead of being listed.
const DELETED_MAX: u64 = 100_000;

/// A number of messages.
#[derive(Clone, Copy)]
enum Removed {
    Exactly(u64),
    About(u64),
    UpTo(u64),
}

impl Removed {
    fn plus(self, other: Self) -> Self {
        let number = |(Self::Exactly(number) | Self::About(number) | Self::UpTo(number)): Self| number;
        let sum = number(self) + number(other);
        match (self, other) {
            (Self::Exactly(_), Self::Exactly(_)) => Self::Exactly(sum),
            (Self::UpTo(_), _) | (_, Self::UpTo(_)) => Self::UpTo(sum),
            _ => Self::About(sum),
        }
    }
}

/// What each setting removes from a plain stream or from one partition.
async fn counts(
    client: &Client,
    found: &StreamInfo,
    old: &StreamConfig,
    new: &StreamConfig,
) -> Vec<(&'static str, Result<Removed, Error>)> {
    let (state, mut counts) = (&found.state, Vec::new());
    let lowered =
        |old: i64, new: i64| (state.messages > 0 && new > 0 && (old <= 0 || new < old)).then_some(new as u64);
    if lowered(old.max_age.0, new.max_age.0).is_some() {
        counts.push(("max_age", older_than(client, found, new.max_age).await));
    }
    if let Some(max) = lowered(old.max_msgs, new.max_msgs) {
        counts.push(("max_msgs", Ok(Removed::Exactly(state.messages.saturating_sub(max)))));
    }
    if let Some(max) = lowered(old.max_bytes, new.max_bytes) {
        let removed = share(state.messages, state.bytes.saturating_sub(max), state.bytes);
        counts.push(("max_bytes", Ok(Removed::About(removed))));
    }
    if let Some(max) = lowered(old.max_msgs_per_subject, new.max_msgs_per_subject) {
        counts.push(("max_msgs_per_subject", beyond_per_subject(client, &found.config.name, max).await));
    }
    if old.retention == RetentionPolicy::Limits && new.retention == RetentionPolicy::Interest {
        counts.push(("interest retention", Ok(Removed::UpTo(state.messages))));
    }
    counts
}

/// A line for each setting that removes messages from a stream. `found` is the stream, or else its partitions, for each of which
/// the limits hold. One message may count in several lines.
pub(super) async fn describe(
    client: &Client,
    found: &[StreamInfo],
    old: &StreamConfig,
    new: &StreamConfig,
    verb: &str,
) -> Vec<String> {
    let mut sums: Vec<(&str, Result<Removed, Error>)> = Vec::new();
    for part in found {
        for (setting, removed) in counts(client, part, old, new).await {
            match (sums.iter_mut().find(|(known, _)| *known == setting), removed) {
                (None, removed) => sums.push((setting, removed)),
                (Some((_, Ok(sum))), Ok(removed)) => *sum = sum.plus(removed),
                (Some((_, sum)), Err(error)) => *sum = Err(error),
                (Some((_, Err(_))), Ok(_)) => {}
            }
        }
    }
    let messages = found.iter().map(|part| part.state.messages).sum();
    let of_all = format!("of {} in stream {}", count(messages, "message"), new.whole_name());
    let line = |(setting, removed): (&str, Result<Removed, Error>)| {
        let (precision, removed) = match removed {
            Ok(Removed::Exactly(removed)) => ("", removed),
            Ok(Removed::About(removed)) => ("about ", removed),
            Ok(Removed::UpTo(removed)) => ("up to ", removed),
            Err(error) => return Some(format!("{setting} {verb} an unknown number {of_all}: {error}")),
        };
        (removed > 0).then(|| format!("{setting} {verb} {precision}{} {of_all}", HumanCount(removed)))
    };
    sums.into_iter().filter_map(line).collect()
}

async fn older_than(client: &Client, found: &StreamInfo, max_age: Nanos) -> Result<Removed, Error> {
    let (name, state, cutoff) = (&found.config.name, &found.state, found.ts.plus(Nanos(-max_age.0)));
    // A message with a TTL of its own may stay.
    let precision = if found.config.allow_msg_ttl { Removed::About } else { Removed::Exactly };
    if state.first_ts > cutoff {
        return Ok(Removed::Exactly(0));
    }
    let oldest_kept = call::message_get(name, &MessageSelector::NextAt(cutoff, "").into());
    let kept = if state.last_ts > cutoff { client.find(oldest_kept).await? } else { None };
    let Some(kept) = kept.map(|message| message.seq.0) else { return Ok(precision(state.messages)) };
    let sequences = kept.saturating_sub(state.first_seq.0);
    if sequences >= gap::WIDTH_MIN {
        // Nothing lists the sequences that a promotion has skipped.
        return Ok(Removed::UpTo(state.messages));
    }
    if state.num_deleted > DELETED_MAX {
        return Ok(Removed::About(share(state.messages, sequences, state.messages + state.num_deleted)));
    }
    let request = StreamInfoRequest { deleted_details: true, ..StreamInfoRequest::default() };
    let deleted = client.call(call::stream_details(name, &request)).await?.info.state.deleted;
    Ok(precision(sequences.saturating_sub(deleted.iter().filter(|seq| **seq < kept).count() as u64)))
}

async fn beyond_per_subject(client: &Client, stream: &str, max: u64) -> Result<Removed, Error> {
    let mut request = StreamInfoRequest { subjects_filter: ">".to_owned(), ..StreamInfoRequest::default() };
    let mut removed = 0;
    loop {
        let page = client.call(call::stream_details(stream, &request)).await?;
        let subjects = &page.info.state.subjects;
        removed += subjects.values().map(|messages| messages.saturating_sub(max)).sum::<u64>();
        request.offset += subjects.len() as i64;
        if subjects.is_empty() || request.offset >= page.total as i64 {
            return Ok(Removed::Exactly(removed));
        }
    }
}

/// `messages * part / whole`, rounded up.
fn share(messages: u64, part: u64, whole: u64) -> u64 {
    (u128::from(messages) * u128::from(part.min(whole))).div_ceil(whole.max(1).into()) as u64
}
