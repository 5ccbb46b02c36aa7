//! Transforms and schemas, which run in worker processes.

use serde_json::json;

use super::events::TYPE;
use super::http::Connection;
use super::ingest;
use super::testbed::{BUS_PATH, Testbed};
use crate::pace::Lasting;

/// A small transform that reads and changes the data.
pub const TRANSFORM: &str = "select(.data.test != true) | .data.length = (.data.note | length)";

/// The events per second that a bus accepts when it enforces a schema.
pub async fn ingest_with_schema(testbed: &Testbed, batch: u64, lasting: Lasting) -> anyhow::Result<f64> {
    let schema = json!({
        "type": "object", "required": ["note"], "additionalProperties": false,
        "properties": { "note": { "type": "string", "maxLength": 2000 }, "total": { "type": "number" } },
    });
    let mut connection = Connection::open(&testbed.address).await?;
    connection.put(&format!("{BUS_PATH}/types/{TYPE}"), &json!({ "schema": schema })).await?;
    connection.replace(BUS_PATH, &json!({ "schema_mode": "strict" })).await?;
    Ok(ingest::run(testbed, batch, lasting).await?.events_per_second)
}
