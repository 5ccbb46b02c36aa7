//! Pings the clients, and closes those that do not respond, do not authenticate in time, or whose credentials expire.

use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::time::Timestamp;
use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::outbound::{COARSE_TICKS, Delivery, TrafficCount};
use levee_runtime::clock;

use super::{Sessions, close_with, nanos};
use crate::nats::SessionHandle;

/// The round trip is measured again at least that often.
const ROUND_TRIP_FRESH: Duration = Duration::from_secs(3600);

impl Sessions {
    pub(super) fn check_interval(&self) -> Duration {
        let limits = self.limits.load();
        let shortest = limits.ping_interval.min(limits.auth_timeout);
        (shortest / 8).clamp(Duration::from_millis(5), Duration::from_millis(250))
    }

    /// Pings the client if due, or closes it if it did not respond or authenticate in time.
    fn check_liveness(&self, handle: &SessionHandle, now: u64) {
        let liveness = &handle.liveness;
        let auth_due = liveness.auth_due.load(Ordering::Relaxed);
        // A client that needs no credentials has a deadline, too: silent connections must not use up `max_connections`.
        let first_op_due = liveness.first_op_due.load(Ordering::Relaxed);
        if [auth_due, first_op_due].iter().any(|due| (1..=now).contains(due)) {
            close_with(handle, CloseReason::AuthenticationTimeout, "Authentication Timeout");
            return;
        }
        // A client that must authenticate is not pinged before it does.
        if auth_due != 0 || liveness.next_ping.load(Ordering::Relaxed) > now {
            return;
        }
        let interval = nanos(self.listener_of(handle).ping_interval);
        liveness.next_ping.store(now + interval, Ordering::Relaxed);
        let since = |then: &AtomicU64| now.saturating_sub(then.load(Ordering::Relaxed));
        let needs_round_trip =
            liveness.pinged.load(Ordering::Relaxed) == 0 || since(&liveness.pinged) > nanos(ROUND_TRIP_FRESH);
        if since(&liveness.active) < interval && !needs_round_trip {
            return;
        }
        if liveness.unanswered.load(Ordering::Relaxed) >= self.limits.load().ping_max {
            self.stale_connections.fetch_add(1, Ordering::Relaxed);
            tracing::debug!("{} - Stale Client Connection - Closing", handle.label());
            close_with(handle, CloseReason::StaleConnection, "Stale Connection");
            return;
        }
        liveness.pinged.store(now, Ordering::Relaxed);
        liveness.unanswered.fetch_add(1, Ordering::Relaxed);
        handle.outbound.push(&mut encode::PING.to_vec(), TrafficCount::default(), Delivery::Task);
    }
}

pub(super) async fn run(sessions: Weak<Sessions>, interval: Duration) {
    let mut ticker = tokio::time::interval(interval);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let Some(sessions) = sessions.upgrade() else { return };
        let now = clock::ticks();
        COARSE_TICKS.store(now, Ordering::Relaxed);
        let time = sessions.now();
        for handle in sessions.handles() {
            close_if_expired(&handle, time);
            sessions.check_liveness(&handle, now);
        }
    }
}

fn close_if_expired(handle: &SessionHandle, now: Timestamp) {
    let expires = handle.identity.load().as_ref().and_then(|identity| identity.expires);
    if let Some(expiry) = expires.filter(|expiry| expiry.at <= now && handle.outbound.ended().is_none()) {
        let rejection = expiry.rejection();
        tracing::info!("{} - closing the connection: {rejection}", handle.label());
        close_with(handle, (&rejection).into(), rejection.error_text().unwrap_or_default());
    }
}
