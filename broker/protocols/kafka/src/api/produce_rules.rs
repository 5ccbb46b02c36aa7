//! Hot path: the topic configs that refuse a batch for its timestamps, or for too few replicas.

use std::time::Duration;

use levee_protocol::api::StreamConfig;
use levee_replica::log::Log;

use crate::brokers::SILENCE_MAX;
use crate::error::{Code, Refusal};
use crate::server::Server;

/// A record without a timestamp.
const NO_TIMESTAMP: i64 = -1;
/// A replica that takes longer has usually fallen out of sync meanwhile, so the producer's retry is refused at once.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Where the timestamps of a batch's records come from.
#[derive(Clone, Copy)]
pub(super) enum Timestamps {
    /// The time of the append replaces them.
    Appended(i64),
    /// The producer's stay, and must be within these inclusive bounds.
    Created { earliest: i64, latest: i64 },
}

impl Timestamps {
    pub(super) fn of(config: &StreamConfig, now: i64) -> Self {
        if config.topic_config("message.timestamp.type") == Some("LogAppendTime") {
            return Self::Appended(now);
        }
        let span = |name| config.topic_number(name).filter(|millis| (0..i64::MAX).contains(millis));
        Self::Created {
            earliest: span("message.timestamp.before.max.ms")
                .map_or(i64::MIN, |span| now.saturating_sub(span)),
            latest: span("message.timestamp.after.max.ms").map_or(i64::MAX, |span| now.saturating_add(span)),
        }
    }

    /// The timestamp to store for a record.
    pub(super) fn admit(self, created: i64) -> Result<i64, Refusal> {
        let refuse = |config| {
            let why = format_args!(
                "the timestamp {created} is further from the server's time than {config} allows"
            );
            Err(Refusal::new(Code::InvalidTimestamp, why))
        };
        match self {
            Self::Appended(now) => Ok(now),
            Self::Created { earliest, .. } if created < earliest && created != NO_TIMESTAMP => {
                refuse("message.timestamp.before.max.ms")
            }
            Self::Created { latest, .. } if created > latest => refuse("message.timestamp.after.max.ms"),
            Self::Created { .. } => Ok(created),
        }
    }

    /// For the response.
    pub(super) fn append_time(self) -> i64 {
        match self {
            Self::Appended(now) => now,
            Self::Created { .. } => NO_TIMESTAMP,
        }
    }
}

/// A `min.insync.replicas` that exceeds the quorum, which every append waits for anyway.
pub(super) struct ExtraCopies {
    log: Log,
    count: usize,
}

impl ExtraCopies {
    /// For a batch with `acks=all`. Fails if too few replicas are in sync.
    pub(super) fn of(server: &Server, log: &Log) -> Result<Option<Self>, Refusal> {
        let (jetstream, stream) = (&server.jetstream, log.stream());
        let config = &stream.config;
        let asked = config.topic_number("min.insync.replicas").and_then(|count| usize::try_from(count).ok());
        // As in Kafka, a minimum above the replication factor means all replicas.
        let count = asked.unwrap_or(1).min(config.replica_count());
        if count <= config.replica_count() / 2 + 1 {
            return Ok(None);
        }
        // As Metadata lists them.
        let is_in_sync = |node| {
            node == jetstream.nodes.node()
                || (jetstream.nodes.peers().silent_for(node) < SILENCE_MAX
                    && server.broker_states.is_in_sync(jetstream, node, stream.group))
        };
        let in_sync = stream.replicas.iter().filter(|node| is_in_sync(**node)).count();
        if in_sync < count {
            let why = format_args!("{in_sync} replicas are in sync, and min.insync.replicas needs {count}");
            return Err(Refusal::new(Code::NotEnoughReplicas, why));
        }
        Ok(Some(Self { log: log.clone(), count }))
    }

    /// Waits until they have a batch that is committed.
    pub(super) async fn confirm(self) -> Result<(), Refusal> {
        if self.log.wait_for_copies(self.count, COPY_TIMEOUT).await {
            return Ok(());
        }
        let why = format_args!(
            "the batch is stored, but not on the {} replicas of min.insync.replicas",
            self.count
        );
        Err(Refusal::new(Code::NotEnoughReplicasAfterAppend, why))
    }
}
