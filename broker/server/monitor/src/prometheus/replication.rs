//! The configured sites, and the lag of mirrors, sources and standbys for the streams that this server leads.

use levee_copies::replication::describe;
use levee_jetstream::JetStream;
use levee_protocol::api::site::{InfoRequest, Lag};
use levee_replica::stream::LeaderHandle;
use levee_runtime::metric_scope::Labels;

use super::text::{Exposition, Gauge, flag, seconds};

/// The names follow `levee_mirror_` or `levee_standby_`.
const GAUGES: [Gauge<Lag>; 5] = [
    ("connected", "Whether the copy is connected to its origin", |lag| Some(flag(lag.connected))),
    ("lag_messages", "Messages that the copy lacks", |lag| lag.last_contact.map(|_| lag.messages as f64)),
    ("lag_bytes", "Estimated bytes that the copy lacks", |lag| lag.last_contact.map(|_| lag.bytes as f64)),
    ("lag_seconds", "How much newer the origin's last message is", |lag| {
        lag.last_contact.map(|_| seconds(lag.time))
    }),
    ("last_contact_seconds", "Time since the last contact", |lag| lag.last_contact.map(seconds)),
];

/// The recorder keeps the `levee_link_*` series of a site that a reload has removed. This family does not.
pub(super) fn write_sites(jetstream: &JetStream, out: &mut Exposition) {
    let links = jetstream.server.links().status();
    let sites = links.iter().map(|link| (Labels::new(&[("site", link.site.as_str())]), 1.0));
    out.gauges("levee_link_configured", "1 for each site in the current configuration", sites);
}

/// Writes `levee_mirror_*` at a copy, and `levee_standby_*` at an origin.
pub(super) fn write(jetstream: &JetStream, out: &mut Exposition) {
    let (mut origins, mut standbys) = (Vec::new(), Vec::new());
    for replica in jetstream.host.replicas().all() {
        let Some(leader) = replica.leader() else { continue };
        let assignment = replica.assignment();
        let config = &assignment.config;
        if config.mirror.is_none() && config.sources.is_empty() && !replica.has_standbys() {
            continue;
        }
        let replication =
            describe(&jetstream.server, &LeaderHandle { replica, leader }, &InfoRequest::default());
        let stream =
            Labels::new(&[("account", assignment.account.as_str()), ("stream", config.name.as_str())]);
        let labeled = |lag: Lag| {
            (stream.with(&[("site", lag.site.as_str()), ("remote_stream", lag.stream.as_str())]), lag)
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
        for (name, help, value) in GAUGES {
            let samples = lags.iter().filter_map(|(labels, lag)| Some((labels, value(lag)?)));
            out.gauges(&format!("{prefix}_{name}"), help, samples);
        }
    }
}
