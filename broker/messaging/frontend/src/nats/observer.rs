//! What the system account learns of connections, and what it may do to one.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use levee_protocol::wire::{ServerInfo, encode};
use levee_router::closing::CloseReason;
use levee_router::outbound::{Delivery, TrafficCount};

use crate::nats::{ConnectionView, SessionHandle, Sessions};

/// A receiver of connection events. It is called on the client's task, and must not block.
pub trait ConnectionObserver: Send + Sync {
    /// A client has authenticated and joined its account.
    fn connected(&self, connection: &ConnectionView);
    /// The connection of such a client has ended.
    fn disconnected(&self, connection: &ConnectionView);
    /// A connection was closed because its client did not authenticate as `user`, which may be empty.
    fn authentication_failed(&self, connection: &ConnectionView, user: &str);
}

/// The reason why a request about one client fails, in nats-server's words.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ClientControlError {
    /// No open connection has this number.
    #[error("no such client id")]
    Unknown,
    /// The client does not accept INFO after its handshake.
    #[error("client does not support Lame Duck Mode or is not ready to receive the notification")]
    NoAsyncInfo,
}

impl Sessions {
    /// Sets the receiver of connection events. Only the first call has an effect.
    pub fn observe(&self, observer: Weak<dyn ConnectionObserver>) {
        let _ = self.observer.set(observer);
    }

    /// Closes a client's connection.
    pub fn kick(&self, cid: u64) -> Result<(), ClientControlError> {
        let handle = self.handle(cid).ok_or(ClientControlError::Unknown)?;
        tracing::info!("{} - Kicked by a system request", handle.label());
        handle.outbound.end(CloseReason::Kicked, &[]);
        Ok(())
    }

    /// Announces lame duck mode to one client, which may then move to another server.
    pub fn send_lame_duck(&self, cid: u64) -> Result<(), ClientControlError> {
        let handle = self.handle(cid).ok_or(ClientControlError::Unknown)?;
        if !handle.takes_info.load(Ordering::Relaxed) {
            return Err(ClientControlError::NoAsyncInfo);
        }
        let mut line = Vec::new();
        encode::info(&mut line, &ServerInfo { lame_duck_mode: true, ..self.info_for(&handle) });
        handle.outbound.push(&mut line, TrafficCount::default(), Delivery::Task);
        Ok(())
    }

    /// Reports that a client has joined its account. A second CONNECT is not reported.
    pub(crate) fn announce_connect(&self, handle: &SessionHandle) {
        if !handle.is_announced.swap(true, Ordering::Relaxed)
            && let Some(observer) = self.observer.get().and_then(Weak::upgrade)
        {
            observer.connected(&handle.view());
        }
    }

    /// Reports the end of a connection.
    pub(super) fn announce_close(&self, handle: &SessionHandle, view: &ConnectionView, reason: CloseReason) {
        let Some(observer) = self.observer.get().and_then(Weak::upgrade) else { return };
        if matches!(reason, CloseReason::AuthenticationFailure | CloseReason::AuthenticationTimeout) {
            observer.authentication_failed(view, handle.refused_user.get().unwrap_or(&view.client.user));
        }
        if handle.is_announced.load(Ordering::Relaxed) {
            observer.disconnected(view);
        }
    }
}
