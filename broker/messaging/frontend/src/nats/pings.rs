//! How often clients ping, which decides how long they stay with a server that has lost power (broker/design/sites.md).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::api::site::clients::{SLOW_PING_INTERVAL, SlowClients};
use levee_router::ConnectionKind;
use levee_runtime::clock;

use crate::nats::SessionHandle;

/// Of a name or a library, which the client chooses.
const CHARS_MAX: usize = 64;

/// The pings that a client sends.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// [`clock::ticks`] of the last one.
    last: AtomicU64,
    /// In milliseconds, the wait for the last one, or the interval that the client has declared.
    interval_ms: AtomicU64,
}

impl Pings {
    pub(crate) fn set_interval(&self, interval: Duration) {
        self.interval_ms.store(u64::try_from(interval.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl SessionHandle {
    /// Records a PING of a NATS client that uses the library `lang`.
    pub(super) fn note_ping(&self, lang: &str) {
        self.liveness.pings.set_interval(self.time_without_ping(lang));
        self.liveness.pings.last.store(clock::ticks(), Ordering::Relaxed);
    }

    fn time_without_ping(&self, lang: &str) -> Duration {
        let liveness = &self.liveness;
        let last = liveness.pings.last.load(Ordering::Relaxed).max(liveness.accepted.load(Ordering::Relaxed));
        // nats.java and async-nats do not ping while they receive messages.
        let delivered = if matches!(lang, "java" | "rust") { self.outbound.delivered_at() } else { 0 };
        clock::since(last.max(delivered))
    }

    /// The least that its interval can be. Zero for a protocol without pings.
    fn ping_interval(&self, lang: &str) -> Duration {
        let last = Duration::from_millis(self.liveness.pings.interval_ms.load(Ordering::Relaxed));
        if matches!(self.kind(), ConnectionKind::Nats | ConnectionKind::WebSocket) {
            last.max(self.time_without_ping(lang))
        } else {
            last
        }
    }
}

/// The connections that are known to ping rarely.
pub(super) fn slow_clients(handles: &[Arc<SessionHandle>]) -> SlowClients {
    let (mut slow, short) =
        (SlowClients::default(), |text: &str| text.chars().take(CHARS_MAX).collect::<String>());
    for handle in handles {
        let client = handle.client();
        if handle.ping_interval(&client.lang) > SLOW_PING_INTERVAL {
            let name = if client.name.is_empty() { "unnamed".to_owned() } else { short(&client.name) };
            let library = if client.lang.is_empty() { String::new() } else { short(&client.lang) + " " };
            slow.add(format!("{name} ({library}at {})", handle.remote.ip()));
        }
    }
    slow
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::site::clients::SLOW_NAMES_MAX;
    use levee_protocol::time::Timestamp;
    use levee_router::ClientInfo;
    use levee_router::outbound::Outbound;
    use tokio::time::advance;

    use super::*;

    /// Tests share the start of the ticks, which another one may have set with its own clock.
    async fn pass_start_of_ticks() {
        let _ = clock::ticks();
        advance(Duration::from_secs(86_400)).await;
    }

    fn connect(name: &str) -> Arc<SessionHandle> {
        let (remote, outbound) = (([10, 0, 0, 7], 1).into(), Arc::new(Outbound::without_socket(1 << 20)));
        let handle = SessionHandle::new(1, outbound, remote, Timestamp::ZERO);
        let client = ClientInfo { name: name.into(), lang: "go".into(), ..ClientInfo::unnamed(1, remote) };
        handle.subscriber.set_client(Arc::new(client));
        handle.liveness.accepted.store(clock::ticks(), Ordering::Relaxed);
        handle
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_pings_rarely_is_slow_also_right_after_its_ping() {
        pass_start_of_ticks().await;
        let handles = [connect("quick"), connect("till"), connect("till")];
        assert!(slow_clients(&handles).is_empty(), "nothing is known of a new connection");

        for _ in 0..6 {
            advance(Duration::from_secs(2)).await;
            handles[0].note_ping("go");
        }
        handles[1].note_ping("go");

        let names = [("till (go at 10.0.0.7)".to_owned(), 2)].into();
        assert_eq!(slow_clients(&handles), SlowClients { count: 2, names });
    }

    #[tokio::test(start_paused = true)]
    async fn all_slow_clients_are_counted_but_the_names_are_limited() {
        pass_start_of_ticks().await;
        let handles: Vec<_> = (10..90).map(|number| connect(&number.to_string().repeat(100))).collect();

        advance(Duration::from_secs(11)).await;

        let slow = slow_clients(&handles);
        assert_eq!((slow.count, slow.names.len()), (80, SLOW_NAMES_MAX));
        assert!(slow.names.keys().all(|name| name.len() < 2 * CHARS_MAX));
    }
}
