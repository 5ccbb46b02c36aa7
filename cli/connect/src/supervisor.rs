//! Runs one connector while this instance holds its lease, and restarts it with backoff after any failure but a gap.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::kv;
use futures::future::BoxFuture;
use levee_runtime::backoff::Backoff;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::{self, Key};
use crate::config::{Connector, Kind, Settings};
use crate::context::{Context, stopped};
use crate::gap::Gap;
use crate::lease::Lease;
use crate::nats::Nats;
use crate::postgres::notify::Listener;
use crate::raw::OpenInbox;
use crate::status::Status;
use crate::{kafka, postgres, redis_stream};

/// The pauses between the attempts of a connector, and of its writes.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// How long a stopping connector may take to finish its batch.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A failure after this long starts the backoff anew.
const STABLE_AFTER: Duration = Duration::from_secs(30);
const GAP_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Supervisor {
    pub(crate) connector: Connector,
    pub(crate) settings: Settings,
    pub(crate) nats: Arc<Nats>,
    pub(crate) open_inbox: Option<Arc<OpenInbox>>,
    pub(crate) instance: String,
    pub(crate) status: Arc<Status>,
    pub(crate) stopping: watch::Receiver<bool>,
    /// That of a `postgres_notify`. It outlasts a run and a lease, until another instance takes over.
    pub(crate) listener: Mutex<Option<Listener>>,
}

impl Supervisor {
    /// Returns when the process is stopping.
    ///
    /// Boxed, because the body of an `async fn` is compiled in the crate that awaits it, and this one includes all connectors.
    pub(crate) fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.retry(|| self.hold_lease()).await })
    }

    async fn retry<F: Future<Output = anyhow::Result<()>>>(&self, attempt: impl Fn() -> F) {
        let mut backoff = BACKOFF;
        loop {
            let started = Instant::now();
            let Err(error) = attempt().await else { return };
            self.status.fail(&error);
            if started.elapsed() > STABLE_AFTER {
                backoff = BACKOFF;
            }
            if timeout(backoff.next_jittered(), stopped(&self.stopping)).await.is_ok() {
                return;
            }
        }
    }

    async fn hold_lease(&self) -> anyhow::Result<()> {
        let (store, mut lease) = tokio::select! {
            acquired = self.acquire_lease() => acquired?,
            () = stopped(&self.stopping) => return Ok(()),
        };
        self.status.lease_acquired();
        let expiry = lease.expiry();
        let stop_timeout = async {
            stopped(&self.stopping).await;
            sleep(STOP_TIMEOUT).await;
        };
        // A connector may be canceled at any point, as by a crash.
        let outcome = tokio::select! {
            biased;
            lost = lease.keep() => lost.map(drop),
            () = self.retry(|| self.run_connector(&store, &expiry)) => Ok(()),
            () = stop_timeout => {
                tracing::warn!("connector {}: stopped before its batch was complete", self.connector.name);
                Ok(())
            }
        };
        self.status.lease_ended();
        outcome?;
        lease.release().await;
        Ok(())
    }

    async fn acquire_lease(&self) -> anyhow::Result<(kv::Store, Lease)> {
        let client = self.nats.connect(&self.connector.name, "lease").await?;
        let store = bucket::open(&client, &self.settings).await?;
        let key = Key::new(store.clone(), format!("lease.{}", self.connector.name));
        let mut listener = self.listener.lock().await;
        // The other instance receives the same notifications.
        let on_handover = || *listener = None;
        Ok((
            store,
            Lease::acquire(key, &self.instance, self.settings.lease, &self.status, on_handover).await?,
        ))
    }

    async fn run_connector(
        &self,
        store: &kv::Store,
        expiry: &watch::Receiver<Instant>,
    ) -> anyhow::Result<()> {
        let name = &self.connector.name;
        let mut position = Key::position(store.clone(), name);
        while !*self.stopping.borrow() {
            match Gap::read(&mut position).await? {
                Some(gap) if gap.is_expiry && self.connector.kind.accepts_expiry() => {
                    let accepted = gap.accept(&mut position).await?;
                    tracing::warn!("connector {name}: {accepted}");
                }
                Some(gap) => {
                    self.status.stopped_at_gap(&gap.advice(name));
                    let _ = timeout(GAP_POLL_INTERVAL, stopped(&self.stopping)).await;
                }
                None => {
                    self.status.has_no_gap();
                    if let Err(error) = self.run_from(&mut position, expiry).await {
                        error.downcast::<Gap>()?.save(&mut position).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn run_from(&self, position: &mut Key, expiry: &watch::Receiver<Instant>) -> anyhow::Result<()> {
        let cx = Context {
            connector: &self.connector,
            settings: &self.settings,
            status: &self.status,
            client: self.nats.connect(&self.connector.name, "data").await?,
            open_inbox: self.open_inbox.as_deref(),
            stopping: self.stopping.clone(),
            lease_expiry: expiry.clone(),
        };
        match &self.connector.kind {
            Kind::KafkaSource(spec, mapping) => kafka::source::run(&cx, spec, mapping, position).await,
            Kind::KafkaSink(spec) => kafka::sink::run(&cx, spec, position).await,
            Kind::PostgresOutbox(spec, mapping) => postgres::outbox::run(&cx, spec, mapping, position).await,
            Kind::PostgresNotify(spec, mapping) => {
                postgres::notify::run(&cx, spec, mapping, &mut *self.listener.lock().await).await
            }
            Kind::RedisStream(spec, mapping) => redis_stream::run(&cx, spec, mapping, position).await,
        }
    }
}
