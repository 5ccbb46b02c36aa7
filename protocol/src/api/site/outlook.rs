//! The whole response to `CHECK`: the conflicts, and what else an operator should know before a failover.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Conflict;

/// A [`Checked`](super::Checked) with what a promotion would change.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Outlook {
    /// Empty if everything would work.
    pub conflicts: Vec<Conflict>,
    /// For each stream that is to be promoted, the settings that will differ from its origin's.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub differences: BTreeMap<String, Vec<String>>,
}
