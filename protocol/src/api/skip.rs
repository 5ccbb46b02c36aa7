//! The request and response of `$JS.API.LEVEE.SKIP.*`, which `levee skip` uses.

use serde::{Deserialize, Serialize};

use crate::ids::Seq;

/// The ranges that a text lists before it counts the rest.
const RANGES_LISTED_MAX: usize = 8;

/// Lists a stream's lost messages, or removes them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct SkipRequest {
    /// The ranges that may be removed, from an earlier response. Without any, nothing is changed.
    pub confirmed: Vec<SeqRange>,
}

/// The messages of a stream of which no replica has a good copy.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct SkipResponse {
    /// Their sequences, ascending.
    pub lost: Vec<SeqRange>,
    /// Whether the stream has stopped, because it must read one of them to go on.
    pub stopped: bool,
    /// Whether this request removed them.
    pub skipped: bool,
}

/// An inclusive range of sequences.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct SeqRange {
    /// The first sequence.
    pub first: u64,
    /// The last sequence.
    pub last: u64,
}

impl From<(Seq, Seq)> for SeqRange {
    fn from((first, last): (Seq, Seq)) -> Self {
        Self { first: first.0, last: last.0 }
    }
}

impl From<SeqRange> for (Seq, Seq) {
    fn from(range: SeqRange) -> Self {
        (Seq(range.first), Seq(range.last))
    }
}

impl std::fmt::Display for SeqRange {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.first == self.last {
            write!(out, "{}", self.first)
        } else {
            write!(out, "{}-{}", self.first, self.last)
        }
    }
}

/// Names ranges in a line of bounded length, as in `sequences 3-7, 12`.
#[must_use]
pub fn name_sequences<R: Copy + Into<SeqRange>>(ranges: &[R]) -> String {
    let listed: Vec<SeqRange> = ranges.iter().take(RANGES_LISTED_MAX).map(|range| (*range).into()).collect();
    let noun = if matches!(listed[..], [only] if only.first == only.last) { "sequence" } else { "sequences" };
    let text = listed.iter().map(SeqRange::to_string).collect::<Vec<_>>().join(", ");
    match ranges.len() - listed.len() {
        0 => format!("{noun} {text}"),
        more => format!("{noun} {text} and {more} more ranges"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_named_in_a_bounded_line() {
        let many: Vec<_> = (1..=10).map(|number| (Seq(2 * number), Seq(2 * number))).collect();

        assert_eq!(name_sequences(&many[..1]), "sequence 2");
        assert_eq!(name_sequences(&[(Seq(3), Seq(7)), (Seq(12), Seq(12))]), "sequences 3-7, 12");
        assert_eq!(name_sequences(&many), "sequences 2, 4, 6, 8, 10, 12, 14, 16 and 2 more ranges");
    }
}
