//! An inbound webhook.

use serde::Deserialize;
use utoipa::ToSchema;

use super::{check_name, rotating};
use crate::Invalid;
use crate::hook::Dialect;

/// An inbound webhook.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HookSpec {
    /// The bus that gets its events.
    pub bus: String,
    /// How the provider authenticates.
    pub dialect: Dialect,
    /// One secret, or two while rotating.
    #[schema(write_only)]
    pub secrets: Vec<String>,
}

impl HookSpec {
    /// Validates the hook.
    pub fn validated(self) -> Result<Self, Invalid> {
        check_name(&self.bus).map_err(|error| error.within("bus"))?;
        rotating(&self.secrets, |secret| self.dialect.check_secret(secret))?;
        Ok(self)
    }
}
