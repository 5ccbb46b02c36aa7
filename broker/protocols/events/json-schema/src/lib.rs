//! Compiles JSON Schemas for `levee-events`.
//!
//! The compiler and all validators of `jsonschema` are generic, so a fully optimized crate that calls them compiles them a
//! second time. This crate is optimized for size, like `jsonschema`, which lets it link to the copy in that library.

use jsonschema::{Draft, PatternOptions, ValidationError, Validator};
use serde_json::Value;

/// Compiles a schema of draft 2020-12. It loads no references, and its patterns match in linear time.
pub fn compile(schema: &Value) -> Result<Validator, ValidationError<'static>> {
    let options = jsonschema::options().with_draft(Draft::Draft202012).offline();
    options.with_pattern_options(PatternOptions::regex()).build(schema)
}
