//! The event log of a run, in virtual time. The same seed must produce the same bytes.

use std::collections::BTreeMap;
use std::fmt::{Arguments, Debug, Write as _};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::scheduler::Scheduler;

/// Fields of the servers' logs that count as events unless they are zero.
const COUNTED_FIELDS: [(&str, &str); 3] = [
    ("reused_bytes", "catch-ups by difference"),
    ("resumed_bytes", "resumed catch-ups"),
    ("diverged_blocks", "diverged followers"),
];

/// The lines of one run.
pub(crate) struct Trace {
    start: Instant,
    lines: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Trace {
    /// Starts an empty trace at the current time.
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), lines: Mutex::default(), counts: Mutex::default() }
    }

    /// Virtual time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Adds a line.
    pub(crate) fn note(&self, what: Arguments<'_>) {
        let micros = self.elapsed().as_micros();
        let mut line = String::with_capacity(96);
        let _ = write!(line, "{:>4}.{:06} {what}", micros / 1_000_000, micros % 1_000_000);
        self.lines.lock().push(line);
    }

    /// Counts an event for the summary, which shows what a run has exercised.
    pub(crate) fn count(&self, events: &'static str) {
        *self.counts.lock().entry(events).or_default() += 1;
    }

    /// The counts and the duration, in one line.
    pub(crate) fn summary(&self) -> String {
        let counts: Vec<_> =
            self.counts.lock().iter().map(|(events, count)| format!("{count} {events}")).collect();
        format!("{}, {} s", counts.join(", "), self.elapsed().as_secs())
    }

    /// Adds the servers' logs from now on. `LEVEE_SIM_LOG` selects them, as in `levee=debug,openraft=info`.
    pub(crate) fn capture_logs(self: &Arc<Self>, scheduler: &Arc<Scheduler>) {
        // The detection of clock skew and the timing of locks read the machine's real clocks.
        let filter = std::env::var("LEVEE_SIM_LOG").unwrap_or_else(|_| {
            "levee=info,levee_cluster::clock_skew=off,levee_replica::stream::lock=off".to_owned()
        });
        let filter: Targets = filter.parse().expect("LEVEE_SIM_LOG lists targets and levels");
        let logs = Logs { trace: Arc::clone(self), scheduler: Arc::clone(scheduler) };
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(logs).with(filter))
            .expect("a process has one run");
    }

    /// All lines.
    pub(crate) fn text(&self) -> String {
        let mut text = self.lines.lock().join("\n");
        text.push('\n');
        text
    }
}

struct Logs {
    trace: Arc<Trace>,
    scheduler: Arc<Scheduler>,
}

impl<S: Subscriber> Layer<S> for Logs {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if let Some((_, events)) = COUNTED_FIELDS.iter().find(|(name, _)| *name == field.name())
                && format!("{value:?}") != "0"
            {
                self.trace.count(events);
            }
            let _ = if field.name() == "message" {
                write!(text, " {value:?}")
            } else {
                write!(text, " {field}={value:?}")
            };
        });
        self.trace.note(format_args!("{} {}{text}", self.scheduler.current(), event.metadata().level()));
    }
}
