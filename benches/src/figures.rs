//! Measurements: named figures, the results of one run, and the meter for process costs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::process;
use crate::servers::Servers;

/// A quantity measured in a run. The names are stored in result files.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    /// Messages per second; deliveries for core publish and subscribe.
    Rate,
    /// Server CPU seconds per million messages, up to the last reply.
    CpuPerMillion,
    /// Server CPU seconds per million messages, including later background work such as compactions.
    CpuPerMillionSettled,
    /// Bytes written to files per payload byte, after servers have settled.
    WrittenPerPayloadByte,
    /// Peak resident memory of all servers, MiB.
    PeakMemoryMib,
    /// CPU seconds of the load client per million messages.
    ClientCpuPerMillion,
    /// Part of the machine's CPU that neither servers nor client used.
    OthersShare,
    /// Messages per second offered during the latency measurement.
    Offered,
    /// Messages per second completed during the latency measurement.
    Kept,
    /// Latency from the moment a message was due, microseconds, median.
    LatencyP50Us,
    /// That latency's 99th percentile.
    LatencyP99Us,
    /// That latency's 99.9th percentile.
    LatencyP999Us,
    /// From the moment a message was due until its consumer has it, microseconds, median.
    DeliveryP50Us,
    /// That time's 99th percentile.
    DeliveryP99Us,
    /// The most messages per second at which the p99 of acks and of deliveries is under 50 ms.
    SustainedRate,
    /// The median latency of the same load on the [floor](crate::load::floor), microseconds.
    FloorP50Us,
    /// Payload that is acknowledged, MB/s.
    PayloadRate,
    /// The disk's best rate of synced writes, MB/s.
    DiskRate,
    /// From requesting a sequence to the first message, milliseconds, median.
    FirstMessageMs,
    /// The longest time to the first message, milliseconds.
    FirstMessageMaxMs,
    /// CPU cores in use while idle.
    IdleCores,
    /// Resident memory while idle, MiB.
    IdleMemoryMib,
    /// Resident memory above that of empty servers, MiB.
    MemoryAboveEmptyMib,
    /// Creating all streams of a row, seconds.
    CreateSeconds,
    /// From the start of a killed server until its streams answer, seconds.
    ReadySeconds,
    /// From the start of a killed server until a publish is acknowledged, seconds.
    FirstAckSeconds,
    /// Resident memory after recovery, MiB.
    ReadyMemoryMib,
    /// Stopping and starting until streams answer, seconds.
    RestartSeconds,
    /// Disk used, MiB, after it no longer changes.
    DiskMib,
    /// Disk used above that of an empty store, MiB.
    DiskGrowthMib,
    /// Size of the stream's live messages, MiB.
    LiveMib,
    /// Disk used per live byte.
    DiskPerLiveByte,
    /// From the last publish until disk use no longer changes, seconds.
    SettleSeconds,
    /// Resident memory above that of empty servers, bytes per subject.
    MemoryPerSubject,
    /// Direct gets of a subject's last message, per second.
    LastBySubjectRate,
    /// Messages per second of a consumer whose filter matches a hundredth of the stream.
    FilteredRate,
    /// Time from a request to its complete response in a closed loop, microseconds, median.
    AnswerP50Us,
    /// That response time's 99th percentile.
    AnswerP99Us,
    /// From when the last message or consumer was due for removal until all are removed, seconds.
    GoneSeconds,
    /// Messages or consumers remaining at the time limit.
    LeftAtLimit,
    /// Server CPU seconds from the last publish until all messages are removed, per million.
    GoingCpuPerMillion,
    /// Consumers created, before the time limit.
    ConsumersCreated,
    /// Consumers created per second.
    ConsumerRate,
    /// Growth in resident memory of all nodes, bytes per consumer.
    MemoryPerConsumer,
    /// SUB and UNSUB pairs per second on an unrelated subject, while the consumers exist.
    SubscribeRate,
    /// Server CPU seconds per million such pairs.
    SubscribeCpuPerMillion,
    /// Messages per second from ten synchronous publishers into a stream with idle consumers.
    PublishBesideRate,
    /// Server CPU seconds per million publishes into a stream with idle consumers.
    PublishBesideCpuPerMillion,
    /// Resident memory before the consumers, MiB.
    MemoryBeforeMib,
    /// Resident memory after the first half of the consumers, MiB.
    MemoryHalfwayMib,
    /// Resident memory after all consumers are removed, MiB.
    MemoryAfterMib,
    /// From killing a stream's leader until it has a new one and every polled consumer has delivered a
    /// message, seconds.
    FailoverSeconds,
    /// Delay of redeliveries beyond the ack wait, milliseconds, median.
    LateP50Ms,
    /// The longest such delay, milliseconds.
    LateMaxMs,
    /// Payload that was acknowledged while a server was down, MiB.
    MissedMib,
    /// What a restarted server writes to files until two seconds after it is current, MiB.
    ReturnWrittenMib,
    /// From the start of a server until its replica is current, seconds.
    CurrentSeconds,
    /// Publishes that were refused or timed out.
    PublishErrors,
}

impl Figure {
    /// Figures that go into a separate table, one per line.
    pub const OF_FEW_ROWS: &[Self] = &[
        Self::SustainedRate,
        Self::FirstMessageMs,
        Self::FirstMessageMaxMs,
        Self::IdleCores,
        Self::IdleMemoryMib,
        Self::MemoryAboveEmptyMib,
        Self::CreateSeconds,
        Self::ReadySeconds,
        Self::FirstAckSeconds,
        Self::ReadyMemoryMib,
        Self::RestartSeconds,
        Self::LiveMib,
        Self::DiskMib,
        Self::DiskGrowthMib,
        Self::DiskPerLiveByte,
        Self::SettleSeconds,
        Self::MemoryPerSubject,
        Self::LastBySubjectRate,
        Self::FilteredRate,
        Self::AnswerP50Us,
        Self::AnswerP99Us,
        Self::GoneSeconds,
        Self::LeftAtLimit,
        Self::GoingCpuPerMillion,
        Self::ConsumersCreated,
        Self::ConsumerRate,
        Self::MemoryPerConsumer,
        Self::SubscribeRate,
        Self::SubscribeCpuPerMillion,
        Self::PublishBesideRate,
        Self::PublishBesideCpuPerMillion,
        Self::MemoryBeforeMib,
        Self::MemoryHalfwayMib,
        Self::MemoryAfterMib,
        Self::FailoverSeconds,
        Self::LateP50Ms,
        Self::LateMaxMs,
        Self::MissedMib,
        Self::ReturnWrittenMib,
        Self::CurrentSeconds,
        Self::PublishErrors,
    ];

    /// The label in tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Rate => "msg/s",
            Self::CpuPerMillion => "CPU s/M",
            Self::CpuPerMillionSettled => "CPU s/M with background work",
            Self::WrittenPerPayloadByte => "bytes written per payload byte",
            Self::PeakMemoryMib => "peak memory, MiB",
            Self::ClientCpuPerMillion => "client CPU s/M",
            Self::OthersShare => "CPU used by others",
            Self::Offered => "offered msg/s",
            Self::Kept => "answered msg/s",
            Self::LatencyP50Us => "median latency, us",
            Self::LatencyP99Us => "p99, us",
            Self::LatencyP999Us => "p99.9, us",
            Self::DeliveryP50Us => "time to delivery, p50, us",
            Self::DeliveryP99Us => "time to delivery, p99, us",
            Self::SustainedRate => "highest msg/s with p99 under 50 ms",
            Self::FloorP50Us => "the floor's median, us",
            Self::PayloadRate => "payload MB/s",
            Self::DiskRate => "the disk's best synced rate, MB/s",
            Self::FirstMessageMs => "time to first message, ms",
            Self::FirstMessageMaxMs => "longest time to first message, ms",
            Self::IdleCores => "CPU cores while idle",
            Self::IdleMemoryMib => "memory while idle, MiB",
            Self::MemoryAboveEmptyMib => "memory above empty, MiB",
            Self::CreateSeconds => "creating the streams, s",
            Self::ReadySeconds => "SIGKILL, start, ready, s",
            Self::FirstAckSeconds => "SIGKILL, start, first ack, s",
            Self::ReadyMemoryMib => "memory when ready, MiB",
            Self::RestartSeconds => "restart, s",
            Self::DiskMib => "disk, MiB",
            Self::DiskGrowthMib => "disk above empty, MiB",
            Self::LiveMib => "live, MiB",
            Self::DiskPerLiveByte => "disk per live byte",
            Self::SettleSeconds => "until disk use settled, s",
            Self::MemoryPerSubject => "memory per subject, bytes",
            Self::LastBySubjectRate => "last-by-subject gets/s",
            Self::FilteredRate => "filtered consumer msg/s",
            Self::AnswerP50Us => "request to answer, p50, us",
            Self::AnswerP99Us => "request to answer, p99, us",
            Self::GoneSeconds => "all gone after the last was due, s",
            Self::LeftAtLimit => "still there at the time limit",
            Self::GoingCpuPerMillion => "CPU s/M from the last publish until all are gone",
            Self::ConsumersCreated => "consumers created within the time limit",
            Self::ConsumerRate => "consumers created/s",
            Self::MemoryPerConsumer => "memory of all nodes per consumer, bytes",
            Self::SubscribeRate => "SUB and UNSUB beside the consumers, pairs/s",
            Self::SubscribeCpuPerMillion => "SUB and UNSUB beside the consumers, CPU s/M",
            Self::PublishBesideRate => "10 publishers, one at a time, beside the consumers, msg/s",
            Self::PublishBesideCpuPerMillion => "publishing beside the consumers, CPU s/M",
            Self::MemoryBeforeMib => "memory before the consumers, MiB",
            Self::MemoryHalfwayMib => "memory when half of them have come and gone, MiB",
            Self::MemoryAfterMib => "memory when they are gone, MiB",
            Self::FailoverSeconds => "SIGKILL of the leader, stream and consumers answer again, s",
            Self::LateP50Ms => "unacked messages delivered again, late by, p50, ms",
            Self::LateMaxMs => "unacked messages delivered again, late by, at most, ms",
            Self::MissedMib => "missed by a server, MiB",
            Self::ReturnWrittenMib => "written by the returning server, MiB",
            Self::CurrentSeconds => "from its start until it is current, s",
            Self::PublishErrors => "failed publishes",
        }
    }
}

/// The measurements of one run.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Outcome(pub BTreeMap<Figure, f64>);

impl Outcome {
    /// One figure, if this run has it.
    #[must_use]
    pub fn get(&self, figure: Figure) -> Option<f64> {
        self.0.get(&figure).copied()
    }

    /// Records a figure.
    pub fn set(&mut self, figure: Figure, value: f64) {
        self.0.insert(figure, value);
    }

    /// Records latency percentiles.
    pub fn set_latency(&mut self, nanoseconds: &Histogram<u64>) {
        let at = |quantile| nanoseconds.value_at_quantile(quantile) as f64 / 1e3;
        self.set(Figure::LatencyP50Us, at(0.5));
        self.set(Figure::LatencyP99Us, at(0.99));
        self.set(Figure::LatencyP999Us, at(0.999));
    }

    /// Records the response times of a closed loop.
    pub fn set_answers(&mut self, nanoseconds: &Histogram<u64>) {
        self.set(Figure::AnswerP50Us, nanoseconds.value_at_quantile(0.5) as f64 / 1e3);
        self.set(Figure::AnswerP99Us, nanoseconds.value_at_quantile(0.99) as f64 / 1e3);
    }

    /// The outcome of an open loop, with its offered and achieved messages per second.
    #[must_use]
    pub fn of_open_loop(nanoseconds: &Histogram<u64>, offered: u64, kept: f64) -> Self {
        let mut outcome = Self::default();
        outcome.set_latency(nanoseconds);
        outcome.set(Figure::Offered, offered as f64);
        outcome.set(Figure::Kept, kept);
        outcome
    }

    /// Merges in another outcome's figures.
    pub fn add(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

/// Resource counters at the start of a measurement.
pub struct Meter {
    start: Instant,
    servers_cpu: f64,
    client_cpu: f64,
    machine_busy: f64,
    written: u64,
}

impl Meter {
    /// Reads all counters.
    pub fn start(servers: &Servers) -> anyhow::Result<Self> {
        Ok(Self {
            start: Instant::now(),
            servers_cpu: servers.cpu_seconds()?,
            client_cpu: process::cpu_seconds(std::process::id())?,
            machine_busy: process::machine_busy_seconds()?,
            written: servers.written_bytes()?,
        })
    }

    /// The cost of `messages` messages since the start.
    pub fn finish(&self, servers: &Servers, messages: u64) -> anyhow::Result<Outcome> {
        let seconds = self.start.elapsed().as_secs_f64();
        let servers_cpu = servers.cpu_seconds()? - self.servers_cpu;
        let client_cpu = process::cpu_seconds(std::process::id())? - self.client_cpu;
        let busy = process::machine_busy_seconds()? - self.machine_busy;
        let cpus = std::thread::available_parallelism().map_or(1.0, |cpus| cpus.get() as f64);
        let millions = messages as f64 / 1e6;
        let mut outcome = Outcome::default();
        outcome.set(Figure::Rate, messages as f64 / seconds);
        outcome.set(Figure::CpuPerMillion, servers_cpu / millions);
        outcome.set(Figure::ClientCpuPerMillion, client_cpu / millions);
        outcome
            .set(Figure::OthersShare, ((busy - servers_cpu - client_cpu) / (seconds * cpus)).clamp(0.0, 1.0));
        Ok(outcome)
    }

    /// Waits at most `within` for the servers to stop writing, then records the total CPU and bytes written.
    pub fn settle(
        &self,
        servers: &Servers,
        outcome: &mut Outcome,
        messages: u64,
        payload_bytes: u64,
        within: Duration,
    ) -> anyhow::Result<()> {
        let written = servers.wait_until_quiet(within)?;
        let cpu = servers.cpu_seconds()? - self.servers_cpu;
        outcome.set(Figure::CpuPerMillionSettled, cpu / (messages as f64 / 1e6));
        if payload_bytes > 0 {
            outcome
                .set(Figure::WrittenPerPayloadByte, (written - self.written) as f64 / payload_bytes as f64);
        }
        Ok(())
    }
}
