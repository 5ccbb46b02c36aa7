//! The recorded rows that the results page shows: those that most users would choose or size a broker by.

use crate::figures::Figure;

/// The ordinary application.
pub(super) const APPLICATION: &[&str] = &[
    "application: 100 R3 streams, each at 4/s, 512 B",
    "application: 100 R3 streams, each at 4/s, 512 B, both synced",
    "application: 100 R3 streams, each at 10/s, 512 B",
    "application: 100 R3 streams, each at 10/s, 512 B, both synced",
    "application: 100 R3 streams, highest rate, 512 B",
    "application: 100 R3 streams, highest rate, 512 B, both synced",
];

/// Throughput without streams.
pub(super) const CORE: &[&str] = &[
    "core 1 to 1, 128 B",
    "core 1 to 5, 128 B",
    "core request/reply, 1 requester, 128 B",
    "core request/reply, 50 requesters, 128 B",
];

/// Throughput into streams.
pub(super) const PUBLISHING: &[&str] = &[
    "R1 file, window 4000, 128 B",
    "R1 file, window 4000, 1 KiB",
    "R1 file, window 4000, 16 KiB",
    "R1 file, 50 publishers, one at a time, 128 B",
    "R1 file, 50 publishers, one at a time, 128 B, both synced",
    "R1 file, 1 publisher, one at a time, 128 B",
    "R1 file, 1 publisher, one at a time, 128 B, both synced",
    "R3 file, window 4000, 128 B",
    "R3 file, window 4000, 1 KiB",
    "R3 file, window 4000, 16 KiB",
    "R3 file, 50 publishers, one at a time, 128 B",
    "R3 file, 50 publishers, one at a time, 128 B, both synced",
    "R3 file, 1 publisher, one at a time, 128 B",
    "R3 file, 1 publisher, one at a time, 128 B, both synced",
    "R1 memory, 1 publisher, one at a time, 128 B",
    "R3 memory, window 4000, 128 B",
    "R1 JSON, uncompressed, window 4000, 1 KiB",
    "R1 JSON, s2, window 4000, 1 KiB",
    "R1 JSON, zstd against s2, window 4000, 1 KiB",
    "R3 key-value put, 1 writer, 10.0k keys, 128 B",
    "R3 key-value put, 50 writers, 10.0k keys, 128 B",
];

/// Throughput out of streams.
pub(super) const READING: &[&str] = &[
    "R1 file, fetch 500, explicit acks, 128 B",
    "R3 file, fetch 500, explicit acks, 128 B",
    "R3 file, fetch 500, work queue, 128 B",
    "R3 push with flow control, explicit acks, 128 B",
    "R1 consumers: 1000, each reading everything, explicit acks, 128 B",
    "R1 ephemerals: 5000, used once and deleted",
    "replay: 1 GiB in one R1 stream, 1 KiB",
    "R1 key-value get, 50 readers, 10.0k keys, 128 B",
    "R3 key-value get, 1 reader, 10.0k keys, 128 B",
    "R3 key-value get, 50 readers, 10.0k keys, 128 B",
];

/// Latency at a constant rate that both servers sustain.
pub(super) const LATENCY: &[&str] = &[
    "core request/reply, 1 requester, 128 B",
    "R1 steady, 20000/s, 1 KiB",
    "R1 steady, 2000/s, 16 KiB",
    "R3 steady, 1000/s, 256 B",
    "R3 publish to delivery, a waiting pull, 128 B",
    "100 R3 streams, each at 20/s, one at a time, 128 B",
];

/// Median latency beside the floor's.
pub(super) const FLOOR: &[&str] = &[
    "R1 file, 1 publisher, one at a time, 128 B",
    "R1 steady, 2000/s, 256 B",
    "R1 steady, 2000/s, 16 KiB",
    "R1 steady, 20000/s, 1 KiB",
];

/// Throughput beside the disk's.
pub(super) const DISK: &[&str] =
    &["R1 file, window 4000, 16 KiB", "R1 file at its limit of 128 MiB, window 4000, 16 KiB"];

/// Single figures of memory, disk use and recovery.
pub(super) const RESOURCES: &[(&str, Figure)] = &[
    ("idle: an empty server", Figure::IdleMemoryMib),
    ("idle: an empty server", Figure::DiskMib),
    ("idle: 1000 R3 streams", Figure::MemoryAboveEmptyMib),
    ("idle: 1000 R3 streams", Figure::IdleCores),
    ("R3 file, window 4000, 1 KiB", Figure::PeakMemoryMib),
    ("R3 file, window 4000, 1 KiB", Figure::WrittenPerPayloadByte),
    ("R3 file, 1 publisher, one at a time, 128 B", Figure::WrittenPerPayloadByte),
    ("subjects: 1.00M in one R1 stream, 128 B", Figure::MemoryPerSubject),
    ("R1 JSON, uncompressed, window 4000, 1 KiB", Figure::DiskGrowthMib),
    ("R1 JSON, s2, window 4000, 1 KiB", Figure::DiskGrowthMib),
    ("R1 JSON, zstd against s2, window 4000, 1 KiB", Figure::DiskGrowthMib),
    ("R3 durables: 1000 on one stream", Figure::ConsumerRate),
    ("R3 durables: 10 on one stream", Figure::FailoverSeconds),
    ("recovery: 1 GiB in one R1 stream, 1 KiB", Figure::ReadySeconds),
    ("recovery: 1000 R1 streams, 100 messages of 1 KiB each", Figure::ReadySeconds),
];
