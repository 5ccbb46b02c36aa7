//! What the readers of an account were waiting for when they were sent to another site (broker/design/failover.md).
//!
//! Libraries notice a lost pull request or ordered consumer only by missing heartbeats, which takes 10 s or more. A status on the
//! closing connection would not help, because their reaction may be lost with it. So the new site takes both over, and acts when
//! their subscribers appear there.

use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use levee_broker_core::consumer::{Ledger, Notice};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Proto, Rpc};
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;
use prost::Message as _;

use super::reconnects::{PassedPull, RECONNECT_TIMEOUT, poll_interval};
use super::{Pulls, now};

/// The clients have no site while this runs, so a slow server is left out.
const CALL_TIMEOUT: Duration = Duration::from_millis(300);
/// For the pulls of one account, and as much for its watchers. The others wait for their libraries' timeouts.
const BYTES_MAX: usize = 2 << 20;

/// The waiting readers of one account. Tags travel between servers and sites: never renumber, add at the end.
#[derive(Clone, PartialEq, prost::Message)]
struct WaitingReaders {
    #[prost(message, repeated, tag = "1")]
    pulls: Vec<PassedPull>,
    /// The deliver subjects of ordered push consumers.
    #[prost(string, repeated, tag = "2")]
    watchers: Vec<String>,
}

struct WaitingReadersRpc;

impl Rpc for WaitingReadersRpc {
    const CALL: Call = Call::WaitingReaders;
    type Request = Json<AccountName>;
    type Response = Proto<WaitingReaders>;
}

impl Pulls {
    pub(super) fn serve_waiting_readers(self: &Arc<Self>) {
        self.peers.serve(WaitingReadersRpc, self, |pulls, Json(account)| {
            ready(Proto(pulls.take_waiting_readers(&account)))
        });
    }

    /// In the old site, once it has closed an account's clients: collects their waiting readers from all servers, for
    /// [`adopt_readers`](Self::adopt_readers). This site no longer continues those pull requests.
    pub async fn release_readers(&self, account: &AccountName) -> Vec<u8> {
        let nodes = self.peers.peers().into_iter().map(|peer| peer.node).chain([self.node]);
        let calls =
            nodes.map(|node| self.peers.call(node, WaitingReadersRpc, Json(account.clone()), CALL_TIMEOUT));
        let mut all = WaitingReaders::default();
        for Proto(mut readers) in join_all(calls).await.into_iter().flatten() {
            all.pulls.append(&mut readers.pulls);
            all.watchers.append(&mut readers.watchers);
        }
        all.limited().encode_to_vec()
    }

    /// In the new site: continues each pull request and restarts each watcher when its client has subscribed here.
    pub fn adopt_readers(
        self: &Arc<Self>,
        account: &AccountName,
        released: &[u8],
    ) -> Result<(), prost::DecodeError> {
        let WaitingReaders { pulls, watchers } = WaitingReaders::decode(released)?.limited();
        // The link has allowed only this account.
        for (account, stream, pull) in
            pulls.into_iter().filter_map(PassedPull::into_parts).filter(|(owner, ..)| owner == account)
        {
            self.await_client(account, stream, pull);
        }
        if !watchers.is_empty() {
            tasks::spawn(
                "restart watchers",
                restart_watchers(Arc::downgrade(self), account.clone(), watchers),
            );
        }
        Ok(())
    }

    fn take_waiting_readers(self: &Arc<Self>, account: &AccountName) -> WaitingReaders {
        self.park_closed_whole(account);
        self.park_closed_spanning(account);
        let mut watchers = Vec::new();
        if let Some(host) = self.host.upgrade() {
            for led in self.directory.groups_of(account).into_iter().filter_map(|it| host.local_leader(it)) {
                led.replica.read(|machine, _| {
                    let ledgers = machine.consumers().map(|(_, ledger)| ledger).filter(|it| can_restart(it));
                    watchers.extend(ledgers.map(|ledger| ledger.config().deliver_subject.clone()));
                });
            }
        }
        WaitingReaders { pulls: self.take_parked(account), watchers }.limited()
    }
}

impl WaitingReaders {
    fn limited(mut self) -> Self {
        limit(&mut self.pulls, PassedPull::encoded_len);
        limit(&mut self.watchers, String::len);
        self
    }
}

fn limit<T>(items: &mut Vec<T>, bytes_of: fn(&T) -> usize) {
    let mut bytes = 0;
    items.retain(|item| {
        bytes += bytes_of(item);
        bytes <= BYTES_MAX
    });
}

/// Libraries compare a heartbeat with their last delivery. Without one, they would take it for a sign that the consumer is there.
fn can_restart(ledger: &Ledger) -> bool {
    let config = ledger.config();
    config.is_disposable()
        && config.is_push()
        && !config.idle_heartbeat.is_zero()
        && ledger.ack_state().delivered().consumer > 0
}

async fn restart_watchers(pulls: Weak<Pulls>, account: AccountName, mut subjects: Vec<String>) {
    let began = now();
    while !subjects.is_empty() && now().since(began) < RECONNECT_TIMEOUT {
        tokio::time::sleep(poll_interval(subjects.len())).await;
        let Some(pulls) = pulls.upgrade() else { return };
        let has_arrived =
            |subject: &mut String| pulls.router.has_literal_interest(&account, subject.as_bytes());
        for subject in subjects.extract_if(.., has_arrived) {
            pulls.notify(&account, &Notice::position_lost(Bytes::from(subject)));
        }
    }
}
