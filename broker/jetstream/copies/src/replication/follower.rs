//! The task on a standby's leader that subscribes to the origin and stores its updates.

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::feed::{seed, standby};
use levee_broker_core::mirror::Puller;
use levee_broker_core::stream::mirror::Origin;
use levee_meta::local_api::LocalApi;
use levee_meta::server::Server;
use levee_protocol::api::site::Lag;
use levee_protocol::api::{ApiError, StreamSource, StreamSourceInfo};
use levee_protocol::feed::{Runs, StandbyPosition};
use levee_protocol::mirror::{FetchRequest, Reader};
use levee_replica::stream::ingest::StandbySeqs;
use levee_replica::stream::replicas::Replicas;
use levee_replica::stream::{Replica, StreamHost};
use levee_runtime::blocking::run_blocking;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::mirror::feed::{Failed, Feed, RemoteOrigin};
use crate::replication::Replicator;
use crate::replication::origin_loss::LossRecorder;
use crate::replication::store::{Overdraft, store};

/// How often, and how far apart, an origin is told that its standby is gone.
const LEAVE_ATTEMPTS: u32 = 20;
const LEAVE_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Follower {
    host: Weak<StreamHost>,
    api: LocalApi,
    /// The standby's name.
    name: String,
    source: StreamSource,
    origin: RemoteOrigin,
    /// Keeps the lag, the last error and the backoff.
    puller: Mutex<Puller>,
    /// The origin has another leader, or the old one has started over.
    leader_changed: Notify,
    overdraft: Overdraft,
    pub(super) origin_loss: LossRecorder,
}

impl Follower {
    pub(super) fn new(replicator: &Replicator, replica: &Replica, site: &str, source: &StreamSource) -> Self {
        let assignment = replica.assignment();
        Self {
            host: Arc::downgrade(&replicator.host),
            api: replicator.api.clone(),
            name: assignment.config.name.clone(),
            source: source.clone(),
            origin: RemoteOrigin::new(site, &assignment.account, source),
            puller: Mutex::new(Puller::of_mirror(source, 0)),
            leader_changed: Notify::new(),
            overdraft: Overdraft::default(),
            origin_loss: LossRecorder::default(),
        }
    }

    pub(super) fn source(&self) -> &StreamSource {
        &self.source
    }

    /// Follows the origin until it is dropped.
    pub(super) async fn run(self: Arc<Self>, host: Arc<StreamHost>, replica: Arc<Replica>) {
        let mut connected = host.server.links().connected();
        loop {
            connected.mark_unchanged();
            let error =
                self.follow(&host, &replica).await.filter(|error| *error != ApiError::not_available());
            self.origin_loss.on_failure(error.as_ref());
            let pause = {
                let mut puller = self.puller.lock();
                if let Some(error) = error.as_ref().filter(|error| puller.is_new_error(error)) {
                    tracing::warn!("standby '{}' can't follow its origin: {}", self.name, error.description);
                }
                puller.on_failure(&Origin::default(), error).to_std()
            };
            // All are cancel safe.
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.leader_changed.notified() => {}
                Ok(()) = connected.changed() => {}
            }
        }
    }

    /// Stores the updates of one feed, and returns why it ended.
    async fn follow(&self, host: &StreamHost, replica: &Replica) -> Failed {
        loop {
            let (position, witness) = position(host.replicas(), replica)?;
            let request = FetchRequest { witness, ..self.request(false) };
            // A feed from a server that has died fails only when its link times out, so the new leader announces itself.
            let subscribed = tokio::select! {
                subscribed = self.origin.subscribe(&host.server, request, Some(position)) => subscribed,
                () = self.leader_changed.notified() => continue,
            };
            let stored = match subscribed.inspect(|_| self.origin_loss.on_subscribed()) {
                Ok(feed) => self.store_updates(host, replica, feed).await,
                Err(failed) => Err(failed),
            };
            if let Err(failed) = stored {
                return failed;
            }
        }
    }

    /// Returns without an error when the origin has a new leader.
    async fn store_updates(
        &self,
        host: &StreamHost,
        replica: &Replica,
        mut feed: Feed,
    ) -> Result<(), Failed> {
        loop {
            // Both are cancel safe.
            let update = tokio::select! {
                update = feed.next() => update?,
                () = self.leader_changed.notified() => return Ok(()),
            };
            self.puller.lock().on_response(&update.answer, host.server.clock().now());
            store(host, &self.api, replica, update, Some(&self.overdraft)).await?;
            self.puller.lock().on_stored();
            let (stored, seqs) = replica.read(|machine, _| {
                let (kept, transactions) =
                    (machine.site().promotion_point(), machine.site().confirmed_transactions());
                let seqs = standby::confirmed_seq(machine).map(|confirmed| StandbySeqs {
                    kept,
                    confirmed,
                    transactions,
                });
                (machine.last_seq().0, seqs)
            });
            feed.confirm(stored, seqs.ok_or(None)?).await;
        }
    }

    fn request(&self, leaves: bool) -> FetchRequest {
        let reader = Reader { stream: self.name.clone(), mirrors: true, leaves, ..Reader::default() };
        FetchRequest { reader: Some(reader), ..FetchRequest::default() }
    }

    /// The origin is led by this server from now on.
    pub(super) fn on_origin_leader(&self, server: &str) {
        if self.origin.set_leader(server) {
            self.leader_changed.notify_one();
        }
    }

    /// Tells the origin that it has this standby no longer.
    pub(super) fn leave(self: Arc<Self>) {
        tasks::spawn("leave an origin", async move {
            for _ in 0..LEAVE_ATTEMPTS {
                let Some(host) = self.host.upgrade() else { return };
                let position = Some(StandbyPosition::default());
                if self.origin.subscribe(&host.server, self.request(true), position).await.is_ok() {
                    return;
                }
                drop(host);
                tokio::time::sleep(LEAVE_PAUSE).await;
            }
        });
    }

    pub(super) fn describe(&self, server: &Server) -> StreamSourceInfo {
        let standing = self.puller.lock().status(server.clock().now());
        crate::mirror::with_status(&self.source, standing)
    }

    pub(super) fn lag(&self, server: &Server) -> Lag {
        self.origin.lag(&self.describe(server))
    }
}

/// What the standby has and what its seed can give, and its [last term](standby::last_term). `None` once it is promoted.
fn position(replicas: &Replicas, replica: &Replica) -> Option<(StandbyPosition, i64)> {
    let (position, term) = replica.read_messages(|machine, view| {
        standby::confirmed_seq(machine)?;
        let newest = standby::newest(machine, view);
        let position = StandbyPosition { newest, ..standby::position(machine, Runs::default()) };
        Some((position, standby::last_term(machine)))
    })?;
    let seeded = replica.assignment().seed.and_then(|seed| {
        let stream = replicas.get(seed.group)?;
        Some(run_blocking(|| {
            stream.read(|machine, _| seed::available(machine, position.last_seq, seed.through))
        }))
    });
    Some((StandbyPosition { seeded: seeded.unwrap_or_default(), ..position }, term))
}
