//! Finds the partition that a subject names, so that a rule on a stream also holds for its partitions
//! (broker/design/partitions.md).
//!
//! It goes by the form of the name, because the stream may be in another account, cluster or site.
//!
//! Hot path: every ack has a new subject. One without a `~` costs one search, and one of usual length no allocation.

use std::ops::Range;

use crate::api::endpoints::Endpoint;
use crate::topic::PartitionName;

/// The subjects that name a stream, apart from requests: their start, and how many tokens precede the name. Acks and flow
/// control for another site or cluster have two more.
const NAMING: [(&str, usize); 6] = [
    ("$JS.ACK.", 4),
    ("$JS.ACK.", 2),
    ("$JS.FC.", 4),
    ("$JS.FC.", 2),
    ("$JS.SNAPSHOT.", 3),
    ("$JS.EVENT.", 5),
];
/// The requests that change all partitions, whichever they name.
const CHANGING_ALL: [Endpoint; 6] = [
    Endpoint::StreamUpdate,
    Endpoint::SiteFence,
    Endpoint::SiteReclaim,
    Endpoint::SitePromote,
    Endpoint::SiteRejoin,
    Endpoint::SiteRefresh,
];
/// An import may give the API any prefix. This many tokens are searched for its end.
const PREFIX_TOKENS_MAX: usize = 16;
const INLINE_BYTES_MAX: usize = 256;

/// Whether `holds` is true of the subject or, if that names a partition, of the same subject for the partition's stream.
pub(super) fn holds_for_either(subject: &[u8], holds: impl Fn(&[u8]) -> bool) -> bool {
    holds(subject)
        || partition_suffix(subject).is_some_and(|(suffix, _)| holds_without(subject, &suffix, holds))
}

/// For a request that changes all partitions if it names one: that name, and the same request for the whole stream. The user needs
/// the permission for the latter too, unless the name belongs to a plain stream.
#[must_use]
pub fn change_of_whole(subject: &[u8]) -> Option<(&str, Vec<u8>)> {
    let (suffix, endpoint) = partition_suffix(subject)?;
    let name = std::str::from_utf8(&subject[..suffix.end]).ok()?.rsplit('.').next()?;
    CHANGING_ALL
        .contains(&endpoint?)
        .then(|| (name, [&subject[..suffix.start], &subject[suffix.end..]].concat()))
}

fn holds_without(subject: &[u8], suffix: &Range<usize>, holds: impl Fn(&[u8]) -> bool) -> bool {
    let (before, after) = (&subject[..suffix.start], &subject[suffix.end..]);
    let mut inline = [0; INLINE_BYTES_MAX];
    let Some(whole) = inline.get_mut(..before.len() + after.len()) else {
        return holds(&[before, after].concat());
    };
    whole[..before.len()].copy_from_slice(before);
    whole[before.len()..].copy_from_slice(after);
    holds(whole)
}

/// The filter with a wildcard in the place of every partition, since wildcards can hide which token names one. `None` if it
/// has no such token.
pub(super) fn widened(filter: &[u8]) -> Option<String> {
    let filter = str::from_utf8(filter).ok().filter(|filter| filter.contains(PartitionName::SEPARATOR))?;
    let tokens = filter.split('.').map(|token| PartitionName::parse(token).map_or(token, |_| "*"));
    Some(tokens.collect::<Vec<_>>().join(".")).filter(|widened| widened != filter)
}

/// Where the `~3` of `S~3` is, and the endpoint if the subject is that of a request.
fn partition_suffix(subject: &[u8]) -> Option<(Range<usize>, Option<Endpoint>)> {
    memchr::memchr(PartitionName::SEPARATOR as u8, subject)?;
    let text = subject.utf8_chunks().next()?.valid();
    let suffix_of = |name: &str| {
        let stream = PartitionName::parse(name).filter(|name| !name.stream.is_empty())?.stream;
        let start = name.as_ptr().addr() - text.as_ptr().addr();
        Some(start + stream.len()..start + name.len())
    };
    let mut known = NAMING.iter().filter(|(start, _)| text.starts_with(start));
    known
        .find_map(|(_, before)| suffix_of(text.split('.').nth(*before)?))
        .map(|suffix| (suffix, None))
        .or_else(|| {
            let calls = text.match_indices('.').take(PREFIX_TOKENS_MAX).map(|(dot, _)| &text[dot + 1..]);
            let request =
                calls.filter_map(Endpoint::parse_call).find(|request| !request.stream.is_empty())?;
            Some((suffix_of(request.stream)?, Some(request.endpoint)))
        })
}
