//! The operator's side of repairs: log lines that name streams and servers, and the removal of lost messages.
//! The repair itself runs in the `raft` crate (broker/design/corruption.md).

pub mod skip;

use std::sync::Arc;

use levee_meta::server::Server;
use levee_protocol::api::skip::name_sequences;
use levee_protocol::ids::GroupId;
use levee_raft::{RepairEvent, RepairOutcome};
use levee_storage::Item;

/// Logs the progress of this node's repairs from now on.
pub(crate) fn log_events(server: &Arc<Server>) {
    let weak = Arc::downgrade(server);
    server.groups().on_repair(Box::new(move |event| {
        if let Some(server) = weak.upgrade() {
            log(&server, event);
        }
    }));
}

fn log(server: &Server, event: &RepairEvent) {
    let name = server.nodes.meta().read(|meta| Some(meta.stream_of_group(event.group)?.config.name.clone()));
    let owner = match &name {
        Some(name) => format!("stream '{name}'"),
        None if event.group == GroupId::META => "the meta group".to_owned(),
        None => format!("group {}", event.group),
    };
    let what = describe(event);
    match &event.outcome {
        RepairOutcome::Found => tracing::warn!("{owner}: found corruption in {what}"),
        RepairOutcome::Repaired(node) if *node == server.nodes.node() => {
            tracing::info!("{owner}: repaired {what} from a copy that this server still had open or cached");
        }
        RepairOutcome::Repaired(node) => {
            tracing::info!("{owner}: repaired {what} from server {}", server.nodes.name(*node));
        }
        RepairOutcome::Purged => tracing::info!("{owner}: dropped {what}, which held no live message"),
        RepairOutcome::Waiting(nodes) if nodes.is_empty() => {
            tracing::info!("{owner}: the repair of {what} waits for this replica to catch up");
        }
        RepairOutcome::Waiting(nodes) => {
            let names: Vec<String> = nodes.iter().map(|node| server.nodes.name(*node)).collect();
            tracing::warn!("{owner}: the repair of {what} waits for a response from {}", names.join(", "));
        }
        RepairOutcome::NoGoodCopy => match name.filter(|_| !event.sequences().is_empty()) {
            Some(name) => tracing::error!(
                "{owner}: no replica has a good copy of {what}; restore the stream from a backup, or run `levee skip {name}`"
            ),
            None => tracing::error!("{owner}: no replica has a good copy of {what}"),
        },
        RepairOutcome::Rebuilding => {
            tracing::warn!(
                "{owner}: {what} cannot be repaired in place; rebuilding this replica from the others"
            );
        }
    }
}

/// The findings of an event, by their sequences where they have any.
fn describe(event: &RepairEvent) -> String {
    let sequences = event.sequences();
    let mut parts: Vec<String> =
        (!sequences.is_empty()).then(|| name_sequences(&sequences)).into_iter().collect();
    let mut entries = Vec::new();
    for finding in event.findings.iter().filter(|finding| finding.sequences.is_none()) {
        match finding.item {
            Item::Block(index) => entries.push(index),
            Item::Rows(table) => parts.push(format!("its rows in table {table:?}")),
            Item::Record(seq) => parts.push(format!("sequence {seq}")),
        }
    }
    match entries[..] {
        [] => {}
        [index] => parts.push(format!("log entry {index}")),
        [first, ..] => parts.push(format!("{} log entries from {first} on", entries.len())),
    }
    parts.join(" and ")
}
