//! `/ipqueuesz`: the depth of internal queues.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::is_default;

/// The report: queues by name.
pub type Ipqueuesz = BTreeMap<String, Queue>;

/// The depth of a queue.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Queue {
    pub pending: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub in_progress: u64,
}
