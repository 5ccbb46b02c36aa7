//! An open event stream over HTTP as one of the node's sessions. It counts against its account's `max_connections`,
//! monitoring lists it, and the system account can kick it. Its frontend owns its socket, which other readers may share.

use std::net::SocketAddr;
use std::sync::Arc;

use levee_auth::Identity;
use levee_router::ClientInfo;
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;

use super::Admission;
use crate::nats::{SessionHandle, Sessions};

/// The session of an open event stream. It is closed when it is dropped.
pub struct HttpReader {
    sessions: Arc<Sessions>,
    handle: Arc<SessionHandle>,
}

impl HttpReader {
    /// Registers a reader, which monitoring shows under `name`. `None` if its account is at its connection limit.
    #[must_use]
    pub fn open(
        sessions: &Arc<Sessions>,
        identity: &Identity,
        remote: SocketAddr,
        name: String,
    ) -> Option<Self> {
        let admission = Admission::within(sessions.quota(), sessions, identity).ok()?;
        let handle = sessions.new_http_handle(remote);
        handle.set_user(identity.clone(), ClientInfo { name, ..ClientInfo::clone(&handle.client()) });
        sessions.admit_reader(&handle, admission);
        sessions.announce_connect(&handle);
        Some(Self { sessions: Arc::clone(sessions), handle })
    }

    /// Counts events that are sent to it.
    pub fn count_sent(&self, tally: TrafficCount) {
        self.handle.outbound.count_sent(tally);
    }

    /// Resolves when the node has closed it. Cancel safe.
    pub async fn closed(&self) -> CloseReason {
        self.handle.outbound.cut_off().await;
        self.handle.outbound.ended().unwrap_or(CloseReason::ServerShutdown)
    }

    /// Records why it ends. The first reason wins.
    pub fn close(&self, reason: CloseReason) {
        self.handle.outbound.end(reason, &[]);
    }
}

impl Drop for HttpReader {
    fn drop(&mut self) {
        self.close(CloseReason::ClientClosed);
        self.sessions.on_closed(&self.handle);
    }
}
