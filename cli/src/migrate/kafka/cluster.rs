//! The Kafka client, whose blocking calls get threads of their own. Those of the runtime would delay the exit after a signal.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use levee_connect::remote_kafka::{self, Topic};
use levee_kafka::import::Converter;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::survey::Seen;
use crate::exit::{Exit, OrInvalid as _};
use crate::migrate::reader::Batch;
use crate::migrate::side::Transient;
use crate::migrate::source::TURN;
use crate::migrate::{KAFKA_SCHEME, Migrate, SourceFlags};

const BATCH_BYTES: usize = 1 << 20;
const BATCH_RECORDS: usize = 4096;
/// The brokers' own state.
const INTERNAL_TOPICS: [&str; 4] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state", "__remote_log_metadata"];

#[derive(Clone)]
pub(super) struct Cluster {
    client: Arc<remote_kafka::Cluster>,
    /// Empty for all.
    topics: Arc<[String]>,
}

impl Cluster {
    pub(super) fn new(options: &Migrate) -> anyhow::Result<Self> {
        Exit::Invalid
            .ensure(options.streams.is_empty(), "select Kafka's topics with --topic, not --stream")?;
        let properties = properties(&options.source).or_invalid()?;
        let client = remote_kafka::Cluster::new(&properties).context("the source").or_invalid()?;
        Ok(Self { client: Arc::new(client), topics: options.topics.as_slice().into() })
    }

    pub(super) async fn topics(&self) -> anyhow::Result<BTreeMap<String, Topic>> {
        let (Self { client, topics }, (respond, response)) = (self.clone(), oneshot::channel());
        let selects = move |name: &str| match &*topics {
            [] => !INTERNAL_TOPICS.contains(&name),
            selected => selected.iter().any(|topic| topic == name),
        };
        std::thread::spawn(move || drop(respond.send(client.survey(selects))));
        response.await?.map_err(|error| transient(&error))
    }

    /// The stable records from an offset on, as messages. The batches end early after one turn.
    pub(super) fn read(&self, seen: &Seen, from: u64) -> mpsc::Receiver<anyhow::Result<Batch>> {
        let (client, converter) = (Arc::clone(&self.client), Converter::new(&seen.info.config));
        let (topic, index, through) = (seen.topic.clone(), seen.index, seen.offsets.stable);
        let (offsets, deadline) = (from.max(seen.offsets.start)..through, Instant::now() + TURN);
        let (batches, receiver) = mpsc::channel(1);
        std::thread::spawn(move || {
            let (mut messages, mut bytes) = (Vec::new(), 0);
            let scanned = client.scan(&topic, index, offsets, |offset, record| {
                let message = converter.message(offset, record);
                bytes += message.borrowed().framed_bytes();
                messages.push(message);
                if bytes >= BATCH_BYTES || messages.len() >= BATCH_RECORDS {
                    bytes = 0;
                    let batch = Batch { messages: std::mem::take(&mut messages), through: offset + 1 };
                    if batches.blocking_send(Ok(batch)).is_err() || Instant::now() >= deadline {
                        return ControlFlow::Break(());
                    }
                }
                ControlFlow::Continue(())
            });
            if !matches!(scanned, Ok(ControlFlow::Break(()))) {
                // The turn may have failed meanwhile.
                drop(batches.blocking_send(
                    scanned.map(|_| Batch { messages, through }).map_err(|error| transient(&error)),
                ));
            }
        });
        receiver
    }
}

fn transient(error: &anyhow::Error) -> anyhow::Error {
    Transient(format!("the source: {error:#}")).into()
}

/// The flags as properties of librdkafka.
fn properties(flags: &SourceFlags) -> anyhow::Result<Vec<(String, String)>> {
    let of_nats = [
        ("context", flags.from_context.is_some()),
        ("token", flags.from_token.is_some()),
        ("creds", flags.from_creds.is_some()),
        ("nkey", flags.from_nkey.is_some()),
        ("tlsfirst", flags.from_tlsfirst),
        ("js-domain", flags.from_js_domain.is_some()),
        ("inbox-prefix", flags.from_inbox_prefix.is_some()),
    ];
    if let Some((name, _)) = of_nats.iter().find(|(_, is_set)| *is_set) {
        bail!("--from-{name} does not apply to Kafka");
    }
    let brokers = flags.from.as_deref().unwrap_or_default().to_ascii_lowercase().replace(KAFKA_SCHEME, "");
    ensure!(!brokers.contains('@'), "pass Kafka's user and password with --from-user and --from-password");
    let brokers: Vec<&str> = brokers.split(',').map(|broker| broker.trim().trim_end_matches('/')).collect();
    ensure!(brokers.iter().any(|broker| !broker.is_empty()), "--from names no broker");
    let protocol =
        match (flags.from_user.is_some(), flags.from_tlsca.is_some() || flags.from_tlscert.is_some()) {
            (false, false) => "plaintext",
            (false, true) => "ssl",
            (true, false) => "sasl_plaintext",
            (true, true) => "sasl_ssl",
        };
    let implied = [
        ("bootstrap.servers", Some(brokers.join(","))),
        ("security.protocol", Some(protocol.to_owned())),
        ("sasl.mechanism", flags.from_user.as_ref().map(|_| "PLAIN".to_owned())),
        ("sasl.username", flags.from_user.clone()),
        ("sasl.password", flags.from_password.clone()),
        ("ssl.ca.location", flags.from_tlsca.clone()),
        ("ssl.certificate.location", flags.from_tlscert.clone()),
        ("ssl.key.location", flags.from_tlskey.clone()),
    ];
    let mut all: Vec<_> =
        implied.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    for property in &flags.from_property {
        let (name, value) = property.split_once('=').context("--from-property takes NAME=VALUE")?;
        // Both names are one property, which the client would set in any order.
        all.push((name.trim().replace("sasl.mechanisms", "sasl.mechanism"), value.to_owned()));
    }
    Ok(all)
}
