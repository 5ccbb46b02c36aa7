//! The clients without transactions: those that read the outputs, and a publisher whose messages get between the records.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::{AckPolicy, Call, ConsumerConfig, ConsumerInfo, Endpoint, GetRequest, call};
use levee_protocol::ids::Seq;
use levee_protocol::time::Nanos;
use serde_json::json;
use tokio::time::sleep;

use super::checks::Record;
use super::{OUTPUTS, Pipeline};
use crate::connection::Client;
use crate::consumers;
use crate::failover::Clients;
use crate::host::Site;
use crate::publishing::{Publish, draw_timeout};

const CONSUMER: &str = "audit";
const PULL_EXPIRY: Duration = Duration::from_millis(500);

pub(super) fn consumer(topic: &str) -> Call<ConsumerInfo> {
    let config = ConsumerConfig {
        durable_name: CONSUMER.to_owned(),
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(1),
        ..ConsumerConfig::default()
    };
    consumers::creation(topic, &config)
}

impl Pipeline {
    /// Fetches a topic in one site, whatever its role is there. It starts over in each history.
    pub(super) async fn follow(self: Arc<Self>, site: Site, topic: &'static str) {
        let (mut rng, mut lineage, mut next) = (self.rng(), None, Seq(1));
        loop {
            sleep(rng.millis(10, 150)).await;
            let Some(fetched) = self.fetch(site, topic, next).await else { continue };
            if lineage.as_ref() != Some(&fetched.lineage) {
                (lineage, next) = (Some(fetched.lineage), Seq(1));
                self.history.lock().complete_readers.insert((site.name(), topic), [].into());
                continue;
            }
            next = next.max(fetched.through.next());
            for (_, payload) in &fetched.records {
                let record = self.count("fetched records", site.name(), topic, payload);
                self.history.lock().complete_readers.entry((site.name(), topic)).or_default().extend(record);
            }
        }
    }

    pub(super) async fn consume(self: Arc<Self>, topic: &'static str) {
        let (mut rng, clients) = (self.rng(), Clients::new(&self.world));
        let subject = Endpoint::ConsumerNext.target(&[topic, CONSUMER]).subject();
        let pull = json!({ "batch": 50, "expires": PULL_EXPIRY.as_nanos() }).to_string();
        self.history.lock().complete_readers.insert((CONSUMER, topic), [].into());
        loop {
            sleep(rng.millis(5, 50)).await;
            let client = clients.at(self.active());
            let inbox = client.inbox();
            let mut deliveries = client.subscribe(&inbox);
            client.publish(&subject, &inbox, "", pull.as_bytes());
            while let Some(message) =
                deliveries.next(2 * PULL_EXPIRY).await.filter(|one| !one.reply.is_empty())
            {
                let record = self.count("delivered records", CONSUMER, topic, &message.payload);
                self.history.lock().complete_readers.entry((CONSUMER, topic)).or_default().extend(record);
                client.publish(&message.reply, "", "", b"+ACK");
            }
        }
    }

    pub(super) async fn subscribe(self: Arc<Self>, topic: &'static str) {
        loop {
            sleep(PULL_EXPIRY).await;
            let client = Client::of(&self.world, self.active());
            let mut messages = client.subscribe(topic);
            while let Some(message) = messages.next(4 * PULL_EXPIRY).await {
                self.count("records for core subscribers", "a core subscriber", topic, &message.payload);
            }
        }
    }

    pub(super) async fn get(self: Arc<Self>) {
        let (mut rng, clients) = (self.rng(), Clients::new(&self.world));
        while !self.world.is_closing() {
            sleep(rng.millis(10, 300)).await;
            let topic = rng.pick(&OUTPUTS);
            let request = GetRequest { last_by_subj: topic.to_owned(), ..GetRequest::default() };
            if let Ok(message) = clients.at(self.active()).call(&call::message_get(topic, &request)).await {
                self.count("records for gets", "a get", topic, &message.payload);
            }
        }
    }

    pub(super) async fn publish(self: Arc<Self>) {
        let (mut rng, clients) = (self.rng(), Clients::new(&self.world));
        while !self.world.is_closing() {
            sleep(rng.millis(10, 400)).await;
            let word = format!("plain{}", self.world.next_id());
            let mut message = Publish::new(rng.pick(&OUTPUTS).to_owned(), word, &mut rng);
            message.send(clients.at(self.active()), draw_timeout(&mut rng)).await;
        }
    }

    /// [Observes](Self::observe) a message, and counts a record for the run's summary.
    fn count(
        &self,
        events: &'static str,
        reader: &'static str,
        topic: &'static str,
        payload: &[u8],
    ) -> Option<Record> {
        self.observe(reader, topic, payload).inspect(|_| self.world.trace.count(events))
    }
}
