//! The counters of refused publishes and lost messages. A series exists once it is above zero.

use levee_jetstream::JetStream;
use levee_runtime::metric_scope::Labels;

use super::samples::Samples;
use super::text::Exposition;

/// Of one family.
const SERIES_MAX: usize = 10_000;

pub(super) fn write(jetstream: &JetStream, samples: &Samples, out: &mut Exposition) {
    let (mut refused, mut unread, mut dead, mut uncopied) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for stream in samples.reported_streams().iter().filter(|stream| stream.leader.is_some()) {
        let (replica, assignment) = (&stream.replica, &stream.assignment);
        let labels = Labels::new(&[
            ("account", assignment.account.as_str()),
            ("stream", assignment.config.name.as_str()),
        ]);
        let now = replica.now(jetstream.server.clock());
        for loss in replica.read(|machine, _| machine.losses(now)) {
            let named = |label: &str| labels.with(&[(label, loss.reader.as_str())]);
            if loss.is_consumer {
                unread.push((named("consumer"), loss.unread.count));
                dead.push((named("consumer"), loss.dead_letters.count));
            } else {
                uncopied.push((named("reader"), loss.unread.count));
            }
        }
        refused.push((labels, replica.refused_total()));
    }
    let families = [
        ("levee_stream_refused_publishes_total", "Publishes that the stream refused", refused),
        (
            "levee_consumer_unread_removed_total",
            "Messages that a limit removed before their delivery",
            unread,
        ),
        ("levee_consumer_dead_letters_total", "Messages that became dead letters", dead),
        (
            "levee_source_unread_removed_total",
            "Messages that a limit removed before they were copied",
            uncopied,
        ),
    ];
    for (name, help, series) in families {
        let series = series.into_iter().filter(|(_, count)| *count > 0).take(SERIES_MAX);
        out.family(name, help, "counter", series.map(|(labels, count)| (labels, count as f64)));
    }
}
