//! Asks whether creates and updates would be accepted.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The request.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct DryRun {
    /// In the order in which they would be requested.
    pub declare: Vec<Declaration>,
}

/// A create, or an update of what exists.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Declaration {
    /// The stream's name.
    pub stream: String,
    /// Whether it is about a consumer of the stream.
    pub is_consumer: bool,
    /// The configuration to request.
    pub config: Value,
}

/// The response.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct DryRunOutcome {
    /// How many declarations would be accepted. `None` from a release without this check.
    pub accepted: Option<usize>,
    /// Why the next one would be refused.
    pub refusal: Option<String>,
}
