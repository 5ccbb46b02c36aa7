//! Gauges of tiered streams, from their leaders. The totals cover every stream led here, whatever the caps.

use levee_jetstream::JetStream;
use levee_protocol::api::tiering::TierInfo;
use levee_runtime::metric_scope::Labels;

use super::samples::{Samples, StreamSample};
use super::text::{Exposition, Gauge};

const STREAMS: &[Gauge<TierInfo>] = &[
    (
        "levee_stream_tier_local_bytes",
        "Bytes of the tiered stream's messages on each replica's disk",
        |tier| Some(tier.local_bytes as f64),
    ),
    ("levee_stream_tier_remote_bytes", "Bytes of the stream's messages in the object store", |tier| {
        Some(tier.remote_bytes as f64)
    }),
    (
        "levee_stream_tier_upload_lag_bytes",
        "Bytes beyond the stream's local retention that are not uploaded yet",
        |tier| Some(tier.upload_lag_bytes as f64),
    ),
];

pub(super) fn write(jetstream: &JetStream, samples: &Samples, out: &mut Exposition) {
    if jetstream.server.tier().is_none() {
        return;
    }
    let info = |stream: &StreamSample| {
        let now = stream.replica.now(jetstream.server.clock());
        stream
            .leader
            .as_ref()
            .and_then(|_| stream.replica.read_messages(|machine, view| machine.tier_info(now, view)))
    };
    let infos: Vec<Option<TierInfo>> = samples.streams.iter().map(info).collect();
    let total = |value: fn(&TierInfo) -> u64| infos.iter().flatten().map(value).sum::<u64>() as f64;
    out.gauge(
        "levee_tier_local_bytes",
        "Local bytes of the tiered streams led here",
        total(|tier| tier.local_bytes),
    );
    out.gauge(
        "levee_tier_remote_bytes",
        "Bytes in the object store of the streams led here",
        total(|tier| tier.remote_bytes),
    );
    out.gauge(
        "levee_tier_upload_lag_bytes",
        "Bytes beyond the local retention of the streams led here that are not uploaded yet",
        total(|tier| tier.upload_lag_bytes),
    );

    let reported = samples.reported_streams().iter().zip(&infos);
    let rows = reported.filter_map(|(StreamSample { assignment, .. }, info)| {
        let info = info.as_ref()?;
        Some((
            Labels::new(&[
                ("account", assignment.account.as_str()),
                ("stream", assignment.config.name.as_str()),
            ]),
            info,
        ))
    });
    out.table(STREAMS, &rows.collect::<Vec<_>>());
}
