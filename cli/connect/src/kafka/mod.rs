//! What the Kafka source and sink share: librdkafka's configuration, its errors, and the headers for a record's key.

mod admin;
mod native;
pub mod remote;
mod scan;
pub(crate) mod sink;
pub(crate) mod source;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use rdkafka::client::Client;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext};
use serde::Deserialize;
use serde_saphyr::Spanned;

use crate::config::{Secret, Tls, check, check_optional};

const KEY: &str = "Kafka-Key";
/// In milliseconds.
const TIMESTAMP: &str = "Kafka-Timestamp";
/// Tells a null value from an empty one.
const TOMBSTONE: &str = "Kafka-Tombstone";
/// The prefix of CloudEvents attributes in the Kafka binding.
const ATTRIBUTE_PREFIX: &str = "ce_";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// librdkafka retries silently, so a metadata request at this interval tests the connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Properties on which the guarantees depend, or that have a setting of their own.
const RESERVED_PROPERTIES: [&str; 8] = [
    "bootstrap.servers",
    "group.id",
    "enable.auto.commit",
    "enable.partition.eof",
    "enable.idempotence",
    "enable.gapless.guarantee",
    "delivery.report.only.error",
    "transactional.id",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sasl {
    mechanism: Spanned<String>,
    username: Spanned<Secret>,
    password: Spanned<Secret>,
}

/// The settings of a connection.
struct Cluster<'a> {
    brokers: &'a Spanned<Vec<String>>,
    tls: Option<&'a Spanned<Tls>>,
    sasl: Option<&'a Sasl>,
    properties: &'a BTreeMap<String, Spanned<String>>,
}

impl Cluster<'_> {
    /// The configuration of a client: the connector's defaults, then the user's settings.
    fn config(&self, defaults: &[(&str, &str)]) -> anyhow::Result<ClientConfig> {
        let mut config = ClientConfig::new();
        config.set_log_level(RDKafkaLogLevel::Warning);
        config.set("client.id", "levee-connect").set("socket.keepalive.enable", "true");
        for (name, value) in defaults {
            config.set(*name, *value);
        }
        let brokers = check(self.brokers, |brokers| {
            ensure!(!brokers.is_empty(), "there are no brokers");
            Ok(brokers.join(","))
        })?;
        let protocol = match (self.sasl, self.tls) {
            (None, None) => "plaintext",
            (None, Some(_)) => "ssl",
            (Some(_), None) => "sasl_plaintext",
            (Some(_), Some(_)) => "sasl_ssl",
        };
        config.set("bootstrap.servers", brokers).set("security.protocol", protocol);
        check_optional(self.tls, Tls::check)?;
        if let Some(Spanned { value: tls, .. }) = self.tls {
            for (name, path) in
                [("ca", &tls.ca_file), ("certificate", &tls.cert_file), ("key", &tls.key_file)]
            {
                if let Some(path) = path {
                    config.set(format!("ssl.{name}.location"), path.to_string_lossy());
                }
            }
        }
        if let Some(sasl) = self.sasl {
            let mechanism = check(&sasl.mechanism, |name| match name.to_ascii_uppercase().as_str() {
                known @ ("PLAIN" | "SCRAM-SHA-256" | "SCRAM-SHA-512") => Ok(known.to_owned()),
                _ => bail!("the mechanisms are PLAIN, SCRAM-SHA-256 and SCRAM-SHA-512"),
            })?;
            config.set("sasl.mechanism", mechanism);
            config.set("sasl.username", check(&sasl.username, Secret::reveal)?);
            config.set("sasl.password", check(&sasl.password, Secret::reveal)?);
        }
        for (name, value) in self.properties {
            check(value, |value| {
                ensure!(!RESERVED_PROPERTIES.contains(&name.as_str()), "the connector sets {name} itself");
                ClientConfig::new().set(name, value).create_native_config().map(drop).map_err(without_value)
            })?;
            config.set(name, &value.value);
        }
        Ok(config)
    }
}

/// An error about a property, without the property's value, which may be a secret.
fn without_value(error: KafkaError) -> anyhow::Error {
    match error {
        KafkaError::ClientConfig(_, description, _, _) => anyhow!(description),
        error => error.into(),
    }
}

fn check_topic(topic: &str) -> anyhow::Result<()> {
    let is_plain = topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    ensure!(is_plain && (1..=249).contains(&topic.len()), "{topic:?} is not the name of a Kafka topic");
    Ok(())
}

/// The partitions of a topic. Blocks.
fn partitions<C: ClientContext>(client: &Client<C>, topic: &str) -> anyhow::Result<Vec<i32>> {
    let metadata = client.fetch_metadata(Some(topic), REQUEST_TIMEOUT).context("Kafka is unreachable")?;
    let found = metadata.topics().first().with_context(|| format!("Kafka has no topic {topic}"))?;
    if let Some(error) = found.error() {
        bail!("Kafka topic {topic}: {}", RDKafkaErrorCode::from(error));
    }
    Ok(found.partitions().iter().map(rdkafka::metadata::MetadataPartition::id).collect())
}

/// Keeps librdkafka's last error. A failed request only has a code such as "transport failure", whether the cause is a refused
/// connection, a certificate or a password.
#[derive(Clone, Default)]
struct LastError(Arc<Mutex<Option<String>>>);

impl LastError {
    fn take(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        match self.take() {
            Some(reason) => anyhow!("{error}: {reason}"),
            None => error,
        }
    }
}

impl ClientContext for LastError {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!("librdkafka: {facility} {message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // This one follows the error that has the cause.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AllBrokersDown) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastError {}
