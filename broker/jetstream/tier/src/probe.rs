//! Checks that an object store can be used.

use crate::{Settings, Tier};

/// Tries out [`Settings`]. It is a trait because the configuration defines them, and has no client of an object store.
pub trait Probe {
    /// Writes, reads, lists and deletes a small object. The error names the step that failed.
    fn probe(&self) -> impl Future<Output = Result<(), String>> + Send;
}

impl Probe for Settings {
    async fn probe(&self) -> Result<(), String> {
        let tier = Tier::open(self).map_err(|error| error.to_string())?;
        tier.probe().await.map_err(|(step, error)| format!("can not {step} an object: {error}"))
    }
}
