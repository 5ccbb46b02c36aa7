//! The histogram of commit latencies. The console shows it too, and the Prometheus recorder offers its data only as text, so
//! this family is counted here.
//!
//! Hot path: recording a commit takes two atomic updates, and no lock or allocation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_reports::histogram;
use metrics::{
    Counter, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::PrometheusRecorder;

use super::recorder::LATENCY_BUCKETS;
use super::text::Exposition;

/// The name under which `raft` records.
const NAME: &str = "levee_raft_commit_seconds";
const HELP: &str = "Time from proposing a log entry until it is committed and applied";

/// The latencies of this process's commits.
#[derive(Default)]
pub(super) struct CommitLatencies {
    /// A count for each bucket, and one for longer commits. They are not cumulative.
    counts: [AtomicU64; LATENCY_BUCKETS.len() + 1],
    /// The bits of an `f64`.
    sum_seconds: AtomicU64,
}

impl CommitLatencies {
    pub(super) fn read(&self) -> histogram::Histogram {
        let mut count = 0;
        let cumulative = self.counts.each_ref().map(|bucket| {
            count += bucket.load(Ordering::Relaxed);
            count
        });
        histogram::Histogram {
            count,
            sum_seconds: f64::from_bits(self.sum_seconds.load(Ordering::Relaxed)),
            buckets: LATENCY_BUCKETS.iter().copied().zip(cumulative).collect(),
        }
    }

    pub(super) fn write(&self, out: &mut Exposition) {
        out.histogram(NAME, HELP, &self.read());
    }
}

impl HistogramFn for CommitLatencies {
    fn record(&self, seconds: f64) {
        self.counts[LATENCY_BUCKETS.partition_point(|bound| *bound < seconds)]
            .fetch_add(1, Ordering::Relaxed);
        GaugeFn::increment(&self.sum_seconds, seconds);
    }
}

/// Records commits in `commits`, and all other metrics in `others`.
pub(super) struct SplitRecorder {
    pub(super) commits: Arc<CommitLatencies>,
    pub(super) others: PrometheusRecorder,
}

impl Recorder for SplitRecorder {
    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        if key.name() == NAME {
            return Histogram::from_arc(self.commits.clone());
        }
        self.others.register_histogram(key, metadata)
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.others.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.others.register_gauge(key, metadata)
    }

    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.others.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.others.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.others.describe_histogram(key, unit, description);
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn commits_are_written_as_the_prometheus_recorder_would_write_them() {
        let recorder = || PrometheusBuilder::new().set_buckets(LATENCY_BUCKETS).unwrap().build_recorder();
        let (plain, split) = (recorder(), SplitRecorder { commits: Arc::default(), others: recorder() });
        let record = || {
            metrics::describe_histogram!(NAME, HELP);
            [0.0, 0.25, 0.375, 11.0]
                .into_iter()
                .for_each(|seconds| metrics::histogram!(NAME).record(seconds));
        };

        metrics::with_local_recorder(&plain, record);
        metrics::with_local_recorder(&split, record);

        let mut out = Exposition::after(split.others.handle().render());
        split.commits.write(&mut out);
        assert_eq!(out.into_text(), plain.handle().render());
    }
}
