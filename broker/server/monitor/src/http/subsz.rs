//! `/subsz`: subscriptions.

use std::collections::HashMap;

use levee_frontend::nats::SubscriptionView;
use levee_protocol::subject::{Filter, is_valid_literal};
use levee_reports::subsz::{Subscription, Subsz};

use super::{InvalidParameter, MonitoringSource, Parameters};

/// Subscriptions in one page unless the request says otherwise.
const LIMIT_DEFAULT: usize = 1024;

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Subsz, InvalidParameter> {
    let server = source.server();
    let list = parameters.boolean("subs")?;
    let offset = parameters.count("offset", 0)?;
    let limit = parameters.count("limit", LIMIT_DEFAULT)?;
    let all: usize = source.account_traffic().values().map(|account| account.subscriptions).sum();
    // There may be very many.
    let mut subscriptions = if list { source.subscriptions() } else { Vec::new() };
    if let Some(subject) = parameters.get("test") {
        if !is_valid_literal(subject.as_bytes()) {
            return Err(InvalidParameter::TestSubject(subject.clone()));
        }
        subscriptions.retain(|subscription| {
            Filter::parse(&subscription.subject).is_ok_and(|filter| filter.matches(subject.as_bytes()))
        });
    }
    if let Some(account) = parameters.get("acc") {
        subscriptions.retain(|subscription| subscription.account.as_str() == account);
    }
    subscriptions.sort_by(|a, b| (a.cid, &a.subject, &a.sid).cmp(&(b.cid, &b.subject, &b.sid)));

    Ok(Subsz {
        server_id: server.id,
        now: server.now,
        num_subscriptions: all,
        total: subscriptions.len(),
        offset,
        limit,
        subscriptions_list: list
            .then(|| subscriptions.into_iter().skip(offset).take(limit).map(describe).collect()),
    })
}

/// How `/connz` and `/routez` list the subscriptions of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Listing {
    None,
    Subjects,
    Details,
}

impl Listing {
    pub(super) fn of(parameters: &Parameters) -> Result<Self, InvalidParameter> {
        Ok(match (parameters.boolean("subs")?, parameters.get("subs")) {
            (false, _) => Self::None,
            (true, Some(text)) if text == "detail" => Self::Details,
            (true, _) => Self::Subjects,
        })
    }

    /// The fields `subscriptions_list` and `subscriptions_list_detail`.
    pub(super) fn lists(self, mut own: Vec<SubscriptionView>) -> (Vec<String>, Vec<Subscription>) {
        own.sort_by(|a, b| a.subject.cmp(&b.subject));
        match self {
            Self::None => (Vec::new(), Vec::new()),
            Self::Subjects => {
                (own.into_iter().map(|subscription| subscription.subject).collect(), Vec::new())
            }
            Self::Details => (Vec::new(), own.into_iter().map(describe).collect()),
        }
    }
}

pub(super) fn by_connection(
    all: impl IntoIterator<Item = SubscriptionView>,
) -> HashMap<u64, Vec<SubscriptionView>> {
    let mut by_connection: HashMap<u64, Vec<SubscriptionView>> = HashMap::new();
    for subscription in all {
        by_connection.entry(subscription.cid).or_default().push(subscription);
    }
    by_connection
}

fn describe(subscription: SubscriptionView) -> Subscription {
    let SubscriptionView { account, cid, subject, queue, sid, msgs, max } = subscription;
    Subscription { account: account.to_string(), subject, qgroup: queue, sid, msgs, max, cid }
}
