//! `/leafz`: leaf node connections.

use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, ServerFacts, boolean};

/// There are no leaf nodes, and the document says so as nats-server's does.
pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    boolean(parameters, "subs")?;
    let ServerFacts { id, now, .. } = source.server();
    Ok(json!({ "server_id": id, "now": now, "leafnodes": 0, "leafs": [] }))
}
