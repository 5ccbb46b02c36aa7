//! The rows of the comparison with nats-server.
//!
//! Latency is measured at about half the rate that the slower side could sustain on two CPUs.

use crate::load::Load;
use crate::load::application::Rate;
use crate::load::fetch::Acks;
use crate::load::request_reply::Inbox;
use crate::load::space::Loss;
use crate::messages::{Header, Subjects};
use crate::report::number;
use crate::servers::Side;
use crate::setup::Storage;

mod consumers;
mod streams;

const WINDOW: u64 = 4000;
const KIB: usize = 1024;
const GIB: f64 = (1_u64 << 30) as f64;

/// Message sizes of rows, with their names.
const SIZES: [(usize, &str); 3] = [(128, "128 B"), (KIB, "1 KiB"), (16 * KIB, "16 KiB")];

/// One row.
#[derive(Clone, Debug)]
pub struct Row {
    /// A unique name, for tables and for `--only`.
    pub name: String,
    /// When it runs.
    pub group: Group,
    /// Server processes, and replicas of streams.
    pub nodes: usize,
    /// The server that Levee is compared with.
    pub against: Side,
    /// The streams' storage type.
    pub storage: Storage,
    /// The workload.
    pub load: Load,
    /// Body bytes.
    pub payload_bytes: usize,
    /// Messages of one full run.
    pub messages: u64,
    /// Messages per second during the latency measurement.
    pub offered: u64,
}

/// When a row runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Group {
    /// In quick and full mode.
    Ordinary,
    /// In full mode only.
    Long,
    /// Likewise, for a chart. That shows only the rate, so the latency measurement is just a short warm-up.
    Chart,
}

/// Sizes of the long rows. With --tiny, defaults shrink to a thousandth (streams: a tenth).
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Sizes {
    /// GiB of payload in the stream that is replayed. Default: 5.
    #[arg(long, value_name = "GIB")]
    pub replay_gib: Option<f64>,
    /// Streams in the rows with many streams. Default: 1000.
    #[arg(long, value_name = "STREAMS")]
    pub many_streams: Option<u64>,
    /// GiB of payload in the stream of the node that is killed. Default: 10.
    #[arg(long, value_name = "GIB")]
    pub recovery_gib: Option<f64>,
    /// GiB of payload in the stream whose servers are restarted in turn. Default: 2.
    #[arg(long, value_name = "GIB")]
    pub restart_gib: Option<f64>,
    /// Keys that are overwritten, ten times each. Default: 1000000.
    #[arg(long, value_name = "KEYS")]
    pub space_keys: Option<u64>,
    /// GiB of payload of the other rows about disk use. Default: 4.
    #[arg(long, value_name = "GIB")]
    pub space_gib: Option<f64>,
    /// Subjects in the rows with many subjects. Default: 1000000,10000000.
    #[arg(long, value_name = "SUBJECTS", value_delimiter = ',')]
    pub subjects: Vec<u64>,
    /// Messages that expire, and subjects that a consumer filters. Default: 1000000, with --quick a tenth.
    #[arg(long, value_name = "COUNT")]
    pub expiring: Option<u64>,
    /// Durable consumers of one stream. Default: 10000, with --quick a tenth.
    #[arg(long, value_name = "CONSUMERS")]
    pub durables: Option<u64>,
    /// Consumers that are used once. Default: 100000, with --quick a twentieth.
    #[arg(long, value_name = "CONSUMERS")]
    pub ephemerals: Option<u64>,
    /// Divides the defaults.
    #[arg(skip = 1.0)]
    pub divide_by: f64,
    /// The scale for expiring messages, filtered subjects and consumers.
    #[arg(skip)]
    pub part: Part,
}

/// The scale of rows whose duration depends on the number of objects.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Part {
    /// Full size.
    #[default]
    Full,
    /// About ten seconds per row.
    Quick,
    /// A smoke test.
    Tiny,
}

impl Part {
    /// Selects the default for this scale.
    pub(crate) fn of(self, full: u64, quick: u64, tiny: u64) -> u64 {
        match self {
            Self::Full => full,
            Self::Quick => quick,
            Self::Tiny => tiny,
        }
    }
}

impl Sizes {
    /// Shrinks the defaults to a thousandth.
    #[must_use]
    pub fn tiny(self) -> Self {
        Self { divide_by: 1000.0, part: Part::Tiny, ..self }
    }

    /// Shrinks the defaults that `Part` scales. The others are unchanged, because no quick run uses them.
    #[must_use]
    pub fn quick(self) -> Self {
        Self { part: Part::Quick, ..self }
    }

    fn streams(&self) -> u64 {
        self.many_streams.unwrap_or(if self.divide_by > 1.0 { 100 } else { 1000 })
    }

    fn messages(&self, given: Option<f64>, default_gib: f64, payload_bytes: usize) -> (f64, u64) {
        let gib = given.unwrap_or(default_gib / self.divide_by);
        (gib, (gib * GIB / payload_bytes as f64) as u64)
    }

    fn keys(&self) -> u64 {
        self.space_keys.unwrap_or((1e6 / self.divide_by) as u64)
    }

    fn subjects(&self) -> Vec<u64> {
        if self.subjects.is_empty() {
            return [1e6, 1e7].iter().map(|subjects| (subjects / self.divide_by) as u64).collect();
        }
        self.subjects.clone()
    }
}

impl Row {
    /// A row of 128-byte messages with file storage.
    #[must_use]
    pub fn new(name: impl Into<String>, nodes: usize, load: Load) -> Self {
        Self {
            name: name.into(),
            group: Group::Ordinary,
            nodes,
            against: Side::Nats,
            storage: Storage::File,
            load,
            payload_bytes: 128,
            messages: 0,
            offered: 1,
        }
    }

    fn payload(self, payload_bytes: usize) -> Self {
        Self { payload_bytes, ..self }
    }

    fn messages(self, messages: u64) -> Self {
        Self { messages, ..self }
    }

    fn offered(self, offered: u64) -> Self {
        Self { offered, ..self }
    }

    fn long(self) -> Self {
        Self { group: Group::Long, ..self }
    }

    fn has_memory_variant(&self) -> bool {
        self.name.contains(" file,") && self.against == Side::Nats
    }

    fn in_memory(&self) -> Self {
        Self {
            name: self.name.replacen(" file,", " memory,", 1),
            group: Group::Long,
            storage: Storage::Memory,
            ..self.clone()
        }
    }
}

/// All rows, in the order of the tables.
#[must_use]
pub fn all(sizes: &Sizes) -> Vec<Row> {
    let mut rows = application(sizes);
    rows.extend(core());
    for nodes in [1, 3] {
        rows.extend(windowed(nodes));
        rows.extend(one_at_a_time(nodes));
    }
    rows.extend(steady());
    rows.extend(many_streams(sizes));
    rows.extend(fetches());
    let in_memory: Vec<Row> =
        rows.iter().filter(|row| row.has_memory_variant()).map(Row::in_memory).collect();
    rows.extend(in_memory);
    rows.extend(streams::rows(sizes));
    rows.extend(consumers::rows(sizes));
    rows.push(replay(sizes));
    let empty = Row::new("idle: an empty server", 1, Load::Idle { streams: 0 }).long();
    rows.extend([empty, idle(sizes)]);
    rows.extend(recovery(sizes));
    rows.push(rolling_restart(sizes));
    rows.extend(space(sizes));
    rows.extend(sizes.subjects().into_iter().map(|subjects| {
        Row::new(
            format!("subjects: {} in one R1 stream, 128 B", number(subjects as f64)),
            1,
            Load::ManySubjects { subjects },
        )
        .long()
    }));
    rows
}

fn application(sizes: &Sizes) -> Vec<Row> {
    let streams = sizes.part.of(100, 100, 10);
    let row = |what: &str, rate| {
        let name = format!("application: {streams} R3 streams, {what}, 512 B");
        Row::new(name, 3, Load::Application { streams, rate }).payload(512)
    };
    let rows = [
        row("each at 1/s", Rate::Each(1)).long(),
        row("each at 4/s", Rate::Each(4)),
        row("each at 10/s", Rate::Each(10)).long(),
        row("highest rate", Rate::Highest).long(),
    ];
    rows.iter().flat_map(|row| [row.clone(), synced(row).long()]).collect()
}

fn replay(sizes: &Sizes) -> Row {
    let (gib, messages) = sizes.messages(sizes.replay_gib, 5.0, KIB);
    Row::new(format!("replay: {gib} GiB in one R1 stream, 1 KiB"), 1, Load::Replay { messages })
        .payload(KIB)
        .long()
}

fn idle(sizes: &Sizes) -> Row {
    let streams = sizes.streams();
    Row::new(format!("idle: {streams} R3 streams"), 3, Load::Idle { streams }).long()
}

fn recovery(sizes: &Sizes) -> [Row; 2] {
    let (gib, messages_each) = sizes.messages(sizes.recovery_gib, 10.0, KIB);
    let large = Load::Recovery { streams: 1, messages_each };
    let streams = sizes.streams();
    let many = Load::Recovery { streams, messages_each: 100 };
    [
        Row::new(format!("recovery: {gib} GiB in one R1 stream, 1 KiB"), 1, large).payload(KIB).long(),
        Row::new(format!("recovery: {streams} R1 streams, 100 messages of 1 KiB each"), 1, many)
            .payload(KIB)
            .long(),
    ]
}

fn rolling_restart(sizes: &Sizes) -> Row {
    let (gib, stored) = sizes.messages(sizes.restart_gib, 2.0, KIB);
    let name = format!("rolling restart: {gib} GiB in one R3 stream, 1000/s, 1 KiB");
    Row::new(name, 3, Load::RollingRestart { stored }).payload(KIB).offered(1000).long()
}

fn space(sizes: &Sizes) -> Vec<Row> {
    let keys = sizes.keys();
    let overwritten = Load::Space { loss: Loss::Overwritten { keys }, messages: 10 * keys };
    let name = format!("space: {} keys, overwritten ten times at random, 128 B", number(keys as f64));
    let mut rows = vec![Row::new(name, 1, overwritten).long()];
    let (gib, messages) = sizes.messages(sizes.space_gib, 4.0, KIB);
    for (loss, what) in [
        (Loss::Acknowledged, "work queue, 1 of 10 not acknowledged"),
        (Loss::LimitedPerSubject, "10 messages for each of 50k subjects"),
        (Loss::Purged, "purge"),
        (Loss::Expired, "expiry after 10 s"),
    ] {
        let name = format!("space: {what}, {gib} GiB, 1 KiB");
        rows.push(Row::new(name, 1, Load::Space { loss, messages }).payload(KIB).long());
    }
    rows
}

fn core() -> Vec<Row> {
    let core = |publishers, subscribers| Load::Core { publishers, subscribers };
    let ask = |requesters| Load::RequestReply { requesters, members: 1, inbox: Inbox::Kept };
    let anew = Load::RequestReply { requesters: 50, members: 1000, inbox: Inbox::New };
    vec![
        Row::new("core 1 to 1, 16 B", 1, core(1, 1)).payload(16).messages(10_000_000).offered(500_000),
        Row::new("core 1 to 1, 128 B", 1, core(1, 1)).messages(10_000_000).offered(500_000),
        Row::new("core 1 to 5, 128 B", 1, core(1, 5)).messages(2_000_000).offered(100_000),
        Row::new("core 5 to 5, 128 B", 1, core(5, 5)).messages(2_000_000).offered(100_000),
        Row::new("core request/reply, 1 requester, 128 B", 1, ask(1)).messages(100_000).offered(5000),
        Row::new("core request/reply, 50 requesters, 128 B", 1, ask(50)).messages(400_000).offered(20_000),
        Row::new("core request/reply, 50 requesters, new inboxes, 1000 members, 128 B", 1, anew)
            .messages(400_000)
            .offered(10_000),
    ]
}

fn windowed(nodes: usize) -> Vec<Row> {
    let plain = Load::Publish { window: WINDOW, header: Header::None, subjects: Subjects::One };
    let (messages, offered) = if nodes == 1 {
        ([2_000_000, 500_000, 50_000], [100_000, 50_000, 2000])
    } else {
        ([500_000, 200_000, 25_000], [50_000, 10_000, 1000])
    };
    let mut rows = Vec::new();
    for (at, (payload_bytes, size)) in SIZES.into_iter().enumerate() {
        rows.push(
            Row::new(format!("R{nodes} file, window {WINDOW}, {size}"), nodes, plain)
                .payload(payload_bytes)
                .messages(messages[at])
                .offered(offered[at]),
        );
    }
    if nodes == 1 {
        // These are disk-bound, so compare with nats-server both without and with syncs.
        let large = rows.last().map(|row| synced(row).messages(5000).offered(500));
        rows.extend(large);
        // A quick run would end before the first segments are freed.
        let at_limit = Load::AtLimit { window: WINDOW, max_bytes: 128 << 20 };
        let name = format!("R1 file at its limit of 128 MiB, window {WINDOW}, 16 KiB");
        rows.push(Row::new(name, 1, at_limit).payload(16 * KIB).messages(75_000).long());
        let ids = Load::Publish { window: WINDOW, header: Header::MsgId, subjects: Subjects::One };
        let subjects =
            Load::Publish { window: WINDOW, header: Header::None, subjects: Subjects::InTurns(100_000) };
        for (what, load) in [("message ids", ids), ("100k subjects", subjects)] {
            rows.push(
                Row::new(format!("R1 file, {what}, window {WINDOW}, 128 B"), 1, load)
                    .messages(1_000_000)
                    .offered(50_000),
            );
        }
    }
    rows
}

/// The row at equal durability. nats-server syncs each message, so callers should reduce the message count.
fn synced(row: &Row) -> Row {
    let name = format!("{}, both synced", row.name);
    Row { name, against: Side::NatsSynced, ..row.clone() }
}

fn one_at_a_time(nodes: usize) -> Vec<Row> {
    let row = |publishers, what: &str| {
        let name = format!("R{nodes} file, {what}, one at a time, 128 B");
        Row::new(name, nodes, Load::OneAtATime { publishers })
    };
    let (fifty, one) = (row(50, "50 publishers"), row(1, "1 publisher"));
    if nodes == 1 {
        return vec![
            synced(&fifty).messages(40_000).offered(2000),
            synced(&one).messages(20_000).offered(1000),
            fifty.messages(200_000).offered(20_000),
            one.messages(20_000).offered(1000),
        ];
    }
    vec![
        synced(&fifty).messages(20_000).offered(500),
        synced(&one).messages(4000).offered(200),
        fifty.messages(100_000).offered(5000),
        one.messages(10_000).offered(300),
    ]
}

fn steady() -> [Row; 4] {
    let small = (256, "256 B");
    [(1, 2000, small), (1, 2000, SIZES[2]), (1, 20_000, SIZES[1]), (3, 1000, small)].map(
        |(nodes, rate, (payload_bytes, size))| {
            Row::new(format!("R{nodes} steady, {rate}/s, {size}"), nodes, Load::Steady)
                .payload(payload_bytes)
                .offered(rate)
        },
    )
}

fn many_streams(sizes: &Sizes) -> Vec<Row> {
    let many = sizes.streams();
    let few = 100.min(many);
    let load = |streams| Load::ManyStreams { streams, active: few, per_second: 20 };
    let name = |what: String| format!("{what} at 20/s, one at a time, 128 B");
    let mut rows = vec![Row::new(name(format!("{few} R3 streams, each")), 3, load(few))];
    if many > few {
        let what = format!("{many} R3 streams, {few} active, each");
        rows.push(Row::new(name(what), 3, load(many)).long());
    }
    rows
}

fn fetches() -> Vec<Row> {
    let mut rows = Vec::new();
    for nodes in [1, 3] {
        for (acks, what) in
            [(Acks::None, "no acks"), (Acks::Explicit, "explicit acks"), (Acks::WorkQueue, "work queue")]
        {
            let name = format!("R{nodes} file, fetch 500, {what}, 128 B");
            rows.push(
                Row::new(name, nodes, Load::Fetch { batch: 500, acks })
                    .messages(500_000)
                    .offered(if nodes == 1 { 20_000 } else { 10_000 }),
            );
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn rows() -> Vec<Row> {
        all(&Sizes { divide_by: 1.0, ..Sizes::default() })
    }

    #[test]
    fn names_are_unique() {
        let rows = rows();
        let names: BTreeSet<&str> = rows.iter().map(|row| row.name.as_str()).collect();

        assert_eq!(names.len(), rows.len());
    }

    #[test]
    fn rows_with_files_have_a_memory_variant_that_differs_in_name_and_storage_only() {
        let rows = rows();
        let memory: Vec<&Row> = rows.iter().filter(|row| row.storage == Storage::Memory).collect();

        assert_eq!(memory.len(), rows.iter().filter(|row| row.has_memory_variant()).count());
        assert!(memory.iter().all(|row| row.name.contains(" memory,")));
    }
}
