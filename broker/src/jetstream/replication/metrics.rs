//! Lag metrics of the streams that this server leads.
//!
//! They are written at each scrape and not kept in the recorder, which would go on reporting a stream that is deleted or led
//! elsewhere.

use std::fmt::Write;

use levee_protocol::api::site::{InfoRequest, Lag};
use levee_protocol::time::Nanos;

use crate::jetstream::JetStream;
use crate::jetstream::replication::describe;
use crate::jetstream::stream::LeaderHandle;

/// The name after `levee_mirror_` or `levee_standby_`, the help text, and the value.
type Gauge = (&'static str, &'static str, fn(&Lag) -> Option<f64>);

const GAUGES: [Gauge; 5] = [
    ("connected", "Whether the copy is connected to its origin", |lag| {
        Some(f64::from(u8::from(lag.connected)))
    }),
    ("lag_messages", "Messages that the copy lacks", |lag| lag.last_contact.map(|_| lag.messages as f64)),
    ("lag_bytes", "Estimated bytes that the copy lacks", |lag| lag.last_contact.map(|_| lag.bytes as f64)),
    ("lag_seconds", "How much newer the origin's last message is", |lag| {
        lag.last_contact.map(|_| seconds(lag.time))
    }),
    ("last_contact_seconds", "Time since the last contact", |lag| lag.last_contact.map(seconds)),
];

/// Appends the metrics in Prometheus' text format: `levee_mirror_*` at a copy, `levee_standby_*` at an origin.
pub(crate) fn render(jetstream: &JetStream, out: &mut String) {
    let (mut origins, mut standbys) = (Vec::new(), Vec::new());
    for replica in jetstream.replicas().all() {
        let Some(leader) = replica.leader() else { continue };
        let assignment = replica.assignment();
        let config = &assignment.config;
        // A scrape must not wait for a busy stream that has nothing to report.
        if config.mirror.is_none() && config.sources.is_empty() && !replica.has_standbys() {
            continue;
        }
        let replication = describe(jetstream, &LeaderHandle { replica, leader }, &InfoRequest::default());
        let labeled = |lag: Lag| {
            let values = [assignment.account.as_str(), &config.name, &lag.site, &lag.stream].map(escaped);
            let [account, stream, site, remote] = values;
            (format!(r#"account="{account}",stream="{stream}",site="{site}",remote_stream="{remote}""#), lag)
        };
        origins.extend(replication.origins.into_iter().map(labeled));
        standbys.extend(replication.standbys.into_iter().map(labeled));
    }
    for (prefix, mut lags) in [("levee_mirror", origins), ("levee_standby", standbys)] {
        // A stream may source one origin through several filters, and a series must be unique: the largest lag stands.
        lags.sort_by(|(one, lag), (other, other_lag)| {
            one.cmp(other).then(other_lag.messages.cmp(&lag.messages))
        });
        lags.dedup_by(|(one, _), (other, _)| one == other);
        for (name, help, value) in GAUGES.iter().filter(|_| !lags.is_empty()) {
            let _ = writeln!(out, "# HELP {prefix}_{name} {help}\n# TYPE {prefix}_{name} gauge");
            for (labels, value) in lags.iter().filter_map(|(labels, lag)| Some((labels, value(lag)?))) {
                let _ = writeln!(out, "{prefix}_{name}{{{labels}}} {value}");
            }
            out.push('\n');
        }
    }
}

fn seconds(span: Nanos) -> f64 {
    span.to_std().as_secs_f64()
}

fn escaped(label: &str) -> String {
    label.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n")
}
