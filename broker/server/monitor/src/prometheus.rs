//! `/metrics`, in Prometheus' text format.
//!
//! Events are counted in the process-wide [`recorder`]. State is read at each scrape and written out directly, because the
//! recorder would go on reporting a stream that is deleted or led elsewhere. A scrape only reads local state: it sends nothing
//! to other servers and resumes no quiesced group.
//!
//! | module | families |
//! |---|---|
//! | `recorder` | counters and histograms of all crates |
//! | `commits` | the commit latency, which the console also reads |
//! | [`metric_scope`] | counters and gauges of the protocols, which end with what they describe |
//! | `varz`, `jsz` | `nats_*`, with the names and labels of prometheus-nats-exporter (broker/design/operations.md) |
//! | `problems` | the list of problems |
//! | `clients` | the counters of refused publishes and lost messages |
//! | `cluster`, `streams`, `replication`, `tiering`, `leaves`, `super_cluster` | Levee's own gauges |

mod backlog_age;
mod clients;
mod cluster;
mod commits;
mod jsz;
mod leaves;
mod problems;
mod recorder;
mod replication;
mod samples;
mod streams;
mod super_cluster;
mod text;
mod tiering;
mod varz;

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use levee_reports::problemz::Problem;
use levee_reports::varz::Varz;
use levee_runtime::metric_scope;
use parking_lot::Mutex;

use self::backlog_age::BacklogAges;
pub use self::recorder::{commit_latencies, install, render as render_recorded, run_upkeep};
use self::samples::Samples;
use self::text::Exposition;
use super::Monitor;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Produces the text of `/metrics`. Scrapes run one at a time.
#[derive(Default)]
pub struct Scraper {
    turn: Mutex<()>,
    backlog_ages: Arc<Mutex<BacklogAges>>,
    is_scraped: AtomicBool,
}

impl Scraper {
    /// All metrics of a node whose `/varz` document is `varz`. May block on the disk.
    pub(super) fn scrape(&self, monitor: &Monitor, varz: &Varz) -> String {
        let _turn = self.turn.lock();
        self.is_scraped.store(true, Ordering::Relaxed);
        let peers = &monitor.peers;
        recorder::observe(&monitor.sessions.totals(), peers.peers().len(), &peers.all_peers());
        let mut out = Exposition::after(recorder::render());
        for (family @ (name, help), samples) in metric_scope::samples() {
            out.family(
                name,
                help,
                if metric_scope::is_counter(family) { "counter" } else { "gauge" },
                samples,
            );
        }
        cluster::write_server(monitor, varz, &mut out);
        problems::write(&monitor.problemz().problems, &mut out);
        leaves::write(&monitor.leaves, &mut out);
        monitor.cluster_gateway.iter().for_each(|gateway| super_cluster::write(gateway, &mut out));
        varz::write(varz, &mut out);
        let Some(jetstream) = &monitor.jetstream else {
            jsz::write_disabled(varz, &mut out);
            return out.into_text();
        };
        let config = monitor.active_config.load_full();
        let samples = Samples::take(jetstream, &config.config.levee, &self.backlog_ages);
        cluster::write_meta(jetstream, &config.config.levee, &mut out);
        cluster::write_storage(jetstream, &config.config, &mut out);
        streams::write(jetstream, &samples, &mut out);
        clients::write(jetstream, &samples, &mut out);
        tiering::write(jetstream, &samples, &mut out);
        replication::write_sites(jetstream, &mut out);
        replication::write(jetstream, &mut out);
        jsz::write(jetstream, varz, &samples, &mut out);
        out.into_text()
    }

    /// The conditions that the series of streams and consumers would show now. May block on the disk.
    pub(super) fn survey(&self, monitor: &Monitor) -> Vec<Problem> {
        let Some(jetstream) = &monitor.jetstream else { return Vec::new() };
        let config = monitor.active_config.load_full();
        let samples = Samples::take(jetstream, &config.config.levee, &self.backlog_ages);
        let mut found = problems::lagging_consumers(&samples);
        if self.is_scraped.load(Ordering::Relaxed) {
            found.extend(problems::omitted_series(&samples, &monitor.name));
        }
        found
    }
}

/// The response to a scrape with these request headers. Compression matters, because every sample of a stream or consumer
/// repeats hundreds of bytes of labels.
pub(super) fn response(request: &HeaderMap, text: String) -> Response {
    let headers = [(header::CONTENT_TYPE, CONTENT_TYPE), (header::VARY, "Accept-Encoding")];
    if accepts_gzip(request) {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        if let Ok(compressed) = encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()) {
            return (headers, [(header::CONTENT_ENCODING, "gzip")], compressed).into_response();
        }
    }
    (headers, text).into_response()
}

/// Whether a request accepts a response with gzip.
#[must_use]
pub fn accepts_gzip(request: &HeaderMap) -> bool {
    let lists = request.get_all(header::ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|entry| {
        let (coding, weight) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn gzip_is_used_only_if_the_client_accepts_it() {
        let accepts = |list| {
            accepts_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(list))]))
        };

        assert!(accepts("gzip") && accepts("zstd, GZIP;q=0.5"));
        assert!(!accepts("identity") && !accepts("gzip; q=0") && !accepts_gzip(&HeaderMap::new()));
    }
}
