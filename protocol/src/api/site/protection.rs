//! Which streams are meant to have a standby, beyond what a [`ProtectRule`] says. Feature level 6. Field names are stored, and sent
//! between sites.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::records::{RecordKind, UnreadableRecord};
use super::{OriginLoss, ProtectRule, SiteStatus, Unprotected};
use crate::api::ApiError;
use crate::ids::{GroupId, StreamName};
use crate::topic::PartitionName;

const PATTERNS_MAX: usize = 64;

/// Asks a standby for a [`Deletion`].
#[derive(Clone, Copy, Debug)]
pub struct DeletionRequest;

/// What the site that a standby follows remembers of its origin.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Deletion {
    /// Whether it has a record of deleting that stream, and has none of that name.
    pub is_deleted: bool,
    /// Whether it has such a record, and another stream of that name.
    pub is_replaced: bool,
}

impl Deletion {
    /// A site that has lost its disks has no record.
    #[must_use]
    pub const fn is_on_record(self) -> bool {
        self.is_deleted || self.is_replaced
    }
}

/// Patterns for the names of streams that need no standby. `*` stands for any text.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Exclusions(pub Vec<String>);

impl Exclusions {
    /// Fails if there are too many, or one can match no name.
    pub fn check(&self) -> Result<(), ApiError> {
        if self.0.len() > PATTERNS_MAX {
            return Err(ApiError::replication_refused(format_args!(
                "at most {PATTERNS_MAX} patterns can be excluded"
            )));
        }
        let is_invalid = |pattern: &&String| {
            StreamName::parse(&pattern.replace('*', "x")).is_err() || PartitionName::parse(pattern).is_some()
        };
        self.0.iter().find(is_invalid).map_or(Ok(()), |pattern| {
            Err(ApiError::replication_refused(format_args!(
                "{pattern:?} is not the name of a whole stream, in which * stands for any text"
            )))
        })
    }

    /// Whether a stream is excluded. A partition goes by the name of its stream.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| is_match(pattern, PartitionName::stream_of(name)))
    }
}

fn is_match(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else { return pattern == name };
    let middle = name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    middle.and_then(|middle| parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// A rule with its exclusions.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Policy {
    /// The rule.
    pub rule: ProtectRule,
    /// The streams that it leaves out.
    pub exclude: Exclusions,
}

/// What the site with the standbys tells the site with the origins.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Notice {
    /// The former.
    pub site: String,
    /// False once it has stopped protecting the account.
    pub protects: bool,
    /// The streams that it leaves out.
    pub exclude: Exclusions,
}

/// Sets or removes the rule for the accounts that a link lists later.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LaterAccountsRequest {
    /// What each of them gets.
    pub later_accounts: Policy,
}

/// Deletes a standby only if its origin is gone.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PruneRequest {
    /// The site that had the origin.
    pub orphan_of: String,
}

/// Has the meta leader record the state of a stream under its name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NameRecordRequest;

/// Has the meta leader record what a standby has learned about its origin.
#[derive(Clone, Copy, Debug)]
pub struct OriginLossRequest {
    /// The standby. Another stream of its name is left alone.
    pub group: GroupId,
    /// `None` if it has found its origin again.
    pub origin_loss: Option<OriginLoss>,
}

/// How an account is protected.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Protection {
    /// What this site's rules leave out, by the site of the origins.
    pub excluded: BTreeMap<String, Exclusions>,
    /// The sites that protect this one, and what each leaves out.
    pub protected_by: BTreeMap<String, Exclusions>,
    /// The rules for later accounts.
    pub later_accounts: Vec<Policy>,
    /// The records that do not parse, and are therefore missing above.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<UnreadableRecord>,
}

impl Protection {
    /// Fails if the record of this kind about `site` does not parse.
    pub fn require_readable(&self, kind: &RecordKind, site: &str) -> Result<(), UnreadableRecord> {
        let found = self.unreadable.iter().find(|record| record.kind == *kind && record.name == site);
        found.cloned().map_or(Ok(()), Err)
    }
}

/// The whole response to `STATUS`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StatusPage {
    /// What every release reports.
    #[serde(flatten)]
    pub status: SiteStatus,
    /// The same on each page.
    pub protection: Protection,
    /// The streams of this page that lack a standby, each with the site that should have it.
    pub without_standby: Vec<Unprotected>,
    /// The standbys of this page that were origins in zero-loss mode, and whose own origins have not returned to that mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_zero_loss: Vec<String>,
    /// The streams of this page whose zero-loss mode a restore or a promotion has ended, each with the site that is to confirm.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub suspended_zero_loss: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names() {
        for (pattern, matched, other) in [
            ("A", "A~3", "AB"),
            ("TMP_*", "TMP_", "MY_TMP_1"),
            ("*1", "A1", "A~1"),
            ("A*A", "AA", "A"),
            ("*a**b*", "xaybz", "ba"),
        ] {
            let exclusions = Exclusions(vec![pattern.to_owned()]);
            assert!(exclusions.contains(matched) && !exclusions.contains(other), "{pattern}");
        }
    }
}
