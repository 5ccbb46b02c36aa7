//! `/leafz`, and the leaf links in other reports.

use levee_config::{LeafNodes, Listen, format_duration};
use levee_frontend::leaf::{LeafTotals, LeafView};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, ServerFacts, boolean};

/// The leaf links of a node.
#[derive(Clone, Debug, Default)]
pub struct LeafFacts {
    /// The open links, oldest first.
    pub links: Vec<LeafView>,
    /// Counters since the start.
    pub totals: LeafTotals,
    /// The bound address of the leaf port.
    pub listen: Option<Listen>,
    /// When its certificate expires.
    pub certificate_not_after: Option<Timestamp>,
}

impl LeafFacts {
    /// The number of an account's links.
    pub(super) fn count(&self, account: &AccountName) -> usize {
        self.links.iter().filter(|link| link.account == *account).count()
    }

    /// The `leaf` object of `/varz`. False and unset fields are omitted.
    pub(super) fn settings(&self, config: &LeafNodes) -> Value {
        let remotes = config.remotes.iter().map(|remote| {
            let urls: Vec<String> = remote.urls.iter().map(ToString::to_string).collect();
            json!({ "local_account": remote.account, "urls": urls })
        });
        let tls = config.tls.as_ref();
        let mut out = json!({
            "host": self.listen.as_ref().map(|listen| &listen.host),
            "port": self.listen.as_ref().map(|listen| listen.port),
            "auth_timeout": self.listen.as_ref().map(|_| config.auth_timeout().as_secs_f64()),
            "tls_timeout": tls.map(|tls| tls.timeout.as_secs_f64()),
            "tls_required": tls.map(|_| true),
            "tls_verify": tls.is_some_and(|tls| tls.verify).then_some(true),
            "tls_cert_not_after": self.certificate_not_after,
            "remotes": Some(remotes.collect::<Vec<_>>()).filter(|remotes| !remotes.is_empty()),
        });
        if let Some(fields) = out.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        out
    }
}

/// `subs` adds the announced subjects, and `acc` selects an account.
pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    let links = source.leaves(boolean(parameters, "subs")?).links;
    let account = parameters.get("acc").filter(|name| !name.is_empty());
    let selected = links.iter().filter(|link| account.is_none_or(|name| link.account.as_str() == name));
    let leafs: Vec<Value> = selected.map(link).collect();
    let ServerFacts { id, now, .. } = source.server();
    Ok(json!({ "server_id": id, "now": now, "leafnodes": leafs.len(), "leafs": leafs }))
}

fn link(link: &LeafView) -> Value {
    let mut out = json!({
        "id": link.id,
        "name": link.name,
        "is_spoke": link.is_spoke,
        "account": link.account,
        "ip": link.address.ip(),
        "port": link.address.port(),
        "in_msgs": link.received.msgs,
        "out_msgs": link.sent.msgs,
        "in_bytes": link.received.bytes,
        "out_bytes": link.sent.bytes,
        "subscriptions": link.subscriptions,
        "compression": "off",
    });
    if link.is_isolated {
        out["is_isolated"] = json!(true);
    }
    if !link.round_trip.is_zero() {
        out["rtt"] = json!(format_duration(link.round_trip));
    }
    if !link.subjects.is_empty() {
        out["subscriptions_list"] = json!(link.subjects);
    }
    out
}
