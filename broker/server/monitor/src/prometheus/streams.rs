//! Levee's own gauges of streams and consumers. The totals cover every stream on the server, whatever the caps.

use std::collections::BTreeMap;

use levee_jetstream::JetStream;
use levee_protocol::ids::NodeId;
use levee_runtime::metric_scope::Labels;

use super::samples::{ConsumerSample, Samples, StreamSample};
use super::text::{Exposition, Gauge, flag, seconds};

const CONSUMERS: &[Gauge<ConsumerSample>] = &[
    ("levee_consumer_lag_messages", "Messages that are undelivered or unacknowledged", |consumer| {
        Some((consumer.info.num_pending + consumer.info.num_ack_pending) as f64)
    }),
    (
        "levee_consumer_lag_seconds",
        "Age of the oldest message that is undelivered or unacknowledged",
        |consumer| consumer.backlog_age.map(seconds),
    ),
    ("levee_consumer_paused", "1 while the consumer is paused, and absent otherwise", |consumer| {
        consumer.info.paused.then_some(1.0)
    }),
];

pub(super) fn write(jetstream: &JetStream, samples: &Samples, out: &mut Exposition) {
    write_totals(jetstream, samples, out);

    let labeled = |stream: &StreamSample| {
        let assignment = &stream.assignment;
        Labels::new(&[("account", assignment.account.as_str()), ("stream", assignment.config.name.as_str())])
    };
    let labels: Vec<Labels> = samples.reported_streams().iter().map(labeled).collect();
    let led = || labels.iter().zip(samples.reported_streams()).filter(|(_, stream)| stream.leader.is_some());
    out.gauges(
        "levee_stream_quorum_at_risk",
        "Whether a voter of the stream is down or behind, and one more would cost the quorum",
        led().map(|(labels, stream)| (labels, flag(stream.is_quorum_at_risk))),
    );
    let lags = led().flat_map(|(labels, stream)| {
        let lags = stream.status.replicas.iter().map(|follower| (follower.node, follower.lag));
        let lags = largest_by_server(jetstream, lags).into_iter();
        lags.map(move |(server, lag)| (labels.with(&[("server", server.as_str())]), lag as f64))
    });
    out.gauges(
        "levee_stream_replica_lag_entries",
        "Log entries that the stream's replica on a server lacks",
        lags,
    );

    let consumers = samples.consumers.iter();
    let consumers: Vec<_> = consumers
        .map(|consumer| {
            (labels[consumer.stream].with(&[("consumer", consumer.info.name.as_str())]), consumer)
        })
        .collect();
    out.table(CONSUMERS, &consumers);
}

fn write_totals(jetstream: &JetStream, samples: &Samples, out: &mut Exposition) {
    let count = |is: fn(&StreamSample) -> bool| samples.streams.iter().filter(|stream| is(stream)).count();
    let leaders = samples.led_streams().count();
    let leaderless =
        count(|stream| stream.leader.is_none() && stream.replica.group().leader_seen().is_none());
    let followers = samples.streams.len() - leaders - leaderless;
    let roles = [("leader", leaders), ("follower", followers), ("leaderless", leaderless)];
    out.gauges(
        "levee_stream_replicas",
        "Stream replicas on this server, by role",
        roles.map(|(role, count)| (Labels::new(&[("role", role)]), count as f64)),
    );
    let quiesced = count(|stream| stream.status.quiesced);
    out.gauge(
        "levee_stream_replicas_quiesced",
        "Stream replicas on this server that are quiesced",
        quiesced as f64,
    );
    out.gauge(
        "levee_streams_quorum_at_risk",
        "Streams led here with a voter that is down or behind, and none to spare",
        count(|stream| stream.is_quorum_at_risk) as f64,
    );

    let followers = samples.led_streams().flat_map(|stream| &stream.status.replicas);
    let lags = largest_by_server(jetstream, followers.map(|follower| (follower.node, follower.lag)));
    out.gauges(
        "levee_replica_lag_max_entries",
        "The most log entries that a server lacks of any stream led here",
        lags.iter().map(|(server, lag)| (Labels::new(&[("server", server.as_str())]), *lag as f64)),
    );

    out.gauges(
        "levee_metrics_omitted",
        "Streams and consumers without series of their own in this scrape",
        samples.omitted().map(|(kind, count)| (Labels::new(&[("kind", kind)]), count as f64)),
    );
}

/// The largest lag of each server. Names are the keys, because a series must be unique.
fn largest_by_server(
    jetstream: &JetStream,
    lags: impl Iterator<Item = (NodeId, u64)>,
) -> BTreeMap<String, u64> {
    let mut largest = BTreeMap::new();
    for (node, lag) in lags {
        let known = largest.entry(jetstream.nodes.name(node)).or_default();
        *known = lag.max(*known);
    }
    largest
}
