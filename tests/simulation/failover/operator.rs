//! Sends the requests of `levee site protect`, `switchover`, `promote` and `rejoin`, each until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::site::{
    FenceRequest, InfoRequest, PromoteRequest, RejoinRequest, Replication, Role, SYNC_SITE_KEY,
    standby_config,
};
use levee_protocol::api::{AckPolicy, Call, ConsumerConfig, ConsumerInfo, GetRequest, StreamConfig, call};
use levee_protocol::time::Nanos;

use super::clients::{Clients, SUBJECTS};
use super::{Application, KEYS, ORDERS, WORKER};
use crate::connection::Client;
use crate::consumers;
use crate::host::Site;
use crate::plan::Feature;
use crate::rng::Rng;

/// The orders that are sent around a fence.
const BURST: usize = 12;

impl Application {
    /// Creates the streams in the east, and their standbys in the west.
    pub(super) async fn protect(&self) -> Result<(), String> {
        let (clients, mut rng) = self.connect();
        let replicas = i32::try_from(self.world.plan.servers(Site::West)).expect("a few");
        for config in &self.streams {
            let origin = clients.at(Site::East).require(&call::stream_create(config)).await?.config;
            clients
                .at(Site::West)
                .require(&call::stream_create(&standby_config(&origin, Site::East.name(), replicas)))
                .await?;
        }
        clients.at(Site::East).require(&create_consumer(WORKER)).await?;
        for key in 0..if self.has(KEYS) { SUBJECTS } else { 0 } {
            self.store(&clients, KEYS, key, &mut rng).await;
        }
        synchronize(&clients, &self.streams, Site::East, self.is_synchronous()).await;
        Ok(())
    }

    pub(super) async fn operator(self: Arc<Self>) {
        let (clients, mut rng) = self.connect();
        loop {
            tokio::time::sleep(rng.millis(300, 3000)).await;
            if self.world.is_closing() {
                return;
            }
            let is_planned = !self.world.plan.has(Feature::Promotions) || rng.percent(30);
            if let Err(why) = self.fail_over(&clients, &mut rng, is_planned).await {
                return self.world.oracle.violated(why);
            }
        }
    }

    async fn fail_over(
        self: &Arc<Self>,
        clients: &Clients,
        rng: &mut Rng,
        is_planned: bool,
    ) -> Result<(), String> {
        let from = self.history.lock().active;
        let (old, new) = (clients.at(from), clients.at(from.other()));
        // A consumer is as safe as the messages that are acknowledged after its creation.
        // The second one follows while the origin is holding back further changes.
        let [earlier, latest] = [(); 2].map(|()| format!("audit{}", self.world.next_id()));
        for name in [&earlier, &latest] {
            old.poll(&create_consumer(name), |_| true).await;
        }
        self.store(clients, ORDERS, 0, rng).await;

        let partition = (!is_planned).then(|| self.world.isolate(|host| host.site == from));
        if is_planned {
            // Orders, their copies and their acks are in flight during the fence.
            let burst = async {
                let mut rng = Rng::new(rng.draw(), "burst");
                for _ in 0..BURST {
                    tokio::spawn(Arc::clone(self).order());
                    tokio::time::sleep(rng.millis(0, 30)).await;
                }
            };
            tokio::join!(burst, async {
                tokio::time::sleep(Duration::from_millis(60)).await;
                fence(clients, &self.streams, from).await;
            });
        } else {
            self.world.trace.note(format_args!("the {} is cut off", from.name()));
            // In zero-loss mode, these may still wait for their PubAcks during the rejoin.
            for _ in 0..BURST / 4 {
                tokio::spawn(Arc::clone(self).order());
            }
            tokio::time::sleep(rng.millis(0, 1000)).await;
        }
        let request = PromoteRequest { from: from.name().to_owned(), planned: is_planned };
        for StreamConfig { name, .. } in self.streams.iter().rev() {
            new.poll(&call::site_promote(name, &request), |promoted| {
                promoted.replication.role == Role::Origin
            })
            .await;
        }
        self.check_promotion(new, &latest, is_planned || self.world.plan.has(Feature::ZeroLoss)).await?;
        {
            let mut history = self.history.lock();
            (history.active, history.moves) = (from.other(), history.moves + 1);
            if !is_planned {
                history.last_unplanned = history.moves;
            }
        }
        tokio::time::sleep(rng.millis(0, 500)).await;
        drop(partition);

        let request = RejoinRequest { from: from.other().name().to_owned(), dry_run: false };
        for StreamConfig { name, .. } in &self.streams {
            let rejoined = old.poll(&call::site_rejoin(name, &request), |_| true).await;
            if is_planned && rejoined.diverged_messages > 0 {
                return Err(format!("{name} has diverged in a switchover: {rejoined:?}"));
            }
        }
        if !is_planned {
            // The old site may have acknowledged values that are set aside now.
            self.history.lock().values.clear();
        }
        synchronize(clients, &self.streams, from.other(), self.is_synchronous()).await;
        self.world.trace.count(if is_planned { "switchovers" } else { "promotions" });
        Ok(())
    }

    /// Checks the promoted streams before clients overwrite the keys.
    async fn check_promotion(&self, client: &Client, latest: &str, is_lossless: bool) -> Result<(), String> {
        for consumer in [WORKER, if is_lossless { latest } else { WORKER }] {
            client
                .insist(&call::consumer_info(ORDERS, consumer))
                .await
                .map_err(|error| format!("the promotion has lost consumer {consumer}: {error}"))?;
        }
        for key in 0..if self.has(KEYS) { SUBJECTS } else { 0 } {
            let request = GetRequest { last_by_subj: format!("keys.{key}"), ..GetRequest::default() };
            let acknowledged = self.history.lock().values.get(&request.last_by_subj).copied();
            let found = client
                .insist(&call::message_get(KEYS, &request))
                .await
                .map_err(|error| format!("the promotion has lost key {key}: {error}"))?;
            let value =
                String::from_utf8_lossy(&found.payload).split(' ').next().and_then(|word| word.parse().ok());
            if is_lossless && value < acknowledged {
                return Err(format!(
                    "the promotion has lost value {acknowledged:?} of key {key}, which has {value:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Fences the origins, and waits until their standbys have everything.
pub(crate) async fn fence(clients: &Clients, streams: &[StreamConfig], origin: Site) {
    let standbys = clients.at(origin.other());
    for StreamConfig { name, .. } in streams {
        let standby = standbys.poll(&info(name), |standby| standby.lineage.is_some()).await;
        let identity = standby.lineage.expect("it was awaited").identity;
        let request = FenceRequest {
            site: origin.other().name().to_owned(),
            identity,
            epoch: standby.epoch,
            planned: true,
        };
        clients
            .at(origin)
            .poll(&call::site_fence(name, &request), |origin| origin.role == Role::Fenced)
            .await;
    }
    for StreamConfig { name, .. } in streams {
        standbys.poll(&info(name), |standby| standby.is_drained).await;
    }
}

/// Turns zero-loss mode on if that is wanted, and waits until the standbys have what their origins had then.
pub(crate) async fn synchronize(clients: &Clients, streams: &[StreamConfig], site: Site, is_zero_loss: bool) {
    let (origins, standbys) = (clients.at(site), clients.at(site.other()));
    for StreamConfig { name, .. } in streams {
        if is_zero_loss {
            let mut config =
                origins.poll(&call::stream_info(name), |info| info.config.mirror.is_none()).await.config;
            if config.metadata.insert(SYNC_SITE_KEY.to_owned(), site.other().name().to_owned()).is_none() {
                origins.poll(&call::stream_update(&config), |_| true).await;
            }
        }
        let origin = origins
            .poll(&info(name), |origin| {
                origin.role == Role::Origin && origin.sync_site.is_empty() != is_zero_loss
            })
            .await;
        let committed_at = |stream: &Replication| stream.transactions.as_ref().map(|all| all.committed_at);
        let has_caught_up = |standby: &Replication| {
            standby.role == Role::Standby
                && !standby.seeding
                && standby.lineage == origin.lineage
                && standby.promotion_seq.unwrap_or(standby.last_seq) >= origin.last_seq
                && standby.consumers >= origin.consumers
                && committed_at(standby) >= committed_at(&origin)
        };
        standbys.poll(&info(name), has_caught_up).await;
    }
}

fn info(stream: &str) -> Call<Replication> {
    call::site_info(stream, &InfoRequest::default())
}

fn create_consumer(name: &str) -> Call<ConsumerInfo> {
    let config = ConsumerConfig {
        durable_name: name.to_owned(),
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(1),
        ..ConsumerConfig::default()
    };
    consumers::creation(ORDERS, &config)
}
