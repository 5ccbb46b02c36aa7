//! The application's clients, which follow it from site to site.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::Endpoint;
use serde_json::json;

use super::{Application, KEYS, ORDERS, WORKER};
use crate::connection::{Client, REQUEST_TIMEOUT};
use crate::host::Site;
use crate::model::identity;
use crate::publishing::{Answer, Publish, draw_timeout};
use crate::rng::Rng;
use crate::world::World;

/// The subjects of each stream.
pub(super) const SUBJECTS: u64 = 4;
const PULL_EXPIRY: Duration = Duration::from_millis(500);

/// A connection to each site.
pub(crate) struct Clients([Client; 2]);

impl Clients {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self([Site::East, Site::West].map(|site| Client::of(world, site)))
    }

    pub(crate) fn at(&self, site: Site) -> &Client {
        &self.0[site as usize]
    }
}

impl Application {
    pub(super) fn connect(&self) -> (Clients, Rng) {
        let rng = Rng::new(self.world.seed, &format!("application {}", self.world.next_id()));
        (Clients::new(&self.world), rng)
    }

    pub(super) async fn publisher(self: Arc<Self>, stream: &'static str) {
        let (clients, mut rng) = self.connect();
        while !self.world.is_closing() {
            self.store(&clients, stream, rng.below(SUBJECTS), &mut rng).await;
            tokio::time::sleep(self.world.plan.pause(&mut rng, 200)).await;
        }
    }

    /// A client that places one order.
    pub(super) async fn order(self: Arc<Self>) {
        let (clients, mut rng) = self.connect();
        self.store(&clients, ORDERS, 0, &mut rng).await;
    }

    /// Publishes a new message until a site acknowledges it. Some attempts go to the wrong site.
    pub(super) async fn store(&self, clients: &Clients, stream: &'static str, subject: u64, rng: &mut Rng) {
        let value = self.world.next_id();
        let mut message =
            Publish::new(format!("{}.{subject}", stream.to_lowercase()), value.to_string(), rng);
        loop {
            let active = self.history.lock().active;
            let site = if stream != KEYS && rng.percent(10) { active.other() } else { active };
            let answer = message.send(clients.at(site), draw_timeout(rng)).await;
            self.world.trace.note(format_args!(
                "{value} to {} in the {}: {answer:?}",
                message.subject,
                site.name()
            ));
            match answer {
                Answer::Stored { .. } => break,
                Answer::Unknown => clients.at(site).disconnect(),
                Answer::Rejected(_) | Answer::Unavailable => {}
            }
            tokio::time::sleep(rng.millis(5, 200)).await;
        }
        let mut history = self.history.lock();
        history.acknowledged.entry(stream).or_default().insert(message.word.into());
        if stream == KEYS {
            history.values.insert(message.subject, value);
        }
    }

    /// Pulls orders, and has each ack confirmed.
    pub(super) async fn worker(self: Arc<Self>) {
        let (clients, mut rng) = self.connect();
        let subject = Endpoint::ConsumerNext.target(&[ORDERS, WORKER]).subject();
        let pull = json!({ "batch": 100, "expires": PULL_EXPIRY.as_nanos() }).to_string();
        loop {
            tokio::time::sleep(rng.millis(5, 100)).await;
            let (client, moves) = {
                let history = self.history.lock();
                (clients.at(history.active), history.moves)
            };
            let inbox = client.inbox();
            let mut deliveries = client.subscribe(&inbox);
            client.publish(&subject, &inbox, "", pull.as_bytes());
            while let Some(order) =
                deliveries.next(2 * PULL_EXPIRY).await.filter(|order| !order.reply.is_empty())
            {
                let (word, mut history) = (identity(&order.header, &order.payload), self.history.lock());
                if history
                    .confirmed
                    .get(&word)
                    .is_some_and(|then| (history.last_unplanned..moves).contains(then))
                {
                    self.world.oracle.violated(format!(
                        "{word:?} is delivered after a switchover, and its ack was confirmed before"
                    ));
                }
                history.delivered.insert(word.clone());
                let (application, confirmation) =
                    (Arc::clone(&self), client.request(&order.reply, "", b"+ACK", REQUEST_TIMEOUT));
                tokio::spawn(async move {
                    if confirmation.await.is_some_and(|response| response.header.is_empty()) {
                        application.history.lock().confirmed.insert(word, moves);
                    }
                });
            }
        }
    }
}
