//! `/leafz`, and the leaf links in other reports.

use levee_config::{LeafNodes, Listen, format_duration};
use levee_frontend::leaf::{LeafTotals, LeafView, RemoteView};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_reports::leafz::{Leafz, Link};
use levee_reports::varz::{Leaf, LeafRemote};

use super::{InvalidParameter, MonitoringSource, Parameters, ServerFacts};

/// The leaf links of a node.
#[derive(Clone, Debug, Default)]
pub struct LeafFacts {
    /// The open links, oldest first.
    pub links: Vec<LeafView>,
    /// The configured remotes.
    pub remotes: Vec<RemoteView>,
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

    /// The `leaf` object of `/varz`.
    pub(super) fn settings(&self, config: &LeafNodes) -> Leaf {
        let remotes = config.remotes.iter().map(|remote| LeafRemote {
            local_account: remote.account.to_string(),
            urls: remote.urls.iter().map(ToString::to_string).collect(),
        });
        let (listen, tls) = (self.listen.as_ref(), config.tls.as_ref());
        Leaf {
            host: listen.map(|listen| listen.host.clone()),
            port: listen.map(|listen| listen.port.into()),
            auth_timeout: listen.map(|_| config.auth_timeout().as_secs_f64()),
            tls_timeout: tls.map(|tls| tls.timeout.as_secs_f64()),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some_and(|tls| tls.verify),
            tls_cert_not_after: self.certificate_not_after,
            remotes: remotes.collect(),
        }
    }
}

/// `subs` adds the announced subjects, and `acc` selects an account.
pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Leafz, InvalidParameter> {
    let links = source.leaves(parameters.boolean("subs")?).links;
    let account = parameters.get("acc");
    let selected = links.into_iter().filter(|link| account.is_none_or(|name| link.account.as_str() == name));
    let leafs: Vec<Link> = selected.map(leaf_report).collect();
    let ServerFacts { id, now, .. } = source.server();
    Ok(Leafz { server_id: id, now, leafnodes: leafs.len(), leafs })
}

/// A link as `/leafz` shows it.
#[must_use]
pub fn leaf_report(link: LeafView) -> Link {
    Link {
        id: link.id,
        name: link.name,
        is_spoke: link.is_spoke,
        account: link.account.to_string(),
        ip: link.address.ip().to_string(),
        port: link.address.port(),
        in_msgs: link.received.msgs,
        out_msgs: link.sent.msgs,
        in_bytes: link.received.bytes,
        out_bytes: link.sent.bytes,
        subscriptions: link.subscriptions,
        compression: "off".to_owned(),
        is_isolated: link.is_isolated,
        rtt: (!link.round_trip.is_zero()).then(|| format_duration(link.round_trip)),
        subscriptions_list: link.subjects,
    }
}
