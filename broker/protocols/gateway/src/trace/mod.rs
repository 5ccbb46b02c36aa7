//! What happened to an event: the record of its attempts, each trigger's outcome, and sending it again.
//!
//! | file | contents |
//! |---|---|
//! | this one | the format of the record, and its stream |
//! | [`recorder`] | collects attempts, and stores them in batches |
//! | [`search`] | finds the events of an id |
//! | [`report`], [`resend`] | the routes |

pub(crate) mod recorder;
pub(crate) mod report;
pub(crate) mod resend;
mod search;

use std::borrow::Cow;

use http::StatusCode;
use levee_events::resource::AttemptLimits;
use levee_protocol::api::call;
use levee_protocol::api::consumer_return::Original;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::partition_name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::Client;
use crate::catalog::LiveBus;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::{bus_streams, owned_streams};

/// Attempts are spread over this many subjects by their event's id. It is part of the stored format.
const BUCKETS: u32 = 64;

/// Where an event is stored.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema)]
pub(crate) struct Position {
    /// When it was stored. A sequence can be used again after a promotion or a restore.
    #[schema(value_type = String)]
    pub(crate) time: Timestamp,
    /// Present if the stream has partitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partition: Option<u32>,
    pub(crate) seq: u64,
}

impl Position {
    fn original(self) -> Original {
        Original { only: Seq(self.seq), time: self.time, letter_mark: None }
    }
}

/// One line of a message in the stream of attempts. The field names are stored, and the id comes first.
#[derive(Deserialize, Serialize)]
pub(crate) struct Line<'a> {
    pub(crate) id: Cow<'a, str>,
    pub(crate) source: Cow<'a, str>,
    pub(crate) subject: Cow<'a, str>,
    pub(crate) position: Position,
    pub(crate) trigger: Cow<'a, str>,
    pub(crate) attempt: RecordedAttempt,
}

/// One attempt of a trigger.
#[derive(Clone, Deserialize, PartialEq, Serialize, ToSchema)]
pub(crate) struct RecordedAttempt {
    /// When it began.
    #[schema(value_type = String)]
    pub(crate) time: Timestamp,
    pub(crate) duration_ms: u64,
    pub(crate) result: Ending,
    /// The status of the response, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<u16>,
    /// The start of the response's body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response: Option<String>,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

/// How an attempt ended. `dropped` is by a transform, and `dead` is a failure that made a dead letter.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Ending {
    Delivered,
    Dropped,
    Failed,
    Dead,
}

/// Creates the stream of a bus's attempts with the replicas of the stream `events`, or gives it these limits.
pub(crate) async fn provide_stream(
    gateway: &Gateway,
    client: &Client,
    bus: &str,
    events: &str,
    limits: &AttemptLimits,
) -> Result<(), Problem> {
    let mut wanted = bus_streams::attempts(bus, limits, 1);
    let existing = client.streams.call_if_exists(&call::stream_info(&wanted.name)).await?;
    let change = match existing.map(|info| info.config) {
        Some(config) if !owned_streams::is_marked(&config, bus) => {
            let detail = format!("the stream {} exists, and the bus did not create it", config.name);
            return Err(Problem::new(StatusCode::CONFLICT, detail));
        }
        Some(config) if (config.max_age, config.max_bytes) == (wanted.max_age, wanted.max_bytes) => {
            return Ok(());
        }
        Some(mut config) => {
            (config.max_age, config.max_bytes, config.duplicate_window) =
                (wanted.max_age, wanted.max_bytes, wanted.duplicate_window);
            call::stream_update(&config)
        }
        None => {
            wanted.num_replicas = owned_streams::replicas_like(gateway, client, events).await?;
            call::stream_create(&wanted)
        }
    };
    client.streams.call(&change).await.map(drop).map_err(|error| {
        let mut problem = Problem::from(error);
        problem.detail = format!("the stream {}: {}", wanted.name, problem.detail);
        problem
    })
}

fn bucket(id: &str) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(id.as_bytes());
    crc.sum() % BUCKETS
}

fn stream_of(bus: &LiveBus, partition: Option<u32>) -> String {
    partition.map_or_else(|| bus.rules.stream.clone(), |index| partition_name(&bus.rules.stream, index))
}
