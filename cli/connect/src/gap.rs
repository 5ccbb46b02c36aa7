//! A gap: the history that a position refers to has changed, and the connector can not tell that it would lose nothing.
//!
//! The gap replaces the position in the bucket, so neither a restart nor a takeover clears it, and a release that does not know
//! gaps can not read the key. It contains the position to resume from, and accepting it writes that position back.

use std::fmt;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::bucket::Key;

/// The error with which a connector stops until the operator accepts it.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Gap {
    reason: String,
    /// What the connector does once the gap is accepted, as a clause that follows "to".
    remedy: String,
    /// The source only deleted records before they were read, which a setting may accept in advance.
    pub(crate) is_expiry: bool,
    resume: Box<Value>,
}

impl Gap {
    pub(crate) fn new(reason: String, remedy: &str, resume: &impl Serialize) -> Self {
        Self { reason, remedy: remedy.to_owned(), is_expiry: false, resume: Box::new(json!(resume)) }
    }

    pub(crate) fn expiry(reason: String, resume: &impl Serialize) -> Self {
        Self { is_expiry: true, ..Self::new(reason, "continue with the oldest record that remains", resume) }
    }

    /// The gap that has taken the place of the position, if any.
    pub(crate) async fn read(position: &mut Key) -> anyhow::Result<Option<Self>> {
        let value: Option<Value> = position.read().await?;
        Ok(value.and_then(|value| Self::deserialize(value.get("gap")?).ok()))
    }

    pub(crate) async fn save(&self, position: &mut Key) -> anyhow::Result<()> {
        position.write(&json!({ "gap": self })).await.with_context(|| self.reason.clone())
    }

    /// Fails if the key has changed since [`Self::read`]. Returns what was accepted.
    pub(crate) async fn accept(self, position: &mut Key) -> anyhow::Result<String> {
        position.write(&self.resume).await?;
        Ok(format!("{}; accepted, to {}", self.reason, self.remedy))
    }

    /// The reason, and what the operator can do.
    pub(crate) fn advice(&self, connector: &str) -> String {
        format!("{}; to {}, run `levee connect -c FILE --accept-gap {connector}`", self.reason, self.remedy)
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for Gap {}
