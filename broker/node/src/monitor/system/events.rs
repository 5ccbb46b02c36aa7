//! The heartbeats and events that a node publishes in the system account. None is built without a subscriber or importer.

use std::sync::Arc;
use std::time::Duration;

use levee_frontend::nats::{ConnectionObserver, ConnectionView};
use levee_protocol::ids::AccountName;
use levee_router::MessageRef;
use levee_router::outbound::TrafficCount;
use levee_runtime::nuid;
use serde_json::{Value, json};

use super::System;
use crate::monitor::http::{Parameters, Report};

/// The interval of heartbeats doubles from the first value to the second, so that a new server is noticed soon.
const HEARTBEAT_FIRST: Duration = Duration::from_millis(250);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Changed connection counts are published this often, because counting visits every connection.
const COUNTS_INTERVAL: Duration = Duration::from_secs(1);
/// Unchanged counts above zero are repeated after this many intervals.
const COUNTS_REPEAT_AFTER: u64 = 30;
const ID_CHARS: usize = 22;

/// Publishes `STATSZ` until dropped.
pub(super) async fn send_heartbeats(system: Arc<System>) {
    let mut interval = HEARTBEAT_FIRST;
    loop {
        tokio::time::sleep(interval).await;
        interval = (interval * 2).min(HEARTBEAT_INTERVAL);
        if system.is_wanted(&system.server_subject("STATSZ")) {
            in_background(&system, System::send_heartbeat).await;
        }
    }
}

/// Publishes the connection counts of accounts until dropped.
pub(super) async fn send_connection_counts(system: Arc<System>) {
    for round in 1_u64.. {
        tokio::time::sleep(COUNTS_INTERVAL).await;
        let mut accounts = std::mem::take(&mut *system.changed_accounts.lock());
        if round % COUNTS_REPEAT_AFTER == 0 {
            let connected = system.monitor.sessions.totals_by_account().into_iter();
            let connected =
                connected.filter(|(_, totals)| totals.connections > 0).map(|(account, _)| account);
            accounts.extend(connected.filter(|account| system.are_counts_wanted(account)));
        }
        if !accounts.is_empty() {
            let names = accounts.iter().map(AccountName::as_str).collect::<Vec<_>>().join(" ");
            in_background(&system, move |system| system.send_counts(&names)).await;
        }
    }
}

/// Runs work that builds a report on a blocking thread.
async fn in_background(system: &Arc<System>, work: impl FnOnce(&System) + Send + 'static) {
    let system = Arc::clone(system);
    // The panic hook logs a failure.
    let _ = tokio::task::spawn_blocking(move || work(&system)).await;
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
    pub(super) fn heartbeat(&self) -> Option<Value> {
        let stats = self.reports.report(Report::Statsz, &Parameters::default()).ok()?;
        Some(json!({ "server": self.server(), "statsz": stats }))
    }

    pub(super) fn send_heartbeat(&self) {
        if let Some(heartbeat) = self.heartbeat() {
            self.publish(&self.server_subject("STATSZ"), || heartbeat);
        }
    }

    /// The `account_connections` events of the accounts in a list that is separated by spaces.
    pub(super) fn connection_counts(&self, accounts: &str) -> Vec<Value> {
        let mut parameters = Parameters::default();
        parameters.set("acc", accounts);
        parameters.set("unused", "true");
        let mut report = self.reports.report(Report::Accstatz, &parameters).unwrap_or_default();
        let Value::Array(counts) = report["account_statz"].take() else { return Vec::new() };
        counts.into_iter().map(|count| self.event("account_connections", count)).collect()
    }

    fn send_counts(&self, accounts: &str) {
        for event in self.connection_counts(accounts) {
            for subject in count_subjects(event["acc"].as_str().unwrap_or_default()) {
                self.publish(&subject, || event.clone());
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

    /// A `client_disconnect` event. Its counters are from the client's point of view.
    fn disconnect_event(&self, connection: &ConnectionView, user: &str) -> Value {
        let count = |traffic: TrafficCount| json!({ "msgs": traffic.msgs, "bytes": traffic.bytes });
        let mut client = describe(connection, user);
        client["stop"] = json!(connection.stopped);
        if let Some(rtt) = connection.round_trip {
            client["rtt"] = json!(u64::try_from(rtt.as_nanos()).unwrap_or(u64::MAX));
        }
        let (sent, received) = (count(connection.received), count(connection.sent));
        let fields =
            json!({ "client": client, "sent": sent, "received": received, "reason": connection.reason });
        self.event("client_disconnect", fields)
    }

    /// Adds the fields that all typed events have.
    fn event(&self, kind: &str, mut fields: Value) -> Value {
        fields["type"] = json!(format!("io.nats.server.advisory.v1.{kind}"));
        fields["id"] = json!(nuid::generate(ID_CHARS));
        fields["timestamp"] = json!(self.monitor.clock.now());
        fields["server"] = self.server();
        fields
    }

    fn server_subject(&self, event: &str) -> String {
        format!("$SYS.SERVER.{}.{event}", self.monitor.id)
    }

    /// Whether the event has a subscriber, or an importing account, whose streams may capture it.
    fn is_wanted(&self, subject: &str) -> bool {
        let (table, subject) = (self.router().account(&self.account), subject.as_bytes());
        table.has_interest(subject) || table.any_crossing(subject, &|_, _| true)
    }

    fn publish(&self, subject: &str, event: impl FnOnce() -> Value) {
        if self.is_wanted(subject) {
            let (subject, payload) = (subject.as_bytes(), event().to_string().into_bytes());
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
            self.event("client_connect", json!({ "client": describe(connection, user) }))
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

/// The `client` object of an event.
fn describe(connection: &ConnectionView, user: &str) -> Value {
    let client = &connection.client;
    let mut out = json!({
        "start": connection.started,
        "host": connection.remote.ip().to_canonical(),
        "id": connection.cid,
        "acc": client.account,
        "name_tag": client.account,
        "kind": "Client",
        "client_type": connection.kind.name(),
    });
    for (name, text) in
        [("user", user), ("name", &client.name), ("lang", &client.lang), ("ver", &client.version)]
    {
        if !text.is_empty() {
            out[name] = json!(text);
        }
    }
    out
}
