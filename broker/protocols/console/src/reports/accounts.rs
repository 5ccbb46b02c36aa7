//! `/accounts`: each account's connections, traffic and streams, and its JetStream limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_protocol::api::{AccountLimits, StorageType};
use levee_reports::view::Stream;
use serde::{Deserialize, Serialize};

use super::inventory::{self, Detail};
use super::{Incomplete, Query, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Paging, Params};

#[derive(Serialize)]
pub(crate) struct Account {
    name: String,
    /// The name in its JWT. In operator mode, `name` is a public key.
    label: Option<String>,
    system: bool,
    #[serde(flatten)]
    traffic: Traffic,
    #[serde(flatten)]
    usage: Usage,
    /// `None` without JetStream.
    limits: Option<AccountLimits>,
    /// The limits by replica count, which replace `limits` if there are any.
    tiers: BTreeMap<usize, AccountLimits>,
}

/// An account's connections on one server, or on all. The counters are from each server's start.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Traffic {
    connections: usize,
    leaf_links: usize,
    subscriptions: usize,
    in_msgs: u64,
    out_msgs: u64,
}

/// The bytes count every replica, as the limits do.
#[derive(Clone, Copy, Default, Serialize)]
struct Usage {
    streams: usize,
    consumers: u64,
    file_bytes: u64,
    memory_bytes: u64,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Incomplete<Account>>, Problem> {
    let only = scope.only_account("$SYS.REQ.ACCOUNT.PING.STATZ")?;
    let (parts, inventory) = tokio::join!(
        ask_all::<BTreeMap<String, Traffic>>(&console, scope.reach(), Query::Accounts { only: only.clone() }),
        inventory::get(&console, scope.reach(), Detail::Streams),
    );
    let (parts, inventory) = (parts?, inventory?);
    let mut usages = BTreeMap::<&str, Usage>::new();
    // Each partition counts toward the limits.
    for stream in inventory.view.groups().filter(|stream| scope.shows_stream(&stream.account, &stream.name)) {
        usages.entry(&stream.account).or_default().add(stream);
    }

    let (policy, search) = (console.policy(), paging.search());
    let labels = policy
        .config
        .accounts
        .iter()
        .filter_map(|account| Some((account.name.as_str(), account.jwt.as_ref()?.token.name.as_str())));
    let labels: BTreeMap<&str, &str> = labels.filter(|(_, label)| !label.is_empty()).collect();
    let names =
        policy.accounts.names().filter(|name| only.as_deref().is_none_or(|only| only == name.as_str()));
    let accounts = names.filter_map(|name| {
        let (text, label) = (name.as_str(), labels.get(name.as_str()).copied());
        (search.matches(text) || label.is_some_and(|label| search.matches(label))).then(|| Account {
            name: text.to_owned(),
            label: label.map(str::to_owned),
            system: policy.is_system(name),
            traffic: parts.iter().filter_map(|part| part.get(text)).fold(Traffic::default(), Traffic::plus),
            usage: usages.get(text).copied().unwrap_or_default(),
            limits: policy.accounts.limits(name),
            tiers: policy.accounts.tiers(name).cloned().unwrap_or_default(),
        })
    });
    let report = Report { scope: scope.reach(), listing: paging.page(accounts.collect()) };
    let unavailable = scope.first_names(inventory.view.groups().filter(|stream| stream.state.is_none()));
    Ok(Json(Incomplete { report, unavailable }))
}

pub(super) fn local_traffic(monitor: &Monitor, only: Option<&str>) -> BTreeMap<String, Traffic> {
    let of_clients = monitor.sessions.totals_by_account().into_iter().map(|(account, totals)| {
        let traffic = Traffic {
            connections: totals.connections,
            leaf_links: 0,
            subscriptions: totals.subscriptions,
            in_msgs: totals.received.msgs,
            out_msgs: totals.sent.msgs,
        };
        (account.to_string(), traffic)
    });
    let mut accounts: BTreeMap<String, Traffic> = of_clients.collect();
    for link in monitor.leaves.views(false) {
        accounts.entry(link.account.to_string()).or_default().leaf_links += 1;
    }
    accounts.retain(|account, _| only.is_none_or(|only| only == account));
    accounts
}

impl Traffic {
    fn plus(self, other: &Self) -> Self {
        Self {
            connections: self.connections + other.connections,
            leaf_links: self.leaf_links + other.leaf_links,
            subscriptions: self.subscriptions + other.subscriptions,
            in_msgs: self.in_msgs + other.in_msgs,
            out_msgs: self.out_msgs + other.out_msgs,
        }
    }
}

impl Usage {
    fn add(&mut self, stream: &Stream) {
        self.streams += 1;
        let (Some(config), Some(state)) = (&stream.config, &stream.state) else { return };
        self.consumers += state.consumer_count;
        let bytes = state.bytes.saturating_mul(config.replica_count() as u64);
        match config.storage {
            StorageType::File => self.file_bytes += bytes,
            StorageType::Memory => self.memory_bytes += bytes,
        }
    }
}
