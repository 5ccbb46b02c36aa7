//! What the clients have seen, and the checker that compares it with what the active site has.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use levee_tests::sites::{Route, contents};
use levee_tests::wait::{PATIENCE, wait_until};

use super::streams::is_poison;

/// How many messages a finding lists.
const SHOWN_MAX: usize = 8;

/// Something that a client saw happen to a message.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Seen {
    JobAcknowledged,
    JobDone,
    OrderAcknowledged,
    EventAcknowledged,
    EventDelivered,
    Qos1Acknowledged,
    Qos1Delivered,
    Qos2Acknowledged,
    Qos2Delivered,
}

impl Seen {
    const ALL: [Self; 9] = [
        Self::JobAcknowledged,
        Self::JobDone,
        Self::OrderAcknowledged,
        Self::EventAcknowledged,
        Self::EventDelivered,
        Self::Qos1Acknowledged,
        Self::Qos1Delivered,
        Self::Qos2Acknowledged,
        Self::Qos2Delivered,
    ];
}

/// What may have happened twice. A message id is never stored twice.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Duplicates {
    /// Only what is promised at least once: deliveries to the webhook, with QoS 1, and of jobs without a confirmed ack.
    None,
    /// An unplanned promotion loses the last acks, so any delivery can be repeated, and with it a dead letter.
    OfDeliveries,
}

/// The payloads of messages, which are unique, in the order in which they were seen.
#[derive(Default)]
pub(super) struct Ledger {
    seen: RefCell<BTreeMap<Seen, Vec<String>>>,
    /// Jobs that were delivered after the server had confirmed their ack.
    pub(super) redelivered: RefCell<Vec<String>>,
}

impl Ledger {
    pub(super) fn record(&self, seen: Seen, payload: &str) {
        self.seen.borrow_mut().entry(seen).or_default().push(payload.to_owned());
    }

    pub(super) fn counts(&self) -> Vec<(String, u64)> {
        let all = self.seen.borrow();
        Seen::ALL.map(|seen| (format!("{seen:?}"), all.get(&seen).map_or(0, Vec::len) as u64)).into()
    }

    fn payloads(&self, seen: Seen) -> Vec<String> {
        self.seen.borrow().get(&seen).cloned().unwrap_or_default()
    }

    /// Waits until everything that has been acknowledged by now is where it belongs. The load may go on.
    pub(super) async fn check(&self, route: &Route, duplicates: Duplicates) -> Result<()> {
        println!("{:?}", self.counts());
        let jobs = self.payloads(Seen::JobAcknowledged);
        let (poison, sound): (Vec<_>, Vec<_>) = jobs.iter().cloned().partition(|job| is_poison(job));
        let (orders, events) =
            (self.payloads(Seen::OrderAcknowledged), self.payloads(Seen::EventAcknowledged));
        let (qos1, qos2) = (self.payloads(Seen::Qos1Acknowledged), self.payloads(Seen::Qos2Acknowledged));
        let stored = [
            ("ARCHIVE", &jobs),
            ("DEAD", &poison),
            ("ORDERS", &orders),
            ("AUDIT", &orders),
            ("BUS_shop", &events),
        ];
        let delivered = [
            (Seen::JobDone, &sound),
            (Seen::EventDelivered, &events),
            (Seen::Qos1Delivered, &qos1),
            (Seen::Qos2Delivered, &qos2),
        ];

        let mut last = Findings::default();
        let waited = wait_until("nothing is lost or duplicated", PATIENCE, async || {
            let mut findings = Findings::default();
            for (stream, expected) in stored {
                let messages = contents(route.client(route.active()), stream).await?;
                let payloads: Vec<String> =
                    messages.iter().map(|message| String::from_utf8_lossy(&message.payload).into()).collect();
                findings.missing(stream, expected, &payloads);
                let ids = messages.iter().filter_map(|message| message.header("Nats-Msg-Id"));
                findings.repeated(&format!("message ids in {stream}"), ids);
                if duplicates == Duplicates::None || stream != "DEAD" {
                    findings.repeated(stream, payloads.iter().map(String::as_str));
                }
            }
            for (seen, expected) in delivered {
                findings.missing(&format!("{seen:?}"), expected, &self.payloads(seen));
            }
            if duplicates == Duplicates::None {
                findings
                    .repeated("Qos2Delivered", self.payloads(Seen::Qos2Delivered).iter().map(String::as_str));
                findings.add("redelivered after a confirmed ack", self.redelivered.borrow().iter());
            }
            last = findings;
            Ok(last.0.is_empty().then_some(()))
        })
        .await;
        ensure!(last.0.is_empty(), "the checker found:\n{}", last.0.join("\n"));
        waited
    }
}

#[derive(Default)]
struct Findings(Vec<String>);

impl Findings {
    fn missing(&mut self, place: &str, expected: &[String], found: &[String]) {
        let found: BTreeSet<&String> = found.iter().collect();
        self.add(&format!("missing in {place}"), expected.iter().filter(|one| !found.contains(one)));
    }

    fn repeated<'a>(&mut self, place: &str, found: impl Iterator<Item = &'a str>) {
        let mut distinct = BTreeSet::new();
        self.add(&format!("twice in {place}"), found.filter(|one| !distinct.insert(*one)));
    }

    fn add(&mut self, what: &str, messages: impl Iterator<Item = impl AsRef<str>>) {
        let messages: Vec<String> = messages.map(|one| one.as_ref().to_owned()).collect();
        if !messages.is_empty() {
            let shown = &messages[..messages.len().min(SHOWN_MAX)];
            self.0.push(format!("{} {what}: {shown:?}", messages.len()));
        }
    }
}
