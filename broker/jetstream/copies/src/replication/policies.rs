//! Makes protection last: tells other sites which of their accounts this one protects, and gives later accounts their rules.
//! What depends on a record that does not parse waits until the operator has replaced it. `levee status` shows such a record.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::meta::{MetaMachine, protection};
use levee_meta::remote_request::{RemoteAccount, call_at};
use levee_meta::server::Server;
use levee_protocol::api::site::ProtectRule;
use levee_protocol::api::site::protection::{Notice, Policy};
use levee_protocol::api::site::records::{Stopped, UnreadableRecord};
use levee_protocol::api::{ApiError, call};
use levee_protocol::ids::AccountName;

use crate::replication::Replicator;

const TICK: Duration = Duration::from_secs(1);
/// Everything is sent again after this many ticks, because the other site may have lost its disks.
const REPEAT_TICKS: u64 = 30;
/// Notices in flight.
const CONCURRENCY: usize = 64;

/// An account and another site.
type Key = (AccountName, String);

/// Runs for as long as the server does, and acts while it leads the meta group.
pub(super) async fn run(replicator: Weak<Replicator>) {
    let (mut sent, mut tried) = (BTreeMap::new(), Vec::new());
    for tick in 1_u64.. {
        tokio::time::sleep(TICK).await;
        let Some(replicator) = replicator.upgrade() else { return };
        let meta = replicator.host.nodes.meta();
        let is_leading = meta.group().is_some_and(|meta| meta.leadership().borrow().leading);
        if !is_leading || tick.is_multiple_of(REPEAT_TICKS) {
            sent.clear();
            tried.clear();
        }
        if is_leading {
            cover_new_accounts(&replicator, &mut tried).await;
            send_notices(&replicator.host.server, &mut sent).await;
        }
    }
}

/// Tells a site whether this one protects its account.
pub async fn notify(server: &Server, account: &AccountName, site: &str) -> Result<(), ApiError> {
    let notice = server
        .nodes
        .meta()
        .read(|meta| notice(server, meta, account, site, protection::has_rule(meta, account, site)))?;
    call_at(server, RemoteAccount { site, account }, call::site_notice(&notice)).await
}

fn notice(
    server: &Server,
    meta: &MetaMachine,
    account: &AccountName,
    site: &str,
    protects: bool,
) -> Result<Notice, UnreadableRecord> {
    Ok(Notice {
        site: server.nodes.domain().to_owned(),
        protects,
        exclude: protection::exclusions(meta, account, site)?,
    })
}

/// Whether the next tick would get the same result.
fn is_final(result: &Result<(), ApiError>) -> bool {
    !result.as_ref().is_err_and(|error| error.code == 503)
}

async fn send_notices(server: &Server, sent: &mut BTreeMap<Key, Notice>) {
    let all: BTreeMap<Key, Notice> = server.nodes.meta().read(|meta| {
        let stopped = meta.site_records::<Stopped>().filter(|(.., mark)| mark.is_ok());
        let stopped = stopped.map(|(account, site, _)| (account, site, false));
        let rules = meta.protect_rules().map(|(account, rule)| (account, rule.from.as_str(), true));
        let mut all = BTreeMap::new();
        for (account, site, protects) in stopped.chain(rules) {
            // Otherwise the other site keeps the last notice.
            if let Ok(notice) = notice(server, meta, account, site, protects) {
                all.insert((account.clone(), site.to_owned()), notice);
            }
        }
        all
    });
    let due: Vec<_> = all.into_iter().filter(|(key, notice)| sent.get(key) != Some(notice)).collect();
    for page in due.chunks(CONCURRENCY) {
        let requests: Vec<_> = page
            .iter()
            .map(|((account, site), notice)| {
                call_at(server, RemoteAccount { site, account }, call::site_notice(notice))
            })
            .collect();
        let results = join_all(requests).await;
        sent.extend(
            page.iter().zip(results).filter(|(_, result)| is_final(result)).map(|(one, _)| one.clone()),
        );
    }
}

async fn cover_new_accounts(replicator: &Replicator, tried: &mut Vec<Key>) {
    let (server, meta) = (&replicator.host.server, replicator.host.nodes.meta());
    let policies: Vec<Policy> =
        meta.read(|meta| meta.site_records().filter_map(|(.., policy)| policy.ok()).collect());
    for policy in policies {
        let accounts: Vec<AccountName> =
            server.accounts().with_streams().map(|(account, _)| account).collect();
        for account in accounts {
            let key = (account, policy.rule.from.clone());
            if server.links().sites_of(&key.0).contains(&key.1)
                && meta.read(|meta| protection::is_new_account(meta, &key.0, &policy)) == Ok(true)
                && !tried.contains(&key)
                && is_final(&cover(replicator, &key.0, policy.clone()).await)
            {
                tried.push(key);
            }
        }
    }
}

/// Sets the rule in the site that stands by now. A rule in the other would keep Kafka and MQTT from creating their streams there.
async fn cover(replicator: &Replicator, account: &AccountName, mut policy: Policy) -> Result<(), ApiError> {
    let (server, site) = (&replicator.host.server, policy.rule.from.clone());
    let result = if server.nodes.meta().read(|meta| protection::has_replaced(meta, &site)) {
        policy.rule = ProtectRule { from: server.nodes.domain().to_owned(), ..ProtectRule::default() };
        call_at(server, RemoteAccount { site: &site, account }, call::site_policy(&policy)).await
    } else {
        replicator.api.call(account, call::site_policy(&policy)).await
    };
    match &result {
        Ok(()) => tracing::info!("the new account {account} is protected between this site and {site}"),
        Err(error) if is_final(&result) => {
            tracing::warn!("the new account {account} is not protected: {error}")
        }
        Err(_) => {}
    }
    result
}
