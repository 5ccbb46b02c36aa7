//! Base64, in which the API returns headers and bodies.

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

/// Decodes a Base64 string to text. A missing value decodes to the empty string.
///
/// # Errors
/// When it is not Base64 or not UTF-8.
pub fn decoded(value: &Value) -> Result<String> {
    Ok(String::from_utf8(BASE64_STANDARD.decode(value.as_str().unwrap_or_default())?)?)
}
