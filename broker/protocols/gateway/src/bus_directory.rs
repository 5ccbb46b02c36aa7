//! Tells the server's directory of streams about buses, because other protocols publish to them without passing the gateway.

use std::sync::Arc;

use levee_events::resource::Bus;
use levee_jetstream::JetStream;
use levee_meta::directory::buses::BusesByStream;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;

use crate::catalog::{BUSES, Document};

/// Runs until dropped, also on a server without the gateway's port.
pub(crate) async fn follow(jetstream: Arc<JetStream>) {
    let meta = jetstream.nodes.meta();
    let (mut changes, mut revisions) = (meta.changes(), Vec::<u64>::new());
    loop {
        let changed = meta.read(|meta| {
            let buses = || meta.resources().filter(|one| one.path.len() == 2 && one.path[0] == BUSES);
            let current: Vec<u64> = buses().map(|one| one.revision).collect();
            let documents = buses().map(|one| (one.account.clone(), one.path[1].clone(), one.body.clone()));
            (current != revisions).then(|| (current, documents.collect::<Vec<_>>()))
        });
        if let Some((current, documents)) = changed
            && let Ok(buses) = tasks::offload(move || by_stream(documents)).await
        {
            jetstream.server.directory().set_buses(buses);
            revisions = current;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Takes the account, the name and the document of each bus. The catalog reports those that are invalid.
fn by_stream(documents: Vec<(AccountName, String, String)>) -> BusesByStream {
    let mut all = BusesByStream::new();
    for (account, name, body) in documents {
        let Ok(document) = serde_json::from_str::<Document>(&body) else { continue };
        let Ok(bus) = Bus::from_json(&name, &document.spec) else { continue };
        let buses = all.entry(account).or_default().entry(bus.stream.clone()).or_default();
        buses.has_bindings |= bus.spec.bindings;
        buses.has_transform |= bus.spec.transform.is_some();
    }
    all
}
