//! The server's list of problems, which the alerts read, and the problems that the samples of a scrape show.

use std::collections::BTreeMap;

use levee_protocol::time::Nanos;
use levee_reports::problemz::{self, Affected, Problem, Severity, kinds};
use levee_runtime::metric_scope::Labels;

use super::samples::Samples;
use super::text::Exposition;

/// The problems of one kind that have series of their own. An offline server can affect thousands of streams.
const SERIES_PER_KIND_MAX: usize = 100;
const CONSUMER_LAG_MAX: Nanos = Nanos::from_secs(15 * 60);

pub(super) fn write(problems: &[Problem], out: &mut Exposition) {
    let count = |severity: Severity| {
        let count = problems.iter().filter(|problem| problem.severity == severity).count();
        (Labels::new(&[("severity", severity.name())]), count as f64)
    };
    let counts = [Severity::Error, Severity::Warning].map(count);
    out.gauges("levee_problems", "Problems that this server knows of, by severity", counts);

    // The cause is no label, because it changes while the problem lasts.
    let series = problemz::first_of_each_kind(problems, SERIES_PER_KIND_MAX).map(|problem| {
        let labels = Labels::new(&[("kind", problem.kind.as_str()), ("severity", problem.severity.name())]);
        (labels.with(&problem.affected.labels().collect::<Vec<_>>()), 1.0)
    });
    out.gauges("levee_problem", "1 for each problem that this server knows of", series);
}

/// One problem for each stream with lagging consumers, which names the one that is furthest behind.
pub(super) fn lagging_consumers(samples: &Samples) -> Vec<Problem> {
    let mut by_stream = BTreeMap::<usize, Vec<(u64, &str)>>::new();
    for consumer in samples.consumers.iter().filter(|consumer| !consumer.info.paused) {
        if let Some(age) = consumer.backlog_age.filter(|age| *age > CONSUMER_LAG_MAX) {
            let minutes = age.to_std().as_secs() / 60;
            by_stream.entry(consumer.stream).or_default().push((minutes, consumer.info.name.as_str()));
        }
    }
    let problems = by_stream.iter().filter_map(|(index, lags)| {
        let ((minutes, name), stream) = (lags.iter().max()?, &samples.streams[*index].assignment);
        let others =
            if lags.len() > 1 { format!(", the most of {} that lag", lags.len()) } else { String::new() };
        let cause = format!("consumer {name} is {minutes} minutes behind{others}");
        Some(
            kinds::CONSUMER_LAGGING.of(Affected::stream(stream.account.as_str(), &stream.config.name), cause),
        )
    });
    problems.collect()
}

pub(super) fn omitted_series(samples: &Samples, server: &str) -> Option<Problem> {
    let (kind, count) = samples.omitted().into_iter().find(|(_, count)| *count > 0)?;
    let cause = format!("it exports no metrics for {count} of its {kind}s");
    Some(kinds::METRICS_OMITTED.of(Affected::server(server), cause))
}

#[cfg(test)]
mod tests {
    use levee_config::levee::Levee;
    use levee_jetstream::testing;
    use levee_protocol::api::{ConsumerInfo, StreamConfig};
    use levee_protocol::ids::AccountName;

    use super::*;
    use crate::prometheus::samples::ConsumerSample;

    async fn samples_of_one_stream(max_streams: usize) -> Samples {
        let (jetstream, mut config) = (testing::serving().await, Levee::default());
        let stream = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
        testing::lead(&jetstream.host, &AccountName::global(), stream).await;
        config.metrics.max_streams = max_streams;
        Samples::take(&jetstream, &config, &std::sync::Arc::default())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_unpaused_consumer_that_lags_most_is_named() {
        let mut samples = samples_of_one_stream(1).await;
        for (name, minutes) in [("current", 15), ("late", 16), ("later", 20), ("paused", 90)] {
            let info =
                ConsumerInfo { name: name.into(), paused: name == "paused", ..ConsumerInfo::default() };
            samples.consumers.push(ConsumerSample {
                stream: 0,
                info,
                backlog_age: Some(Nanos::from_secs(minutes * 60)),
            });
        }

        let texts: Vec<String> = lagging_consumers(&samples).iter().map(Problem::text).collect();

        assert_eq!(texts, ["stream S: consumer later is 20 minutes behind, the most of 2 that lag"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_beyond_the_cap_is_a_problem() {
        let (within, beyond) = (samples_of_one_stream(1).await, samples_of_one_stream(0).await);

        assert_eq!(omitted_series(&within, "n1"), None);
        assert_eq!(
            omitted_series(&beyond, "n1").unwrap().cause,
            "it exports no metrics for 1 of its streams"
        );
    }
}
