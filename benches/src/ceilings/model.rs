//! The serial stages of both servers, and the ceilings that follow from their time. A stage is a thread, a task or a lock of
//! which a server has a fixed number. A change that adds one to the message path must add a row here.

use crate::ceilings::loads::Load;
use crate::ceilings::sampling::{self, Stack, Usage};
use crate::servers::Side;

/// The largest share of a server's CPU time that one instance of a stage of Levee should take.
pub(super) const SHARE_MAX: f64 = 0.03;

/// The threads that take turns at being the writer.
pub(super) const WRITER: &str = "storage-writer";
/// The threads among which the writer divides a large round.
const PARTS: &str = "storage-part";
/// RocksDB runs these on one thread at a time.
const LOG_FUNCTIONS: &[&str] =
    &["WriteToWAL", "WriteGroupToWAL", "log::Writer::AddRecord", "PreprocessWrite"];
const MEMTABLE_FUNCTIONS: &[&str] = &["WriteBatchInternal::InsertInto", "MemTable::Add"];
/// A thread that has written a round runs this beside the next one.
const DETACHED_FUNCTIONS: &[&str] = &["DetachedSync>::run"];
const CALLBACK_FUNCTIONS: &[&str] = &["completion::report_all"];

const LEVEE_STAGES: &[(&str, Source)] = &[
    ("a round of the writer", Source::Round),
    ("syncing and completing rounds", Source::Completion),
    ("bulk writers", Source::Threads("storage-bulk")),
    ("moving and cleaning values", Source::Threads("storage-values")),
    ("freeing files", Source::Threads("storage-free")),
    ("reclaiming blocks", Source::Threads("storage-reclaim")),
    ("background syncs", Source::Threads("storage-flusher")),
    ("RocksDB's flushes", Source::Threads("rocksdb:high")),
    ("RocksDB's compactions", Source::Threads("rocksdb:low")),
    ("Raft readers", Source::Task(Count::Connections, &["RaftService>::exchange"])),
    ("Raft dialers", Source::Task(Count::Connections, &["grpc::Dialer"])),
    ("inbound sockets", Source::Task(Count::Connections, &["server::serve_connection"])),
    ("outbound sockets", Source::Task(Count::Connections, &["H2ClientFuture"])),
    ("bodies of requests", Source::Task(Count::Connections, &["h2::client::PipeMap"])),
    ("bodies of responses", Source::Task(Count::Connections, &["h2::server::H2Stream"])),
    ("link readers", Source::Task(Count::Peers, &["levee_cluster::receive", "levee_cluster::service"])),
    ("checkpoints", Source::Task(Count::One, &["checkpoints::run"])),
    ("supervising publishes", Source::Task(Count::One, &["forwarder::supervise"])),
    ("elections, on a timer", Source::Task(Count::One, &["election::run"])),
    ("log retention, on a timer", Source::Task(Count::One, &["retention::run"])),
    ("streams' usage, on a timer", Source::Task(Count::One, &["usage::watch"])),
];

/// All of Raft's traffic to a peer takes the one route of the system account. `createRoute` starts its two goroutines.
const NATS_STAGES: &[(&str, Source)] = &[
    ("Raft's send queue", Source::Task(Count::One, &["(*sendq).internalLoop"])),
    ("route readers", Source::Task(Count::Peers, &["createRoute.func1;"])),
    ("route writers", Source::Task(Count::Peers, &["createRoute.func2;"])),
    ("the sublist's lock", Source::Lock(&["(*Sublist).match", "(*Sublist).reduceCacheCount"])),
];

/// In these, a goroutine waits for a lock or helps the garbage collector.
const GO_WAITS: &[&str] = &["sync.(*Mutex)", "sync.(*RWMutex)", "runtime.gcAssist"];

/// Where the time of a stage is found.
#[derive(Clone, Copy, Debug)]
enum Source {
    /// See [`Measurement::round`].
    Round,
    /// See [`Measurement::completion_seconds`].
    Completion,
    /// The threads of this name, which work independently.
    Threads(&'static str),
    /// The stacks that contain one of these. A stack belongs to the task that it names first.
    Task(Count, &'static [&'static str]),
    /// The stacks of any task that contain one of these functions, which hold a server-wide lock of nats-server.
    Lock(&'static [&'static str]),
}

/// How many instances of a task a server has.
#[derive(Clone, Copy, Debug)]
enum Count {
    One,
    Peers,
    /// One for each of the connections that carry Raft's logs in one direction.
    Connections,
}

/// The modelled server.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Machine {
    /// The cores of a modelled server. Levee runs with as many worker threads.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..))]
    pub cores: u16,
    /// What its disk writes, in MB a second.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..))]
    pub disk_mb: u32,
    /// The time of a sync on that disk, in microseconds.
    #[arg(long, default_value_t = 50)]
    pub sync_micros: u32,
}

impl Machine {
    fn write_seconds(self, bytes: f64) -> f64 {
        bytes / (f64::from(self.disk_mb) * 1e6)
    }

    /// Follows `log_connections` in raft/src/transport/grpc.rs.
    fn connections_per_peer(self) -> usize {
        usize::from(self.cores / 4).clamp(1, 8)
    }
}

/// One load on one kind of server.
#[derive(Debug)]
pub struct Measurement {
    pub(super) side: Side,
    pub(super) load: Load,
    pub(super) usage: Usage,
    pub(super) stacks: Vec<Stack>,
}

/// Something that limits the throughput.
#[derive(Debug)]
pub(super) struct Limit {
    pub(super) name: &'static str,
    /// False for the cores and the disk.
    pub(super) is_stage: bool,
    /// How many of it a server has.
    pub(super) instances: usize,
    /// The time of all instances on all servers.
    pub(super) seconds: f64,
    /// The time of one instance, relative to the CPU time of its server.
    pub(super) share: f64,
    /// The messages a second at which all instances are busy.
    pub(super) ceiling: f64,
}

/// A step on the critical path of the writer's rounds.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) seconds: f64,
}

impl Measurement {
    /// The sampled stacks, in the folded format of flame graphs.
    #[must_use]
    pub fn folded_stacks(&self) -> String {
        sampling::folded(&self.stacks)
    }

    /// Everything that took time, from the lowest ceiling up. The disk is always among it.
    pub(super) fn limits(&self, machine: Machine) -> Vec<Limit> {
        let Self { load, usage, .. } = self;
        let limit = |name, is_stage, instances: usize, seconds: f64| {
            let each = seconds / instances as f64;
            let (share, ceiling) = (each / usage.cpu_seconds, usage.messages * load.servers as f64 / each);
            Limit { name, is_stage, instances, seconds, share, ceiling }
        };
        // The kernel counts no writes to a tmpfs.
        let disk_bytes = usage.disk_bytes.max(usage.messages * (load.payload_bytes * load.servers) as f64);
        let mut limits = vec![
            limit("all cores", false, machine.cores.into(), usage.cpu_seconds),
            limit("the disk", false, 1, machine.write_seconds(disk_bytes)),
        ];
        for &(name, source) in self.stages() {
            let (instances, seconds) = self.time_of(name, source, machine);
            if instances > 0 && seconds > 0.0 {
                limits.push(limit(name, true, instances, seconds));
            }
        }
        limits.sort_by(|one, other| one.ceiling.total_cmp(&other.ceiling));
        limits
    }

    /// The steps of a round, which follow each other. The writer waits while its parts run. Its callbacks and its waits count
    /// here even if they are detached, because no counter tells how many are.
    pub(super) fn round(&self, machine: Machine) -> [Step; 6] {
        let (writer, pool) = (self.usage.threads(WRITER).seconds, self.usage.threads(PARTS).seconds);
        let [logging, inserting] =
            [LOG_FUNCTIONS, MEMTABLE_FUNCTIONS].map(|functions| self.seconds_in(PARTS, functions));
        let (parts, [syncing, writing]) = (self.parts_per_write().unwrap_or(1.0), self.waits(machine));
        [
            ("the writer's CPU time", writer - self.seconds_in(WRITER, DETACHED_FUNCTIONS)),
            ("the parts, in RocksDB's log", logging),
            // The first part to arrive is usually inserted alone, and then the others together.
            ("the parts, in memtables", inserting * f64::min(2.0 / parts, 1.0)),
            ("the parts, elsewhere", (pool - logging - inserting) / parts),
            ("waits for syncs", syncing),
            ("waits for writes", writing),
        ]
        .map(|(name, seconds)| Step { name, seconds })
    }

    /// The time of the detached syncs and of their callbacks, which follow each other. Zero if no sync is detached.
    fn completion_seconds(&self, machine: Machine) -> f64 {
        let detached = self.seconds_in(WRITER, DETACHED_FUNCTIONS);
        let callbacks = self.seconds_in(PARTS, CALLBACK_FUNCTIONS) / self.parts_per_write().unwrap_or(1.0);
        if detached > 0.0 { detached + callbacks + self.waits(machine).iter().sum::<f64>() } else { 0.0 }
    }

    /// The modelled disk's time for the writer's syncs, and for its bytes.
    fn waits(&self, machine: Machine) -> [f64; 2] {
        let bytes = self.usage.counter("levee_storage_written_bytes_total");
        let own_bytes = (bytes - self.usage.counter("levee_storage_bulk_bytes_total")).max(0.0);
        // Large blocks go to the value log, which a writer that writes them itself must sync before RocksDB's log.
        let syncs_per_round = if self.load.window > 1 && own_bytes > bytes / 2.0 { 2.0 } else { 1.0 };
        let syncs = self.usage.counter("levee_storage_syncs_total") * syncs_per_round;
        [syncs * f64::from(machine.sync_micros) / 1e6, machine.write_seconds(own_bytes)]
    }

    /// The CPU time that the threads of a name spend in these functions.
    fn seconds_in(&self, thread: &str, functions: &[&str]) -> f64 {
        let stacks = || self.stacks.iter().filter(|stack| stack.thread == thread);
        let inside = stacks().filter(|stack| position(stack, functions).is_some()).count();
        self.usage.threads(thread).seconds * inside as f64 / stacks().count().max(1) as f64
    }

    /// The mean number of parts of the writes that were divided, if any were.
    pub(super) fn parts_per_write(&self) -> Option<f64> {
        let divided = self.usage.counter("levee_storage_divided_writes_total");
        (divided > 0.0).then(|| (self.usage.counter("levee_storage_write_parts_total") / divided).max(1.0))
    }

    fn stages(&self) -> &'static [(&'static str, Source)] {
        if self.side == Side::Levee { LEVEE_STAGES } else { NATS_STAGES }
    }

    /// The instances of a stage on one server, and its seconds on all.
    fn time_of(&self, name: &str, source: Source, machine: Machine) -> (usize, f64) {
        let peers = self.load.servers - 1;
        match source {
            Source::Round => (1, self.round(machine).iter().map(|step| step.seconds).sum()),
            Source::Completion => (1, self.completion_seconds(machine)),
            Source::Threads(name) => {
                let threads = self.usage.threads(name);
                (threads.count.div_ceil(self.load.servers), threads.seconds)
            }
            Source::Task(count, _) => {
                let instances = match count {
                    Count::One => 1,
                    Count::Peers => peers,
                    Count::Connections => peers * machine.connections_per_peer(),
                };
                (instances, self.sampled_seconds(|stack| task_of(stack, self.stages()) == Some(name)))
            }
            Source::Lock(holders) => {
                let holds =
                    |stack: &Stack| position(stack, holders).is_some() && position(stack, GO_WAITS).is_none();
                (1, self.sampled_seconds(holds))
            }
        }
    }

    fn sampled_seconds(&self, is_selected: impl Fn(&Stack) -> bool) -> f64 {
        let selected = self.stacks.iter().filter(|stack| is_selected(stack)).count();
        self.usage.cpu_seconds * selected as f64 / self.stacks.len().max(1) as f64
    }
}

fn task_of(stack: &Stack, stages: &[(&'static str, Source)]) -> Option<&'static str> {
    let named = stages.iter().filter_map(|&(name, source)| match source {
        Source::Task(_, patterns) => Some((position(stack, patterns)?, name)),
        _ => None,
    });
    named.min().map(|(_, name)| name)
}

/// Where the first of these patterns occurs in a stack.
fn position(stack: &Stack, patterns: &[&str]) -> Option<usize> {
    patterns.iter().filter_map(|pattern| stack.frames.find(pattern)).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ceilings::sampling::Threads;

    const MACHINE: Machine = Machine { cores: 32, disk_mb: 1000, sync_micros: 1000 };

    /// A million messages on three servers, in 100 seconds of CPU time.
    fn measured(threads: &[(&str, f64)], counters: &[(&str, f64)], stacks: &[(&str, &str)]) -> Measurement {
        let usage = Usage {
            messages: 1e6,
            cpu_seconds: 100.0,
            threads: threads
                .iter()
                .map(|&(name, seconds)| (name.into(), Threads { count: 9, seconds }))
                .collect(),
            counters: counters
                .iter()
                .map(|&(name, value)| (format!("levee_storage_{name}_total"), value))
                .collect(),
            ..Usage::default()
        };
        Measurement {
            side: Side::Levee,
            load: Load { name: "test", servers: 3, streams: 1, window: 100, payload_bytes: 1 },
            usage,
            stacks: stacks
                .iter()
                .map(|&(thread, frames)| Stack { thread: thread.into(), frames: frames.into() })
                .collect(),
        }
    }

    #[test]
    fn a_writer_that_does_everything_itself_is_one_stage_and_syncs_twice() {
        let measurement = measured(&[(WRITER, 5.0)], &[("syncs", 1000.0), ("written_bytes", 3e9)], &[]);

        assert_eq!(measurement.round(MACHINE).map(|step| step.seconds), [5.0, 0.0, 0.0, 0.0, 2.0, 3.0]);
        let lowest = &measurement.limits(MACHINE)[0];
        assert_eq!((lowest.instances, lowest.share, lowest.ceiling), (1, 0.1, 300_000.0));
    }

    #[test]
    fn a_divided_round_takes_all_of_the_log_and_a_fraction_of_the_rest() {
        let stacks = [
            (PARTS, "rocksdb::DBImpl::WriteImpl;rocksdb::DBImpl::WriteGroupToWAL;write"),
            (PARTS, "rocksdb::DBImpl::WriteImpl;rocksdb::WriteBatchInternal::InsertInto"),
            (PARTS, "rocksdb::MemTable::Add;memcpy"),
            (PARTS, "callbacks"),
            (WRITER, "rocksdb::MemTable::Add"),
        ];
        let steps = |parts: f64| {
            let counters = [
                ("syncs", 1000.0),
                ("written_bytes", 3e9),
                ("bulk_bytes", 2e9),
                ("divided_writes", 10.0),
                ("write_parts", 10.0 * parts),
            ];
            measured(&[(WRITER, 1.0), (PARTS, 16.0)], &counters, &stacks)
                .round(MACHINE)
                .map(|step| step.seconds)
        };

        assert_eq!(steps(8.0), [1.0, 4.0, 2.0, 0.5, 1.0, 1.0]);
        assert_eq!(steps(1.0), [1.0, 4.0, 8.0, 4.0, 1.0, 1.0]);
    }

    #[test]
    fn a_detached_sync_and_its_callbacks_are_a_stage_beside_the_round() {
        let stacks = [
            (WRITER, "<levee_storage::write::writer::DetachedSync>::run;fdatasync"),
            (WRITER, "<levee_storage::write::parts::Parts>::divide"),
            (PARTS, "levee_storage::write::completion::report_all"),
        ];
        let counters = [("syncs", 1000.0), ("divided_writes", 10.0), ("write_parts", 80.0)];

        let measurement = measured(&[(WRITER, 6.0), (PARTS, 16.0)], &counters, &stacks);

        assert_eq!(measurement.round(MACHINE)[0].seconds, 3.0);
        assert_eq!(measurement.completion_seconds(MACHINE), 3.0 + 2.0 + 1.0);
    }

    #[test]
    fn a_stack_counts_for_its_outermost_task_whose_instances_share_the_time() {
        let stacks = [
            ("worker", "poll;<levee_raft::transport::grpc::Dialer>::run;drop<H2ClientFuture>"),
            ("worker", "poll;openraft::core::RaftCore"),
        ];

        let limits = measured(&[], &[], &stacks).limits(MACHINE);

        let stages = limits.iter().filter(|limit| limit.is_stage);
        let stages: Vec<_> = stages.map(|stage| (stage.name, stage.instances, stage.share)).collect();
        assert_eq!(stages, [("Raft dialers", 16, 0.5 / 16.0)]);
    }
}
