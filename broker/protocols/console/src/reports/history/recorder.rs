//! Samples this server, its replicas, and the consumers of the streams that it leads. It reads only local state, and resumes no
//! quiesced group.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_config::levee::ConsoleMode;
use levee_monitor::http::{MonitoringSource as _, processor_seconds};
use levee_monitor::{Monitor, prometheus};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_reports::histogram::Histogram;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Target;
use super::series::{INTERVAL, Point, SPAN, Series};
use crate::console::blocking;
use crate::reports::clients;

/// A round that adds more points than this makes the recorder skip rounds in proportion, which bounds its memory.
const POINTS_PER_ROUND: usize = 2_000;
/// The same for the streams and consumers that a round reads, which bounds its processor time.
const READS_PER_ROUND: usize = 10_000;
/// How long a round may read messages to count pending ones. A consumer that is not counted by then misses the round.
const COUNT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Recorder {
    server: Mutex<VecDeque<ServerPoint>>,
    /// By group, so that a stream that is created again starts afresh.
    streams: Mutex<HashMap<GroupId, StreamHistory>>,
    pub(in crate::reports) clients: clients::Samples,
}

/// The counters of a server's report at one time.
#[derive(Clone, Deserialize, Serialize)]
struct ServerPoint {
    now: Timestamp,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    cpu_seconds: Option<f64>,
    commits: Histogram,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct ServerHistory {
    name: String,
    start: Timestamp,
    points: Vec<ServerPoint>,
}

#[derive(Default)]
struct StreamHistory {
    own: Series,
    /// By name and time of creation.
    consumers: HashMap<(ConsumerName, Timestamp), Series>,
}

impl Recorder {
    /// Samples until the node is gone.
    pub(crate) fn start(monitor: &Arc<Monitor>) -> Arc<Self> {
        let recorder = Arc::new(Self::default());
        tasks::spawn("console history", Arc::clone(&recorder).run(Arc::downgrade(monitor)));
        recorder
    }

    pub(in crate::reports) fn of_server(&self, monitor: &Monitor) -> ServerHistory {
        let points = self.server.lock().iter().cloned().collect();
        ServerHistory { name: monitor.name.clone(), start: monitor.clock.time_of(monitor.started), points }
    }

    /// Empty if this server has no replica of the stream, or has not led the consumer.
    pub(in crate::reports) fn of_stream(&self, monitor: &Monitor, target: &Target) -> Vec<Point> {
        let find = || {
            let jetstream = monitor.jetstream.as_ref()?;
            let group = jetstream
                .server
                .directory()
                .group(&AccountName::parse(&target.account).ok()?, target.stream.as_str())?;
            let Some(name) = &target.consumer else {
                return Some(self.streams.lock().get(&group)?.own.points());
            };
            let replica = jetstream.host.replicas().get(group)?;
            let created = replica.read(|machine, _| machine.consumer(name).map(|ledger| ledger.created()))?;
            Some(self.streams.lock().get(&group)?.consumers.get(&(name.clone(), created))?.points())
        };
        find().unwrap_or_default()
    }

    async fn run(self: Arc<Self>, monitor: Weak<Monitor>) {
        let mut rounds_to_skip = 0;
        while let Some(monitor) = monitor.upgrade() {
            let (recorder, clock) = (Arc::clone(&self), monitor.clock.clone());
            let Ok(skip) = blocking(move || recorder.sample(&monitor, rounds_to_skip)).await else { return };
            rounds_to_skip = skip;
            // All servers sample at the same times, so that their points can be added up and merged. The margin keeps a timer that
            // fires early from sampling an interval twice.
            let wait = Nanos(INTERVAL.0 - clock.now().0.rem_euclid(INTERVAL.0)).to_std();
            tokio::time::sleep(wait + Duration::from_millis(20)).await;
        }
    }

    /// Runs one round. Takes and returns the number of rounds that leave out streams and consumers.
    fn sample(&self, monitor: &Monitor, rounds_to_skip: usize) -> usize {
        let config = Arc::clone(&monitor.active_config.load().config);
        let may_have_viewers = config.http.is_some() || config.https.is_some() || config.cluster.is_some();
        if config.levee.console == ConsoleMode::Off || !may_have_viewers {
            self.server.lock().clear();
            self.streams.lock().clear();
            return 0;
        }
        self.sample_server(monitor);
        if rounds_to_skip > 0 || !monitor.accepts_clients() {
            return rounds_to_skip.saturating_sub(1);
        }
        self.sample_streams(monitor)
    }

    fn sample_server(&self, monitor: &Monitor) {
        let (now, totals) = (monitor.clock.now(), monitor.sessions.totals());
        let point = ServerPoint {
            now,
            in_msgs: totals.received.msgs,
            out_msgs: totals.sent.msgs,
            in_bytes: totals.received.bytes,
            out_bytes: totals.sent.bytes,
            cpu_seconds: processor_seconds(),
            commits: prometheus::commit_latencies(),
        };
        let mut points = self.server.lock();
        points.retain(|point| point.now < now && now.since(point.now) <= SPAN);
        points.push_back(point);
    }

    /// Returns the number of rounds to skip.
    fn sample_streams(&self, monitor: &Monitor) -> usize {
        let Some(jetstream) = &monitor.jetstream else { return 0 };
        let (deadline, mut reads, mut added) = (clock::monotonic() + COUNT_TIMEOUT, 0, 0);
        let mut streams = self.streams.lock();
        // What is not moved back has been deleted.
        let mut before = std::mem::take(&mut *streams);
        for replica in jetstream.host.replicas().all() {
            let mut old = before.remove(&replica.group_id()).unwrap_or_default();
            let mut history = StreamHistory { own: old.own, consumers: HashMap::new() };
            let (time, leader) = (monitor.clock.now(), replica.leader());
            let (state, consumers) = replica.read(|machine, _| {
                // Direct consumers serve mirrors, and the API hides them.
                let shown = machine.consumers().filter(|(_, ledger)| !ledger.config().direct);
                let keys = shown.map(|(name, ledger)| (name.clone(), ledger.created()));
                (machine.state(), keys.collect::<Vec<_>>())
            });
            reads += 1 + consumers.len();
            // Without a leader, the replica may be far behind.
            if leader.is_some() || replica.group().leader_seen().is_some() {
                let values = [state.last_seq.0, state.messages, state.bytes];
                added += usize::from(history.own.record(Point { time, values }));
            }
            history.own.expire(time);
            for key in consumers {
                let driver = leader.as_ref().and_then(|leader| leader.driver(&key.0));
                let info = driver.and_then(|driver| driver.info_by(&replica, Some(deadline)));
                let known = old.consumers.remove(&key);
                let Some(mut series) = known.or_else(|| info.is_some().then(Series::default)) else {
                    continue;
                };
                if let Some(info) = info {
                    let values = [info.delivered.consumer_seq, info.num_pending, info.num_ack_pending];
                    added += usize::from(series.record(Point { time, values }));
                }
                series.expire(time);
                history.consumers.insert(key, series);
            }
            streams.insert(replica.group_id(), history);
        }
        (added / POINTS_PER_ROUND).max(reads / READS_PER_ROUND)
    }
}
