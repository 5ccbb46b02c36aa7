//! An event type of a bus.

use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::field;
use crate::Invalid;
use crate::schema::Schema;

/// An event type. Every field is optional.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TypeSpec {
    /// The team or service that is responsible for it.
    pub owner: Option<String>,
    /// What its events mean.
    pub description: Option<String>,
    /// The JSON Schema (2020-12) of its data.
    #[schema(value_type = Option<Object>)]
    pub schema: Option<Value>,
    /// Whether producers should stop sending it. Its events are still accepted, and counted.
    #[serde(default)]
    pub deprecated: bool,
}

/// A validated event type.
#[derive(Debug)]
pub struct EventType {
    /// As it was written.
    pub spec: TypeSpec,
    /// Its schema.
    pub schema: Option<Schema>,
}

impl EventType {
    /// Validates an event type.
    pub fn new(spec: TypeSpec) -> Result<Self, Invalid> {
        Ok(Self { schema: field("schema", spec.schema.as_ref(), Schema::compile)?, spec })
    }

    /// Checks the name of an event type, which is any `type` attribute of a moderate length.
    pub fn check_name(name: &str) -> Result<(), Invalid> {
        if name.is_empty() || name.len() > 255 || name.chars().any(char::is_control) {
            return Err(Invalid::new("an event type has 1 to 255 bytes and no control characters"));
        }
        Ok(())
    }
}
