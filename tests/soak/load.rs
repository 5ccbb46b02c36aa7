//! All clients of the soak. They record what they see and leave the judgment to the checker.
//!
//! The load is light, except for a rush around each fault: defects come from requests that are in flight then.

mod churn;
mod events;
mod flow;
mod kafka;
mod keys;
mod ledger;
mod mqtt;
mod visits;
mod writer;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, TryStreamExt as _};
use levee_tests::mqtt::Qos;
use levee_tests::sites::Side;
use levee_tests::webhook::Webhook;
use tokio::sync::{oneshot, watch};

pub(crate) use self::kafka::find_coordinator;
pub(crate) use self::mqtt::subscribe;
pub(crate) use self::writer::ID_HEADER;
use self::writer::Writer;
use crate::application::{ACCOUNTS, Application, PARTITIONS, VISIT_PARTITIONS, VISITS, WORKER};
use crate::history::{Delivery, History, Name};
use crate::route::Route;

/// What the clients share with each other and with the operator.
pub(crate) struct Load {
    route: Route,
    history: Mutex<History>,
    phase: watch::Sender<Phase>,
    writers: AtomicUsize,
    /// The number of writers that have finished the round.
    finished: watch::Sender<usize>,
    /// Held while a temporary stream exists.
    pub(crate) churn: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, Default)]
struct Phase {
    round: u64,
    is_ending: bool,
    rush_until: Duration,
}

impl Load {
    pub(crate) fn new(route: &Route) -> Arc<Self> {
        Arc::new(Self {
            route: route.with_fallback(),
            history: Mutex::default(),
            phase: watch::Sender::default(),
            writers: AtomicUsize::new(0),
            finished: watch::Sender::default(),
            churn: tokio::sync::Mutex::default(),
        })
    }

    /// Runs the clients until one fails or this future is dropped. They get a thread, because injecting a fault can block.
    pub(crate) async fn run(self: Arc<Self>, application: Application, webhook: Webhook) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (mut report, failure) = oneshot::channel();
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    failed = self.clients(&application, &webhook) => drop(report.send(failed)),
                    () = report.closed() => {}
                }
            });
        });
        failure.await.context("a client has panicked")?
    }

    async fn clients(&self, application: &Application, webhook: &Webhook) -> Result<()> {
        let writer = |stream, name: &str| Writer::new(self, application.name(stream), name);
        let mut clients = vec![
            flow::produce(writer("JOBS", "job"), "jobs.new").boxed_local(),
            flow::produce(writer("EVENTS", "note"), "events.new").boxed_local(),
            flow::produce(writer("ORDERS", "refund"), "orders.refund").boxed_local(),
            flow::count(writer("HITS", "hit")).boxed_local(),
            flow::schedule(writer("TIMERS", "timer")).boxed_local(),
            ledger::append(writer("LEDGER", "entry")).boxed_local(),
            ledger::append_batches(writer("LEDGER", "transfer")).boxed_local(),
            keys::overwrite(writer("KV_settings", "value")).boxed_local(),
            keys::replace_objects(writer("OBJ_files", "part")).boxed_local(),
            events::send(writer("BUS_shop", "sale")).boxed_local(),
            events::receive(self, application.name("BUS_shop"), webhook).boxed_local(),
            mqtt::publish(writer("$MQTT_messages", "qos1"), Qos::AtLeastOnce).boxed_local(),
            mqtt::publish(writer("$MQTT_messages", "qos2"), Qos::ExactlyOnce).boxed_local(),
            mqtt::receive(self, application.name("$MQTT_messages")).boxed_local(),
            churn::streams(self).boxed_local(),
            churn::connections(&self.route, application.name("ORDERS")).boxed_local(),
        ];
        for account in ACCOUNTS {
            let writer = Writer::new(self, Name { account, stream: "ORDERS" }, &format!("{account}-order"));
            clients.push(flow::produce(writer, "orders.new").boxed_local());
        }
        for (index, stream) in (0..).zip(PARTITIONS) {
            clients.push(
                kafka::produce(Writer::new(self, stream, &format!("click{index}")), index).boxed_local(),
            );
            clients.push(kafka::consume(self, stream, index).boxed_local());
        }
        for (index, (stream, subject)) in VISIT_PARTITIONS.into_iter().enumerate() {
            let writer = Writer::new(self, Name { stream, ..VISITS }, &format!("visit{index}"));
            clients.push(visits::produce(writer, index, subject).boxed_local());
        }
        clients.push(visits::work(self).boxed_local());
        for rule in application.rules.iter().filter(|rule| rule.consumers == [WORKER]) {
            clients.push(flow::work(self, rule.name).boxed_local());
        }
        clients.into_iter().collect::<FuturesUnordered<_>>().try_collect().await
    }

    pub(crate) fn begin_round(&self) {
        self.finished.send_replace(0);
        self.phase.send_modify(|phase| *phase = Phase { round: phase.round + 1, ..Phase::default() });
    }

    /// Makes the writers hurry for some time.
    pub(crate) fn rush(&self, length: Duration) {
        self.phase.send_modify(|phase| phase.rush_until = self.route.now() + length);
    }

    /// Waits until every writer has made one more write, and stopped.
    pub(crate) async fn end_round(&self) -> Result<()> {
        self.phase.send_modify(|phase| phase.is_ending = true);
        let are_all = |count: &usize| *count > 0 && *count == self.writers.load(Ordering::Relaxed);
        self.finished.subscribe().wait_for(are_all).await?;
        Ok(())
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_delivery(&self, site: Side, stream: Name, id: &str, seq: Option<u64>, payload: &[u8]) {
        let (id, payload, mut history) = (id.to_owned(), Bytes::copy_from_slice(payload), self.history());
        history.deliveries.push(Delivery { stream, id, seq, payload, received: self.route.moment(site) });
    }

    fn record_confirmation(&self, site: Side, id: &str) {
        self.history().confirmed.entry(id.to_owned()).or_insert_with(|| self.route.moment(site));
    }
}
