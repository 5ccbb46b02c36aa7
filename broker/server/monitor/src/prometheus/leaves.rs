//! The leaf links of this server, as a hub and as a leaf.

use std::collections::BTreeMap;

use levee_frontend::leaf::LeafLinks;
use levee_runtime::metric_scope::Labels;

use super::text::{Exposition, flag};

pub(super) fn write(leaves: &LeafLinks, out: &mut Exposition) {
    let totals = leaves.totals();
    out.gauge("levee_leaf_links", "Open leaf links, accepted or dialed", totals.links as f64);
    let counters = [
        ("levee_leaf_received_msgs_total", "Messages received over leaf links", totals.received.msgs),
        (
            "levee_leaf_received_bytes_total",
            "Bytes of messages received over leaf links",
            totals.received.bytes,
        ),
        ("levee_leaf_sent_msgs_total", "Messages sent over leaf links", totals.sent.msgs),
        ("levee_leaf_sent_bytes_total", "Bytes of messages sent over leaf links", totals.sent.bytes),
        ("levee_leaf_slow_consumers_total", "Leaf links closed for being slow", totals.slow_consumers),
        (
            "levee_leaf_stale_connections_total",
            "Leaf links closed for not answering PING",
            totals.stale_connections,
        ),
    ];
    for (name, help, value) in counters {
        out.family(name, help, "counter", [(Labels::default(), value as f64)]);
    }

    // Two remotes may differ only in their credentials, and a series must be unique.
    let mut remotes = BTreeMap::<Labels, bool>::new();
    for remote in leaves.remotes() {
        let labels = Labels::new(&[("account", remote.account.as_str()), ("hub", remote.hub.as_str())]);
        *remotes.entry(labels).or_insert(true) &= remote.failure.is_none();
    }
    out.gauges(
        "levee_leaf_remote_up",
        "Whether the link to a configured remote is open",
        remotes.into_iter().map(|(labels, is_up)| (labels, flag(is_up))),
    );
}
