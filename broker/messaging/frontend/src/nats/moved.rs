//! Sends the clients of an account away when they belong to another site (broker/design/sites.md).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_auth::Identity;
use levee_cluster::Peers;
use levee_cluster::clients::{ClientsCall, ClientsRpc};
use levee_cluster::rpc::Json;
use levee_protocol::api::site::clients::{Census, HomeState, is_command};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::encode;
use levee_router::ConnectionKind;
use levee_router::closing::CloseReason;
use levee_runtime::{clock, tasks};
use tokio::time::{sleep, timeout};

use crate::nats::{SessionHandle, Sessions, authenticate, pings};

/// A login waits this long for its account to arrive. Libraries give up after 2 s.
const ARRIVAL_WAIT: Duration = Duration::from_millis(1500);
/// A client that has sent nothing for this long is taken to await no reply.
const SILENCE: Duration = Duration::from_millis(400);
/// The same once there is output for it.
const SILENCE_WITH_OUTPUT: Duration = Duration::from_millis(150);
/// Workers stay this long, to finish what the publishers have sent last.
const WORKER_DELAY: Duration = Duration::from_millis(600);
/// A client that stays busy is closed after this long, or when this much output is held back.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
const HELD_BYTES_MAX: usize = 1 << 20;
/// After the last close, acks and sessions get this long to reach their streams before those are fenced.
const SETTLE_TIME: Duration = Duration::from_millis(150);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Sessions {
    /// Serves [`ClientsRpc`]. The future sends clients away until it is dropped.
    pub fn follow_homes(self: &Arc<Self>, peers: &Peers) -> impl Future<Output = ()> + use<> {
        peers.serve(ClientsRpc, self, respond);
        let (sessions, mut changes) = (Arc::clone(self), self.router().homes().changes());
        async move {
            while changes.changed().await.is_ok() {
                for handle in sessions.handles() {
                    if sessions.site_refusal(&handle).is_some()
                        && !handle.is_leaving.swap(true, Ordering::Relaxed)
                    {
                        let is_worker = sessions.router().is_worker(handle.cid);
                        tasks::spawn("send a client away", send_away(handle, is_worker));
                    }
                }
            }
        }
    }

    /// Why a client may not stay in this site. A login asks once its identity is published, so that a concurrent move finds it.
    pub(crate) fn site_refusal(&self, handle: &SessionHandle) -> Option<String> {
        let identity = handle.identity.load_full()?;
        let refusal = self.router().homes().refusal(&identity.account)?;
        self.is_movable(handle, &identity, &handle.client().name).then_some(refusal)
    }

    /// Delays a login while its account moves to this site. A refusal would cost the client a round of all its addresses.
    pub(super) async fn wait_for_arrival(&self, handle: &SessionHandle, identity: &Identity, name: &str) {
        if !self.is_movable(handle, identity, name) {
            return;
        }
        let homes = self.router().homes();
        let mut changes = homes.changes();
        let arrival =
            async { while homes.is_arriving(&identity.account) && changes.changed().await.is_ok() {} };
        let _ =
            authenticate::without_pings(&self.listener_of(handle), handle, timeout(ARRIVAL_WAIT, arrival))
                .await;
    }

    fn is_movable(&self, handle: &SessionHandle, identity: &Identity, name: &str) -> bool {
        match handle.kind() {
            // Without its callout service, nobody could log in to this site.
            ConnectionKind::Nats | ConnectionKind::WebSocket => {
                !is_command(name)
                    && !self.listener_of(handle).authenticator.config().is_callout_user(identity)
            }
            // A standby serves such readers.
            ConnectionKind::Http => false,
            _ => true,
        }
    }

    fn movable_of(&self, account: &AccountName) -> Vec<Arc<SessionHandle>> {
        let mut handles = self.handles();
        handles.retain(|handle| {
            let identity = handle.identity.load_full().filter(|identity| identity.account == *account);
            handle.outbound.ended().is_none()
                && identity.is_some_and(|identity| self.is_movable(handle, &identity, &handle.client().name))
        });
        handles
    }
}

/// What makes the library with this `lang` try its next address, if it comes before the first PONG.
pub(super) fn refusal_errors(refusal: &str, lang: &str) -> Vec<u8> {
    let mut errors = Vec::new();
    encode::err(&mut errors, refusal);
    // Only an authorization error ends an attempt of nats.js before its timeout of 20 s. Two in a row would end the client,
    // which the first error prevents. Other libraries count them all.
    if matches!(lang, "nats.js" | "nats.ws" | "nats.deno") {
        encode::err(&mut errors, &format!("Authorization Violation: {refusal}"));
    }
    errors
}

async fn respond(sessions: Arc<Sessions>, Json(call): Json<ClientsCall>) -> Json<Census> {
    let (ClientsCall { site, account, home }, router) = (call, sessions.router());
    if let Some(home) = home {
        router.homes().learn(&site, &account, &home);
        if router.homes().refusal(&account).is_some() {
            let closed = async {
                for handle in sessions.movable_of(&account) {
                    handle.outbound.cut_off().await;
                }
            };
            let _ = timeout(WORKER_DELAY + LEAVE_TIMEOUT + SILENCE, closed).await;
        }
        if home.state == HomeState::Moving && home.site != site {
            sleep(SETTLE_TIME).await;
        }
    }
    let misdirected = router.count_misdirected().into_iter().filter(|((owner, _), _)| *owner == account);
    let movable = sessions.movable_of(&account);
    Json(Census {
        misdirected: misdirected.map(|((_, stream), count)| (stream, count)).collect(),
        connections: movable.len() as u64,
        slow: pings::slow_clients(&movable),
    })
}

async fn send_away(handle: Arc<SessionHandle>, is_worker: bool) {
    let outbound = &handle.outbound;
    if !matches!(handle.kind(), ConnectionKind::Nats | ConnectionKind::WebSocket) {
        // Its protocol may have a better way to end it.
        handle.reload_signal.signal();
        let _ = timeout(LEAVE_TIMEOUT, outbound.cut_off()).await;
        return outbound.end(CloseReason::Kicked, &[]);
    }
    if is_worker {
        sleep(WORKER_DELAY).await;
    }
    let is_done = || {
        let silence = clock::since(handle.liveness.last_received.load(Ordering::Relaxed));
        match outbound.pending() {
            0 => silence >= SILENCE,
            held => silence >= SILENCE_WITH_OUTPUT || held > HELD_BYTES_MAX,
        }
    };
    let done = timeout(LEAVE_TIMEOUT, async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    });
    // The last replies arrive together with this error, so the library keeps the next request for its next connection. Any
    // other text would end nats-py for good.
    let mut last_words = Vec::new();
    encode::err(&mut last_words, "Stale Connection");
    outbound.hold_and_end(done, CloseReason::Kicked, &last_words).await;
}
