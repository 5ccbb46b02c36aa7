//! The heartbeats and events that a node publishes in the system account. None is built without a subscriber or importer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_frontend::nats::{ConnectionObserver, ConnectionView};
use levee_protocol::ids::AccountName;
use levee_reports::encode;
use levee_reports::events::{Client, ClosedClient, Connect, Disconnect, Event, EventBody};
use levee_reports::system::Heartbeat;
use levee_router::{ConnectionKind, MessageRef};
use levee_runtime::backoff::Backoff;
use levee_runtime::{nuid, tasks};
use serde::Serialize;

use super::System;
use crate::http::nanos;
use crate::traffic;

/// The interval of heartbeats doubles from the first value to the second, so that a new server is noticed soon.
const HEARTBEAT_INTERVALS: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// Changed connection counts are published this often, because counting visits every connection.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);
/// Unchanged counts above zero are repeated after this many intervals.
const COUNTS_REPEAT_AFTER: u64 = 30;
const ID_CHARS: usize = 22;

/// Publishes `STATSZ` until dropped.
pub(super) async fn send_heartbeats(system: Arc<System>) {
    let mut intervals = HEARTBEAT_INTERVALS;
    loop {
        tokio::time::sleep(intervals.next_delay()).await;
        if system.is_wanted(&system.server_subject("STATSZ")) {
            in_background(&system, System::send_heartbeat).await;
        }
    }
}

/// Publishes the connection counts of accounts until dropped.
pub(super) async fn send_connection_counts(system: Arc<System>) {
    for round in 1..=u64::MAX {
        tokio::time::sleep(COUNTS_INTERVAL).await;
        let mut accounts = std::mem::take(&mut *system.changed_accounts.lock());
        if round % COUNTS_REPEAT_AFTER == 0 {
            let connected = system.monitor.sessions.totals_by_account().into_iter();
            let connected =
                connected.filter(|(_, totals)| totals.connections > 0).map(|(account, _)| account);
            accounts.extend(connected.filter(|account| system.are_counts_wanted(account)));
        }
        if !accounts.is_empty() {
            in_background(&system, move |system| system.send_counts(&accounts)).await;
        }
    }
}

/// Runs work that builds a report on a blocking thread.
async fn in_background(system: &Arc<System>, work: impl FnOnce(&System) + Send + 'static) {
    let system = Arc::clone(system);
    // The panic hook logs a failure.
    let _ = tasks::offload(move || work(&system)).await;
}

impl System {
    /// Reports that this server has entered lame duck mode.
    pub fn announce_lame_duck(&self) {
        self.publish(&self.server_subject("LAMEDUCK"), || self.server());
    }

    /// Reports that this server shuts down.
    pub fn announce_shutdown(&self) {
        self.publish(&self.server_subject("SHUTDOWN"), || self.server());
    }

    /// The body of a heartbeat, which also answers a ping.
    pub(super) fn heartbeat(&self) -> Heartbeat {
        Heartbeat { statsz: self.reports.statsz(), server: self.server() }
    }

    pub(super) fn send_heartbeat(&self) {
        let subject = self.server_subject("STATSZ");
        self.publish(&subject, || self.heartbeat());
        // A new nats-server cluster counts this server as a member of its meta group until it reports no JetStream. It ignores
        // the heartbeats of other domains.
        self.router().send_heartbeat_to_nats_servers(&self.account, subject.as_bytes(), || {
            let Heartbeat { mut server, mut statsz } = self.heartbeat();
            (server.jetstream, server.flags, server.domain, statsz.jetstream) =
                (false, 0, String::new(), None);
            encode(&Heartbeat { server, statsz }).into_bytes()
        });
    }

    fn send_counts(&self, accounts: &BTreeSet<AccountName>) {
        let names: Vec<&str> = accounts.iter().map(AccountName::as_str).collect();
        for stats in self.reports.account_stats(&names) {
            let event = self.event(stats);
            for subject in count_subjects(&event.body.acc) {
                self.publish(&subject, || &event);
            }
        }
    }

    fn are_counts_wanted(&self, account: &AccountName) -> bool {
        count_subjects(account.as_str()).iter().any(|subject| self.is_wanted(subject))
    }

    fn note_changed_count(&self, account: &AccountName) {
        if self.are_counts_wanted(account) {
            self.changed_accounts.lock().insert(account.clone());
        }
    }

    fn disconnect_event(&self, connection: &ConnectionView, user: &str) -> Event<Disconnect> {
        let (stop, rtt) = (connection.stopped, connection.round_trip.map(nanos));
        self.event(Disconnect {
            client: ClosedClient { client: describe(connection, user), stop, rtt },
            sent: traffic(connection.received),
            received: traffic(connection.sent),
            reason: connection.reason.map(str::to_owned),
        })
    }

    pub(super) fn event<T: EventBody>(&self, body: T) -> Event<T> {
        Event {
            body,
            kind: T::KIND.to_owned(),
            id: nuid::generate(ID_CHARS),
            timestamp: self.monitor.clock.now(),
            server: self.server(),
        }
    }

    fn server_subject(&self, event: &str) -> String {
        format!("$SYS.SERVER.{}.{event}", self.monitor.id)
    }

    /// Whether the event has a subscriber, or an importing account, whose streams may capture it.
    fn is_wanted(&self, subject: &str) -> bool {
        let (table, subject) = (self.router().account(&self.account), subject.as_bytes());
        table.has_interest(subject) || table.any_crossing(subject, &|_, _| true)
    }

    fn publish<T: Serialize>(&self, subject: &str, event: impl FnOnce() -> T) {
        if self.is_wanted(subject) {
            let (subject, payload) = (subject.as_bytes(), encode(&event()).into_bytes());
            self.router().publish_one(
                &self.account,
                MessageRef { subject, payload: &payload, ..MessageRef::default() },
            );
        }
    }
}

impl ConnectionObserver for System {
    fn connected(&self, connection: &ConnectionView) {
        let (account, user) = (&connection.client.account, &connection.client.user);
        self.publish(&format!("$SYS.ACCOUNT.{account}.CONNECT"), || {
            self.event(Connect { client: describe(connection, user) })
        });
        self.note_changed_count(account);
    }

    fn disconnected(&self, connection: &ConnectionView) {
        let (account, user) = (&connection.client.account, &connection.client.user);
        self.publish(&format!("$SYS.ACCOUNT.{account}.DISCONNECT"), || {
            self.disconnect_event(connection, user)
        });
        self.note_changed_count(account);
    }

    fn authentication_failed(&self, connection: &ConnectionView, user: &str) {
        self.publish(&self.server_subject("CLIENT.AUTH.ERR"), || self.disconnect_event(connection, user));
    }
}

/// The subject of an account's connection count, and its older form.
fn count_subjects(account: &str) -> [String; 2] {
    [format!("$SYS.ACCOUNT.{account}.SERVER.CONNS"), format!("$SYS.SERVER.ACCOUNT.{account}.CONNS")]
}

fn describe(connection: &ConnectionView, user: &str) -> Client {
    let client = &connection.client;
    Client {
        start: connection.started,
        host: connection.remote.ip().to_canonical().to_string(),
        id: connection.cid,
        acc: client.account.to_string(),
        name_tag: client.account.to_string(),
        kind: "Client".to_owned(),
        client_type: connection.kind.name().to_owned(),
        user: user.to_owned(),
        name: client.name.clone(),
        lang: client.lang.clone(),
        ver: client.version.clone(),
        client_id: if connection.kind == ConnectionKind::Mqtt { client.name.clone() } else { String::new() },
    }
}
