//! `nats_server_*`, `nats_account_*`, `nats_stream_*` and `nats_consumer_*`: what prometheus-nats-exporter derives from `/jsz`,
//! with its labels.

use std::collections::{BTreeMap, HashMap};

use levee_jetstream::JetStream;
use levee_protocol::api::{AccountLimits, ClusterInfo, StorageType, StreamInfo, StreamSourceInfo};
use levee_raft::Group;
use levee_replica::stream::members;
use levee_reports::varz::Varz;
use levee_runtime::metric_scope::Labels;

use super::samples::{ConsumerSample, Samples, StreamSample};
use super::text::{Exposition, Gauge, flag, seconds};

/// A consumer's description is repeated in each of its samples, so it is cut to this many characters.
const DESCRIPTION_CHARS_MAX: usize = 128;

struct AccountSample {
    limits: AccountLimits,
    memory: u64,
    storage: u64,
}

const ACCOUNTS: &[Gauge<AccountSample>] = &[
    ("nats_account_max_memory", "The account's limit of bytes in memory streams", |account| {
        Some(limit(account.limits.max_memory))
    }),
    ("nats_account_max_storage", "The account's limit of bytes in file streams", |account| {
        Some(limit(account.limits.max_storage))
    }),
    ("nats_account_memory_used", "Bytes in the account's memory streams on this server", |account| {
        Some(account.memory as f64)
    }),
    ("nats_account_storage_used", "Bytes in the account's file streams on this server", |account| {
        Some(account.storage as f64)
    }),
];

const STREAMS: &[Gauge<StreamSample>] = &[
    ("nats_stream_total_messages", "Messages in the stream", |stream| Some(stream.state.messages as f64)),
    ("nats_stream_total_bytes", "Bytes in the stream", |stream| Some(stream.state.bytes as f64)),
    ("nats_stream_first_seq", "The stream's first sequence", |stream| Some(stream.state.first_seq.0 as f64)),
    ("nats_stream_last_seq", "The stream's last sequence", |stream| Some(stream.state.last_seq.0 as f64)),
    ("nats_stream_consumer_count", "Consumers of the stream", |stream| {
        Some(stream.state.consumer_count as f64)
    }),
    ("nats_stream_subject_count", "Subjects in the stream", |stream| Some(stream.state.num_subjects as f64)),
    ("nats_stream_limit_messages", "The stream's max_msgs, or -1", |stream| {
        Some(stream.assignment.config.max_msgs as f64)
    }),
    ("nats_stream_limit_bytes", "The stream's max_bytes, or -1", |stream| {
        Some(stream.assignment.config.max_bytes as f64)
    }),
];

const CONSUMERS: &[Gauge<ConsumerSample>] = &[
    ("nats_consumer_num_pending", "Matching messages that are not delivered yet", |consumer| {
        Some(consumer.info.num_pending as f64)
    }),
    ("nats_consumer_num_ack_pending", "Delivered messages that are not acknowledged", |consumer| {
        Some(consumer.info.num_ack_pending as f64)
    }),
    ("nats_consumer_num_redelivered", "Unacknowledged messages that were redelivered", |consumer| {
        Some(consumer.info.num_redelivered as f64)
    }),
    ("nats_consumer_num_waiting", "Waiting pull requests", |consumer| Some(consumer.info.num_waiting as f64)),
    ("nats_consumer_delivered_consumer_seq", "Consumer sequence of the last delivery", |consumer| {
        Some(consumer.info.delivered.consumer_seq as f64)
    }),
    ("nats_consumer_delivered_stream_seq", "Highest stream sequence that was delivered", |consumer| {
        Some(consumer.info.delivered.stream_seq.0 as f64)
    }),
    ("nats_consumer_ack_floor_consumer_seq", "Consumer sequence of the ack floor", |consumer| {
        Some(consumer.info.ack_floor.consumer_seq as f64)
    }),
    ("nats_consumer_ack_floor_stream_seq", "Stream sequence of the ack floor", |consumer| {
        Some(consumer.info.ack_floor.stream_seq.0 as f64)
    }),
    ("nats_consumer_last_delivery_seconds", "Time since the last delivery", |consumer| {
        consumer.info.delivered.last_active.map(|at| seconds(consumer.info.ts.since(at)))
    }),
    ("nats_consumer_last_ack_seconds", "Time since the last acknowledgment", |consumer| {
        consumer.info.ack_floor.last_active.map(|at| seconds(consumer.info.ts.since(at)))
    }),
];

/// The series of a server without JetStream.
pub(super) fn write_disabled(varz: &Varz, out: &mut Exposition) {
    // The exporter reports any server without a meta group as its leader.
    write_server(varz, &server_labels(varz, true), None, out);
}

pub(super) fn write(jetstream: &JetStream, varz: &Varz, samples: &Samples, out: &mut Exposition) {
    let meta_leader = jetstream.nodes.meta().group().and_then(Group::leader_seen);
    let server = server_labels(varz, meta_leader == Some(jetstream.nodes.node()));
    write_server(varz, &server, Some(&samples.streams), out);
    write_accounts(jetstream, &server, &samples.streams, out);

    let labeled = |stream| (stream_labels(jetstream, &server, stream), stream);
    let streams: Vec<(Labels, &StreamSample)> = samples.reported_streams().iter().map(labeled).collect();
    out.table(STREAMS, &streams);
    write_origins(jetstream, &streams, out);

    let own_name = jetstream.nodes.identity().name.as_str();
    let mut consumers = Vec::new();
    for consumer in &samples.consumers {
        let description = consumer.info.config.as_ref().map_or("", |config| config.description.as_str());
        let description: String = description.chars().take(DESCRIPTION_CHARS_MAX).collect();
        let labels = streams[consumer.stream].0.with(&[
            ("consumer_name", consumer.info.name.as_str()),
            ("consumer_leader", own_name),
            ("is_consumer_leader", "true"),
            ("consumer_desc", description.as_str()),
        ]);
        consumers.push((labels, consumer));
    }
    out.table(CONSUMERS, &consumers);
}

/// `streams` is `None` without JetStream.
fn write_server(varz: &Varz, server: &Labels, streams: Option<&[StreamSample]>, out: &mut Exposition) {
    let sum = |of: fn(&StreamSample) -> u64| streams.unwrap_or_default().iter().map(of).sum::<u64>() as f64;
    let config = varz.jetstream.config.as_ref();
    let families = [
        ("nats_server_jetstream_disabled", "Whether JetStream is disabled", flag(streams.is_none())),
        ("nats_server_total_streams", "Streams on this server", sum(|_| 1)),
        (
            "nats_server_total_consumers",
            "Consumers of those streams",
            sum(|stream| stream.state.consumer_count),
        ),
        ("nats_server_total_messages", "Messages in those streams", sum(|stream| stream.state.messages)),
        ("nats_server_total_message_bytes", "Bytes in those streams", sum(|stream| stream.state.bytes)),
        (
            "nats_server_max_memory",
            "Limit of the bytes in memory streams",
            config.map_or(0.0, |config| config.max_memory as f64),
        ),
        (
            "nats_server_max_storage",
            "Limit of the bytes in file streams",
            config.map_or(0.0, |config| config.max_storage as f64),
        ),
    ];
    for (name, help, value) in families {
        out.gauges(name, help, [(server, value)]);
    }
}

fn write_accounts(jetstream: &JetStream, server: &Labels, streams: &[StreamSample], out: &mut Exposition) {
    let known = jetstream.server.accounts();
    let empty = |(name, limits)| (name, AccountSample { limits, memory: 0, storage: 0 });
    let mut accounts: HashMap<_, _> = known.with_streams().map(empty).collect();
    for stream in streams {
        let Some(account) = accounts.get_mut(&stream.assignment.account) else { continue };
        match stream.assignment.config.storage {
            StorageType::Memory => account.memory += stream.state.bytes,
            StorageType::File => account.storage += stream.state.bytes,
        }
    }
    let mut accounts: Vec<_> =
        accounts.iter().map(|(name, account)| (account_labels(server, name.as_str()), account)).collect();
    accounts.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    out.table(ACCOUNTS, &accounts);
}

/// The lag of mirrors and sources, which only a stream's leader knows.
fn write_origins(jetstream: &JetStream, streams: &[(Labels, &StreamSample)], out: &mut Exposition) {
    let (mut mirrors, mut sources) = (BTreeMap::new(), BTreeMap::new());
    for (labels, stream) in streams {
        let config = &stream.assignment.config;
        let has_origins = config.mirror.is_some() || !config.sources.is_empty();
        let Some(leader) = stream.leader.as_ref().filter(|_| has_origins) else { continue };
        let mut info = StreamInfo { config: config.clone(), ..StreamInfo::default() };
        leader.describe_origins(&jetstream.server, &mut info);
        if let Some(mirror) = &info.mirror {
            let names = ["mirror_name", "mirror_api", "mirror_deliver"];
            mirrors.insert(origin_labels(labels, names, mirror), mirror.lag as f64);
        }
        for source in &info.sources {
            // A stream may source one origin through several filters, and a series must be unique.
            let names = ["source_name", "source_api", "source_deliver"];
            *sources.entry(origin_labels(labels, names, source)).or_insert(0.0) += source.lag as f64;
        }
    }
    out.gauges("nats_stream_mirror_lag", "Messages that the mirror is behind its origin", mirrors);
    out.gauges("nats_stream_source_lag", "Messages that the stream is behind a source", sources);
}

fn server_labels(varz: &Varz, is_meta_leader: bool) -> Labels {
    let (config, meta) = (varz.jetstream.config.as_ref(), varz.jetstream.meta.as_ref());
    Labels::new(&[
        ("server_id", varz.server_id.as_str()),
        ("server_name", varz.server_name.as_str()),
        ("cluster", meta.map_or("", |meta| &meta.name)),
        ("domain", config.and_then(|config| config.domain.as_deref()).unwrap_or_default()),
        ("meta_leader", meta.and_then(|meta| meta.leader.as_deref()).unwrap_or_default()),
        ("is_meta_leader", boolean(is_meta_leader)),
    ])
}

fn account_labels(server: &Labels, account: &str) -> Labels {
    server.with(&[("account", account), ("account_name", account), ("account_id", account)])
}

fn stream_labels(jetstream: &JetStream, server: &Labels, stream: &StreamSample) -> Labels {
    let ClusterInfo { leader, raft_group, .. } =
        members::cluster_or_leader(&jetstream.server, &stream.replica);
    account_labels(server, stream.assignment.account.as_str()).with(&[
        ("stream_name", stream.assignment.config.name.as_str()),
        ("stream_leader", leader.as_str()),
        ("is_stream_leader", boolean(stream.leader.is_some())),
        ("stream_raft_group", raft_group.as_str()),
    ])
}

fn origin_labels(stream: &Labels, [name, api, deliver]: [&str; 3], origin: &StreamSourceInfo) -> Labels {
    let external = origin.external.as_ref();
    stream.with(&[
        (name, origin.name.as_str()),
        (api, external.map_or("", |external| external.api.as_str())),
        (deliver, external.map_or("", |external| external.deliver.as_str())),
    ])
}

fn boolean(is_set: bool) -> &'static str {
    if is_set { "true" } else { "false" }
}

/// As in `/jsz`, no limit is the largest number.
fn limit(bytes: i64) -> f64 {
    u64::try_from(bytes).unwrap_or(u64::MAX) as f64
}
