//! JetStream's data for reports, and its conversion from and to the JSON values of [`StreamFacts`].

use levee_reports::{decode, jsz};
use serde_json::json;

use super::{JetStreamFacts, StreamFacts};

/// See [`MonitoringSource::streams`](super::MonitoringSource::streams).
#[derive(Clone, Debug, Default)]
pub struct Streams {
    /// The usage and limits. The API documents of its streams are empty.
    pub totals: JetStreamFacts,
    /// The streams of `totals`, in the same order. Empty unless they were requested.
    pub replicas: Vec<ReplicaFacts>,
}

/// A stream with a replica on this server.
#[derive(Clone, Debug, Default)]
pub struct ReplicaFacts {
    /// The stream's account.
    pub account: String,
    /// Whether this server leads the stream.
    pub is_leader: bool,
    /// The stream with its configuration, and with its consumers if they were requested.
    pub stream: jsz::Stream,
}

impl From<Streams> for JetStreamFacts {
    fn from(Streams { mut totals, replicas }: Streams) -> Self {
        for (facts, ReplicaFacts { stream, .. }) in totals.streams.iter_mut().zip(replicas) {
            facts.created = stream.created.to_string();
            facts.config = json!(stream.config);
            facts.state = json!(stream.state);
            facts.mirror = json!(stream.mirror);
            facts.sources = stream.sources.iter().map(|source| json!(source)).collect();
            facts.cluster = json!(stream.cluster);
            facts.consumers = stream.consumer_detail.iter().flatten().map(|info| json!(info)).collect();
        }
        totals
    }
}

impl From<JetStreamFacts> for Streams {
    fn from(totals: JetStreamFacts) -> Self {
        Self { replicas: totals.streams.iter().map(replica).collect(), totals }
    }
}

/// A stream whose documents do not have the API's format is shown by its name alone.
fn replica(facts: &StreamFacts) -> ReplicaFacts {
    let stream = decode(json!({
        "name": facts.name,
        "created": Some(&facts.created).filter(|created| !created.is_empty()),
        "cluster": facts.cluster,
        "config": facts.config,
        "state": facts.state,
        "consumer_detail": facts.consumers,
        "mirror": facts.mirror,
        "sources": facts.sources,
    }));
    let stream = stream.unwrap_or_else(|error| {
        tracing::warn!("the monitoring source's data of stream {} is invalid: {error}", facts.name);
        jsz::Stream { name: facts.name.clone(), ..jsz::Stream::default() }
    });
    ReplicaFacts { account: facts.account.clone(), is_leader: facts.leading, stream }
}
