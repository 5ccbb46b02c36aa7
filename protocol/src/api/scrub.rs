//! Requests and responses of `$JS.API.LEVEE.SCRUB.*`, which `levee scrub` uses, and the contents of the advisories about
//! corruption.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::api::stream_config::is_zero;
use crate::time::Timestamp;

/// Starts a pass.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ScrubRequest {
    /// The only stream to verify. Empty for all data.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    /// The stream's account. Required only if several accounts have a stream of that name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// Whether to download and verify the objects of tiered streams. Otherwise only their presence and size are checked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tier: bool,
}

/// The response of all three endpoints.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ScrubStatus {
    /// The servers, by name. Starting a pass over one stream lists only those that hold it.
    pub servers: Vec<ServerScrub>,
}

/// The state of one server's scrub.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ServerScrub {
    /// The server name.
    pub name: String,
    /// Why the server did not carry out the request.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The latest pass that an operator requested, since the server started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested: Option<ScrubPass>,
    /// The latest scheduled pass, since the server started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled: Option<ScrubPass>,
    /// When a pass over all data was last completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_completed: Option<Timestamp>,
    /// When the next scheduled pass is due. Absent if the schedule is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_due: Option<Timestamp>,
    /// The unresolved problems, followed by those resolved since the latest pass started. At most [`LISTED_MAX`].
    pub problems: Vec<Problem>,
    /// How many more there are.
    #[serde(skip_serializing_if = "is_zero")]
    pub problems_omitted: u64,
}

/// The most problems, skipped checks or sequence ranges in one list.
pub const LISTED_MAX: usize = 100;

/// One pass on one server.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ScrubPass {
    /// Its stream and account, if it verifies only one stream.
    #[serde(flatten)]
    pub scope: ScrubRequest,
    /// Its state.
    pub state: PassState,
    /// When it started.
    pub started: Timestamp,
    /// When it ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    /// The part of `work_total` that is done.
    pub work_done: u64,
    /// An estimate of the bytes to verify and compare.
    pub work_total: u64,
    /// The bytes that were verified against their checksums.
    pub bytes_verified: u64,
    /// The local replicas of streams that were verified.
    pub replicas_verified: u64,
    /// The streams whose replicas this server compared. One server does that for each replicated stream.
    pub streams_compared: u64,
    /// The checks that could not be made, with the reasons. At most [`LISTED_MAX`].
    pub skipped: Vec<String>,
    /// How many more there are.
    #[serde(skip_serializing_if = "is_zero")]
    pub skipped_omitted: u64,
}

/// The state of a pass.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PassState {
    /// It is in progress.
    #[default]
    Running,
    /// It has reached its end.
    Completed,
    /// An operator stopped it, or a requested pass took its place.
    Stopped,
}

/// Corruption on one server, found by a scrub, a read or the server's start.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Problem {
    /// The stream's account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The stream. Empty for the meta group and for database files.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    /// The kind of problem.
    pub kind: ProblemKind,
    /// The affected sequences as inclusive ranges, where they are known. At most [`LISTED_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sequences: Vec<(u64, u64)>,
    /// The state of its repair.
    pub outcome: Outcome,
    /// More about the cause or the outcome.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// The kind of a [`Problem`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// Messages or rows of a replica are missing or do not match their checksums.
    #[default]
    Corrupt,
    /// Replicas have different messages, although their checksums match.
    Mismatch,
    /// A file of the database is corrupt.
    CorruptFile,
}

/// The state of a [`Problem`]'s repair, from best to worst.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The data is intact again.
    Repaired,
    /// There was no good copy, and the messages have since been removed from the stream.
    Removed,
    /// A repair or rebuild is in progress.
    #[default]
    Repairing,
    /// A replica that may have a good copy does not respond.
    Waiting,
    /// Replicas differ, and no quorum agrees on the messages.
    NoQuorum,
    /// No replica has a good copy.
    NoGoodCopy,
}

impl Outcome {
    /// Whether nothing is left to repair.
    #[must_use]
    pub fn is_resolved(self) -> bool {
        self <= Self::Removed
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Repaired => "repaired",
            Self::Removed => "removed from the stream",
            Self::Repairing => "being repaired",
            Self::Waiting => "waiting for a good copy",
            Self::NoQuorum => "no quorum agrees",
            Self::NoGoodCopy => "no good copy",
        })
    }
}

/// Ranges that the text of a problem names.
const RANGES_SHOWN: usize = 3;

/// One line without the stream's name, such as `corrupt data at sequences 7-9: repaired (copied from n2)`.
impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self.kind {
            ProblemKind::Corrupt => "corrupt data",
            ProblemKind::Mismatch => "replicas differ",
            ProblemKind::CorruptFile => "corrupt file",
        })?;
        let is_single = matches!(self.sequences[..], [(first, last)] if first == last);
        let mut separator = if is_single { " at sequence " } else { " at sequences " };
        for (first, last) in self.sequences.iter().take(RANGES_SHOWN) {
            write!(out, "{separator}{first}")?;
            if first != last {
                write!(out, "-{last}")?;
            }
            separator = ", ";
        }
        if self.sequences.len() > RANGES_SHOWN {
            out.write_str(" and more")?;
        }
        write!(out, ": {}", self.outcome)?;
        if self.detail.is_empty() { Ok(()) } else { write!(out, " ({})", self.detail) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_names_its_first_sequences_and_its_outcome() {
        let text = |sequences: &[(u64, u64)], detail: &str| {
            let (sequences, detail) = (sequences.to_vec(), detail.to_owned());
            Problem { sequences, detail, outcome: Outcome::Repaired, ..Problem::default() }.to_string()
        };

        assert_eq!(text(&[], ""), "corrupt data: repaired");
        assert_eq!(
            text(&[(7, 7)], "copied from n2"),
            "corrupt data at sequence 7: repaired (copied from n2)"
        );
        assert_eq!(
            text(&[(1, 2), (4, 4), (6, 9), (11, 12)], ""),
            "corrupt data at sequences 1-2, 4, 6-9 and more: repaired"
        );
    }
}
