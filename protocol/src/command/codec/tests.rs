use std::collections::BTreeSet;

use proptest::prelude::*;

use super::progress::settlement_from;
use super::*;
use crate::api::site::records::RecordKind;
use crate::api::{AccountLimits, ConsumerConfig, StreamConfig, StreamSource};
use crate::archive::consumer::{ArchivedConsumer, ConsumerState};
use crate::command::MetaCommand;
use crate::command::meta::NodeRegistration;
use crate::command::progress::{
    ConsumerProgress, DeadMessage, DeathCause, DeliveredRun, SettledRun, Settlement,
};
use crate::command::site::{Fence, Registration, RemoteStream, SiteCommand};
use crate::command::tier::{ObjectId, TierCommand, TierObject, UploadedObject};
use crate::feed::{Changes, Removals, Runs};
use crate::ids::{AccountName, GroupId, NodeId, StreamName};
use crate::record::{BlockBuilder, RecordFlags, RecordRef};
use crate::time::Nanos;

fn names() -> impl Strategy<Value = ConsumerName> {
    "[a-zA-Z0-9_-]{1,20}".prop_map(|text| ConsumerName::parse(&text).unwrap())
}

fn times() -> impl Strategy<Value = Timestamp> {
    prop_oneof![Just(Timestamp::ZERO), any::<i64>().prop_map(Timestamp)]
}

fn stream_names() -> impl Strategy<Value = StreamName> {
    "[a-zA-Z0-9_-]{1,20}".prop_map(|name| StreamName::parse(&name).unwrap())
}

fn tags() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec("[!a-z:]{1,8}", 0..3)
}

fn streams() -> impl Strategy<Value = Box<StreamConfig>> {
    let text = "[a-zA-Z.>*\"]{0,12}";
    let texts = prop::collection::vec(text, 0..3);
    let map = prop::collection::btree_map(text, text, 0..3);
    (text, texts, map, any::<(i64, i64, i32, u64, bool, bool)>()).prop_map(
        |(name, subjects, metadata, (max_msgs, max_age, replicas, first_seq, no_ack, has_mirror))| {
            Box::new(StreamConfig {
                mirror: has_mirror.then(|| StreamSource { name: name.clone(), ..StreamSource::default() }),
                name,
                subjects,
                metadata,
                max_msgs,
                max_age: Nanos(max_age),
                num_replicas: replicas,
                first_seq,
                no_ack,
                ..StreamConfig::default()
            })
        },
    )
}

fn consumers() -> impl Strategy<Value = Box<ConsumerConfig>> {
    ("[a-z]{0,9}", prop::collection::vec(any::<i64>(), 0..3), any::<(u64, i64, Option<i64>, bool)>())
        .prop_map(|(name, backoff, (opt_start_seq, max_deliver, time, headers_only))| {
            Box::new(ConsumerConfig {
                name,
                backoff: backoff.into_iter().map(Nanos).collect(),
                opt_start_seq,
                opt_start_time: time.map(Timestamp),
                max_deliver,
                headers_only,
                ..ConsumerConfig::default()
            })
        })
}

fn progress() -> impl Strategy<Value = Progress> {
    let delivered = (any::<(u64, u64, u32)>(), 1..=u32::MAX, times()).prop_map(
        |((consumer_seq, seq, count), attempt, at)| DeliveredRun {
            first_consumer_seq: consumer_seq,
            first_seq: Seq(seq),
            count,
            attempt,
            at,
        },
    );
    let settled = (any::<(u64, u64)>(), 0_u32..4).prop_map(|((first, last), how)| SettledRun {
        first: Seq(first),
        last: Seq(last),
        how: settlement_from(how).unwrap(),
    });
    let dead = (any::<u64>(), 0_u32..2, "[a-z ]{0,9}").prop_map(|(seq, cause, detail)| DeadMessage {
        seq: Seq(seq),
        cause: DeathCause::from_number(cause).unwrap(),
        detail,
    });
    let consumer = (
        (names(), any::<u64>()),
        prop::collection::vec(any::<u64>().prop_map(Seq), 0..3),
        prop::collection::vec(delivered, 0..4),
        (any::<u64>().prop_map(Seq), prop::collection::vec((any::<u64>().prop_map(Seq), times()), 0..3)),
        prop::collection::vec(dead, 0..3),
        prop::collection::vec(settled, 0..4),
    )
        .prop_map(|((name, incarnation), passed, delivered, (through, waits), dead, settled)| {
            ConsumerProgress { name, incarnation, passed, delivered, through, waits, dead, settled }
        });
    (times(), prop::collection::vec(consumer, 0..4)).prop_map(|(now, consumers)| Progress { now, consumers })
}

fn commands() -> impl Strategy<Value = StreamCommand> {
    let block = (prop::collection::vec(("[a-z.]{1,9}", any::<Vec<u8>>()), 1..4), times()).prop_map(
        |(records, now)| {
            let mut builder = BlockBuilder::default();
            for (subject, payload) in records {
                builder.push(subject.as_bytes(), b"", &payload);
            }
            StreamCommand::Publish(builder.finish(now))
        },
    );
    prop_oneof![
        block,
        (times(), times(), any::<u64>(), streams()).prop_map(|(now, created, revision, config)| {
            StreamCommand::Configure { now, created, revision, config }
        }),
        (times(), "[a-z.>]{0,9}", any::<(u64, u64)>()).prop_map(|(now, filter, (seq, keep))| {
            StreamCommand::Purge { now, request: PurgeRequest { filter, seq, keep } }
        }),
        (times(), any::<u64>()).prop_map(|(now, seq)| StreamCommand::DeleteMessage { now, seq: Seq(seq) }),
        (times(), any::<u64>()).prop_map(|(now, seq)| StreamCommand::EraseMessage { now, seq: Seq(seq) }),
        times().prop_map(|now| StreamCommand::Tick { now }),
        (times(), names(), consumers(), 0_u32..3, any::<i64>()).prop_map(
            |(now, name, config, action, default_max)| {
                let action = action_from(action).unwrap();
                StreamCommand::CreateConsumer { now, name, config, action, default_max }
            }
        ),
        (times(), names(), proptest::option::of(1..u64::MAX)).prop_map(|(now, name, incarnation)| {
            StreamCommand::DeleteConsumer { now, name, incarnation }
        }),
        progress().prop_map(StreamCommand::Progress),
        (times(), names(), times()).prop_map(|(now, name, until)| StreamCommand::PauseConsumer {
            now,
            name,
            until
        }),
        (times(), any::<u64>()).prop_map(|(now, seq)| StreamCommand::RestoreBegin { now, first: Seq(seq) }),
        (times(), any::<u64>(), times()).prop_map(|(now, seq, last_time)| StreamCommand::RestoreEnd {
            now,
            last: Seq(seq),
            last_time
        }),
        (times(), names(), consumers(), any::<(u64, u64)>()).prop_map(|(now, name, config, (seq, again))| {
            let state =
                ConsumerState { redelivered: Some([(seq, again)].into()), ..ConsumerState::default() };
            let consumer = Box::new(ArchivedConsumer { config: *config, state });
            StreamCommand::RestoreConsumer { now, name, consumer }
        }),
        (times(), any::<u64>(), any::<Vec<u8>>()).prop_map(|(now, seq, payload)| {
            let mut builder = BlockBuilder::placed(Seq(seq), 0);
            let record = RecordRef { timestamp: now, subject: b"a", header: b"", payload: &payload };
            builder.push_timed(RecordFlags::PUBLISHED, &record);
            StreamCommand::Restore(builder.finish(now))
        }),
        (times(), names(), any::<u64>()).prop_map(|(now, name, seq)| StreamCommand::ResetConsumer {
            now,
            name,
            seq: Seq(seq)
        }),
    ]
}

fn meta_commands() -> impl Strategy<Value = MetaCommand> {
    let account = || AccountName::global();
    let nodes = || prop::collection::vec(any::<u64>().prop_map(NodeId), 0..4);
    prop_oneof![
        (times(), any::<u64>(), ".{0,9}", ".{0,9}").prop_map(|(now, id, name, cluster_address)| {
            MetaCommand::RegisterNode {
                now,
                node: NodeRegistration {
                    id: NodeId(id),
                    tags: vec![name.clone()],
                    unique_tag: name.clone(),
                    name,
                    cluster_address,
                },
            }
        }),
        (times(), any::<u64>(), nodes()).prop_map(|(now, id, alive)| MetaCommand::RemoveNode {
            now,
            node: NodeId(id),
            alive
        }),
        (times(), any::<u64>(), nodes()).prop_map(|(now, id, alive)| MetaCommand::EvacuateNode {
            now,
            node: NodeId(id),
            alive
        }),
        (times(), nodes()).prop_map(|(now, alive)| MetaCommand::FillUp { now, alive }),
        (times(), stream_names(), any::<u64>(), nodes()).prop_map(move |(now, name, id, alive)| {
            MetaCommand::MoveReplica { now, account: account(), name, from: NodeId(id), alive }
        }),
        (times(), stream_names(), prop::option::of(any::<u64>()), tags(), nodes()).prop_map(
            move |(now, name, from, tags, alive)| {
                let from = from.map(NodeId);
                MetaCommand::MoveStream { now, account: account(), name, from, tags, alive }
            }
        ),
        (times(), stream_names()).prop_map(move |(now, name)| MetaCommand::CancelMove {
            now,
            account: account(),
            name
        }),
        (times(), any::<u64>(), nodes()).prop_map(|(now, group, replicas)| MetaCommand::EndMove {
            now,
            group: GroupId(group),
            replicas
        }),
        (times(), streams(), nodes()).prop_map(move |(now, config, alive)| MetaCommand::CreateStream {
            now,
            account: account(),
            config,
            alive,
            limits: AccountLimits::default(),
            restoring: now == Timestamp::ZERO,
            has_default_replicas: now != Timestamp::ZERO,
        }),
        (times(), any::<(u64, bool)>()).prop_map(|(now, (group, complete))| MetaCommand::EndRestore {
            now,
            group: GroupId(group),
            complete
        }),
        (times(), streams(), nodes()).prop_map(move |(now, config, alive)| MetaCommand::UpdateStream {
            now,
            account: account(),
            config,
            leader: alive.first().copied(),
            alive,
            limits: AccountLimits { max_streams: now.0, ..AccountLimits::default() },
        }),
        (times(), "[a-zA-Z0-9_-]{1,20}").prop_map(move |(now, name)| MetaCommand::DeleteStream {
            now,
            account: account(),
            name: StreamName::parse(&name).unwrap()
        }),
    ]
}

proptest! {
    #[test]
    fn stream_commands_round_trip(command in commands()) {
        prop_assert_eq!(StreamCommand::decode(command.encode().into_bytes()), Ok(command));
    }

    #[test]
    fn meta_commands_round_trip(command in meta_commands()) {
        prop_assert_eq!(MetaCommand::decode(&command.encode().into_bytes()), Ok(command));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
        let _ = StreamCommand::decode(bytes.clone().into());
        let _ = MetaCommand::decode(&bytes);
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn pinned(command: &StreamCommand, bytes: &str) {
    let encoded = command.encode().into_bytes();
    assert_eq!(hex(&encoded), bytes, "{command:?}");
    assert_eq!(StreamCommand::decode(encoded).as_ref(), Ok(command));
}

/// Asserts that the commands include each variant. A new variant does not compile until it is listed.
macro_rules! assert_each_variant {
    ($commands:expr, $type:ident: $($variant:ident)*) => {
        let variant = |command: &$type| match command {
            $($type::$variant { .. } => stringify!($variant),)*
        };
        assert_eq!($commands.iter().map(variant).collect::<BTreeSet<_>>(), [$(stringify!($variant)),*].into());
    };
}

#[test]
fn bytes_of_each_stream_command_are_pinned() {
    let all = [plain_commands(), commands_with_documents(), commands_with_messages()].concat();

    for (command, bytes) in &all {
        pinned(command, bytes);
    }

    let commands: Vec<_> = all.into_iter().map(|(command, _)| command).collect();
    assert_each_variant!(commands, StreamCommand:
        Publish Configure Purge DeleteMessage EraseMessage Erase SkipLost Tick CreateConsumer DeleteConsumer Progress
        PauseConsumer RestoreBegin RestoreConsumer Restore RestoreEnd ResetConsumer RaiseLevel Site Tier
        UnconfirmedCopies Compact CopyConsumer AdvanceConsumer EndTransaction Return RenewLease RequestGap
        SkipUnsynced
    );
}

fn plain_commands() -> Vec<(StreamCommand, String)> {
    let mut all = Vec::new();
    let mut pinned = |command: &StreamCommand, bytes: &str| all.push((command.clone(), bytes.to_owned()));
    let now = Timestamp(0x0102_0304_0506_0708);
    let name = || ConsumerName::parse("c").unwrap();
    let request = PurgeRequest { filter: "a.>".to_owned(), seq: 300, keep: 1 };

    pinned(&StreamCommand::Tick { now }, "13090807060504030201");
    pinned(&StreamCommand::RaiseLevel { level: FeatureLevel(2) }, "400802");
    let site = |command| StreamCommand::Site { now: Timestamp(1), command };
    let fence = Fence { site: "w".into(), identity: "i".into(), epoch: 2, planned: true };
    let standby = RemoteStream { site: "w".into(), stream: "S".into() };
    let removals = Some(Removals { below: 3, runs: Runs::from_iter([(5, 6)]) });
    for (command, body) in [
        (SiteCommand::Follow(Changes { removals, ..Changes::default() }), "120a1208080312040a020501"),
        (SiteCommand::Fence(fence), "1a0a0a017712016918022001"),
        (SiteCommand::Reclaim(true), "2001"),
        (SiteCommand::FenceConfirmed(2), "2802"),
        (SiteCommand::RolledBack(2), "4002"),
        (SiteCommand::ReleaseLate(2), "6002"),
        (
            SiteCommand::RolledBackTo(crate::command::site::Rollback { epoch: 2, shared_seq: 5 }),
            "6a0408021005",
        ),
        (SiteCommand::AddStandby(standby.clone()), "32060a0177120153"),
        (SiteCommand::RemoveStandby(standby.clone()), "3a060a0177120153"),
    ] {
        pinned(&site(command), &format!("41090100000000000000{body}"));
    }
    pinned(&StreamCommand::RestoreBegin { now, first: Seq(7) }, "200908070605040302011007");
    pinned(
        &StreamCommand::RestoreEnd { now, last: Seq(7), last_time: Timestamp(2) },
        "220908070605040302011007190200000000000000",
    );
    pinned(&StreamCommand::DeleteMessage { now, seq: Seq(7) }, "120908070605040302011007");
    pinned(&StreamCommand::EraseMessage { now, seq: Seq(7) }, "460908070605040302011007");
    let selection = crate::api::erasure::Selection {
        subject: "a".into(),
        dead_letters_of: "S".into(),
        is_attempts: true,
    };
    let erase = Box::new(Erase { id: 1, selection, last: 9, runs: [(3, 7)].into_iter().collect() });
    pinned(
        &StreamCommand::Erase { now, erase },
        "48090807060504030201121b09010000000000000012080a01611201531801180922040a020304",
    );
    pinned(&StreamCommand::SkipLost { now, ranges: vec![(Seq(3), Seq(7))] }, "4709080706050403020112020307");
    let copies = StreamCommand::UnconfirmedCopies { now, destination: GroupId(17), from: Seq(3) };
    pinned(&copies, "5009080706050403020110111803");
    pinned(
        &StreamCommand::Compact { now, runs: [(3, 7)].into_iter().collect() },
        "5109080706050403020112040a020304",
    );
    pinned(
        &StreamCommand::AdvanceConsumer { now, name: name(), incarnation: 7, state: SpanState::Active },
        "5b09080706050403020112016318072206616374697665",
    );
    let id = TransactionId { producer: 1, epoch: 2, number: 3 };
    pinned(
        &StreamCommand::EndTransaction { now, id, verdict: Verdict::Commit },
        "5c090807060504030201120d090100000000000000100218031801",
    );
    pinned(&StreamCommand::Purge { now, request }, "110908070605040302011203612e3e18ac022001");
    pinned(
        &StreamCommand::DeleteConsumer { now, name: name(), incarnation: None },
        "15090807060504030201120163",
    );
    pinned(
        &StreamCommand::PauseConsumer { now, name: name(), until: Timestamp::ZERO },
        "17090807060504030201120163190000000000000080",
    );
    pinned(
        &StreamCommand::ResetConsumer { now, name: name(), seq: Seq(7) },
        "300908070605040302011201631807",
    );
    let consumer = ConsumerProgress {
        name: name(),
        incarnation: 5,
        delivered: vec![DeliveredRun {
            first_consumer_seq: 1,
            first_seq: Seq(2),
            count: 3,
            attempt: 1,
            at: Timestamp(4),
        }],
        passed: Vec::new(),
        through: Seq::NONE,
        waits: Vec::new(),
        dead: Vec::new(),
        settled: vec![SettledRun { first: Seq(2), last: Seq(3), how: Settlement::Terminated }],
    };
    pinned(
        &StreamCommand::Progress(Progress { now, consumers: vec![consumer.clone()] }),
        "1609080706050403020112200a016310051a1108011002180320012904000000000000002206080210031802",
    );
    let extended = ConsumerProgress {
        passed: vec![Seq(7)],
        delivered: Vec::new(),
        through: Seq(9),
        waits: vec![(Seq(7), Timestamp(4))],
        dead: vec![DeadMessage { seq: Seq(2), cause: DeathCause::Terminated, detail: "x".into() }],
        settled: Vec::new(),
        ..consumer
    };
    pinned(
        &StreamCommand::Progress(Progress { now, consumers: vec![extended] }),
        "3109080706050403020112200a016310052a07080210011a01783201073a0b08071104000000000000004009",
    );
    let now = Timestamp(1);
    pinned(
        &StreamCommand::DeleteConsumer { now, name: name(), incarnation: Some(5) },
        "150901000000000000001201631805",
    );
    pinned(&StreamCommand::RequestGap { now }, "68090100000000000000");
    pinned(&StreamCommand::SkipUnsynced { now, messages_max: 10_000 }, "7009010000000000000010904e");
    pinned(
        &StreamCommand::RenewLease { now, registration: Registration { standby, contact_seq: 0 } },
        "4109010000000000000032060a01771201537800",
    );
    pinned(
        &StreamCommand::Return { now, name: name(), incarnation: 5, seq: Seq(7) },
        "1609010000000000000012140a016310051a0d10071801290100000000000000",
    );
    all
}

fn commands_with_documents() -> Vec<(StreamCommand, String)> {
    const STREAM: &str = concat!(
        r#"{"name":"","retention":"limits","max_consumers":0,"max_msgs":0,"max_bytes":0,"max_age":0,"#,
        r#""max_msgs_per_subject":0,"discard":"old","storage":"file","num_replicas":0,"#,
        r#""compression":"none","allow_direct":false,"mirror_direct":false,"sealed":false,"#,
        r#""deny_delete":false,"deny_purge":false,"allow_rollup_hdrs":false,"consumer_limits":{},"#,
        r#""allow_msg_ttl":false}"#,
    );
    const CONSUMER: &str =
        r#"{"deliver_policy":"all","ack_policy":"none","replay_policy":"instant","num_replicas":0}"#;
    const STATE: &str =
        r#"{"delivered":{"consumer_seq":0,"stream_seq":0},"ack_floor":{"consumer_seq":0,"stream_seq":0}}"#;
    let archived = format!(r#"{{"config":{CONSUMER},"state":{STATE}}}"#);
    let [stream, consumer, archived] = [STREAM, CONSUMER, &archived].map(|json| hex(json.as_bytes()));
    let (now, name, action) =
        (Timestamp(1), || ConsumerName::parse("c").unwrap(), ConsumerCreateAction::Update);
    vec![
        (
            StreamCommand::Configure { now, created: Timestamp(2), revision: 3, config: Box::default() },
            format!("100901000000000000001102000000000000001adf02{stream}2003"),
        ),
        (
            StreamCommand::CreateConsumer {
                now,
                name: name(),
                config: Box::default(),
                action,
                default_max: 4,
            },
            format!("140901000000000000001201631a57{consumer}20022808"),
        ),
        (
            StreamCommand::RestoreConsumer { now, name: name(), consumer: Box::default() },
            format!("210901000000000000001201631ac801{archived}"),
        ),
        (
            StreamCommand::CopyConsumer { now, name: name(), config: Box::default() },
            format!("5a0901000000000000001201631a57{consumer}"),
        ),
    ]
}

/// The first byte of a block is its version, which tells it from other commands.
fn commands_with_messages() -> Vec<(StreamCommand, String)> {
    let (now, mut published, mut placed) =
        (Timestamp(1), BlockBuilder::default(), BlockBuilder::placed(Seq(7), 0));
    published.push(b"a", b"", b"x");
    placed.push_timed(
        RecordFlags::PUBLISHED,
        &RecordRef { timestamp: now, subject: b"a", header: b"", payload: b"x" },
    );
    let (id, layout) = (ObjectId { epoch: 1, nonce: 2 }, Bytes::from_static(b"l"));
    let object = TierObject { id, first: Seq(3), last: Seq(4), messages: 2, bytes: 5, layout };
    let replaces = Some(ObjectId { epoch: 6, nonce: 7 });
    let uploaded = Box::new(UploadedObject { object, replaces, erasures: 8, summary: Vec::new() });
    let all = [
        (
            StreamCommand::Publish(published.finish(now)),
            "020000000100000001000000000000000000010000000000010000000b965bd8617810000000f2c3722b",
        ),
        (
            StreamCommand::Restore(placed.finish(now)),
            concat!(
                "040000000100000001000000000000000700000000000000000001000000",
                "0000010000001995da3d01000000000000006178180000009bc58092"
            ),
        ),
        (
            StreamCommand::Tier { now, command: TierCommand::BeginEpoch { directory: "d".into() } },
            "4b090100000000000000120164",
        ),
        (
            StreamCommand::Tier { now, command: TierCommand::Commit(uploaded) },
            concat!(
                "4b0901000000000000001a250a1608011102000000000000001803200428",
                "0230053a016c10061907000000000000002008"
            ),
        ),
    ];
    all.map(|(command, bytes)| (command, bytes.to_owned())).into()
}

/// Each line is the number and the JSON of a command, as release 0.6.0 or the first one that has it encodes it.
fn released_meta_commands() -> impl Iterator<Item = Vec<u8>> {
    include_str!("meta_commands.txt").lines().map(|line| {
        let (number, json) = line.split_once(' ').unwrap();
        [&[number.parse().unwrap()], json.as_bytes()].concat()
    })
}

#[test]
fn bytes_of_each_meta_command_are_pinned() {
    let mut commands = Vec::new();

    for bytes in released_meta_commands() {
        let command = MetaCommand::decode(&bytes).unwrap();
        assert_eq!(command.encode().into_bytes(), bytes);
        commands.push(command);
    }

    assert_each_variant!(commands, MetaCommand:
        RegisterNode RemoveNode CreateStream UpdateStream DeleteStream MoveReplica MoveStream CancelMove EndMove
        EvacuateNode FillUp EndRestore RaiseLevel ChangeRole SetProtectRule Recover ChangeResource ReplaceNode
        PinTopicId FencePartitions ChangePartitionRoles ReplaceStream ChangeProtectedName ChangeSiteRecord
        GrowStream UndoDrain Audit
    );
}

#[test]
fn site_records_of_release_0_6_decode_as_their_kinds() {
    use RecordKind::{Exclusions, Home, LaterAccounts, Notice, Stopped, Unknown};

    let written = released_meta_commands().filter_map(|bytes| match MetaCommand::decode(&bytes).unwrap() {
        MetaCommand::ChangeSiteRecord(change) => Some((change.kind, change.document?)),
        _ => None,
    });

    let kinds: Vec<_> =
        written.map(|(kind, document)| kind.check(&document).map(|()| kind).unwrap()).collect();

    assert_eq!(kinds, [Exclusions, Stopped, Notice, LaterAccounts, Home, Unknown("unknown".to_owned())]);
}

#[test]
fn bytes_of_meta_commands_are_pinned() {
    let end = MetaCommand::EndRestore { now: Timestamp::ZERO, group: GroupId(9), complete: true };
    assert_eq!(
        &end.encode().into_bytes()[..],
        b"\x10{\"EndRestore\":{\"now\":\"0001-01-01T00:00:00Z\",\"group\":9,\"complete\":true}}"
    );
    let remove = MetaCommand::RemoveNode { now: Timestamp::ZERO, node: NodeId(9), alive: Vec::new() };
    let bytes = remove.encode().into_bytes();

    assert_eq!(&bytes[..], b"\x02{\"RemoveNode\":{\"now\":\"0001-01-01T00:00:00Z\",\"node\":9}}");
    let fill = MetaCommand::FillUp { now: Timestamp::ZERO, alive: vec![NodeId(9)] };
    assert_eq!(
        &fill.encode().into_bytes()[..],
        b"\x13{\"FillUp\":{\"now\":\"0001-01-01T00:00:00Z\",\"alive\":[9]}}"
    );
    let mut renumbered = bytes.to_vec();
    renumbered[0] = 3;
    assert!(MetaCommand::decode(&renumbered).is_err());
}

#[test]
fn commands_of_a_newer_release_are_refused_with_a_hint() {
    let error = StreamCommand::decode(Bytes::from_static(&[200])).unwrap_err();
    assert!(error.to_string().contains("newer release"), "{error}");
    assert!(StreamCommand::decode(Bytes::new()).is_err());
    assert!(StreamCommand::decode(Bytes::from_static(&[2, 0, 0])).is_err());
}

#[test]
fn the_meta_command_that_raises_the_level_is_pinned() {
    let command = MetaCommand::RaiseLevel { level: FeatureLevel(2) };
    let bytes = command.encode().into_bytes();

    assert_eq!(bytes, &b"\x20{\"RaiseLevel\":{\"level\":2}}"[..]);
    assert_eq!(MetaCommand::decode(&bytes), Ok(command));
}

#[test]
fn a_level_of_a_newer_release_does_not_decode() {
    let level = FeatureLevel(FeatureLevel::LATEST.0 + 1);

    assert!(StreamCommand::decode(StreamCommand::RaiseLevel { level }.encode().into_bytes()).is_err());
    assert!(MetaCommand::decode(&MetaCommand::RaiseLevel { level }.encode().into_bytes()).is_err());
}

#[test]
fn a_renewal_has_the_bytes_of_an_added_standby_with_one_more_field() {
    let (now, standby) = (Timestamp(1), RemoteStream { site: "w".into(), stream: "S".into() });
    let added = StreamCommand::Site { now, command: SiteCommand::AddStandby(standby.clone()) };
    let renewal = StreamCommand::RenewLease { now, registration: Registration { standby, contact_seq: 0 } };

    pinned(&renewal, "4109010000000000000032060a01771201537800");
    pinned(&added, "4109010000000000000032060a0177120153");
}

#[test]
fn bytes_of_a_request_for_a_gap_are_pinned() {
    let command = StreamCommand::RequestGap { now: Timestamp(1) };

    pinned(&command, "68090100000000000000");
}

#[test]
fn a_return_has_the_bytes_of_a_delivery_with_attempt_0() {
    let name = ConsumerName::parse("c").unwrap();
    let command = StreamCommand::Return { now: Timestamp(1), name, incarnation: 5, seq: Seq(7) };

    pinned(&command, "1609010000000000000012140a016310051a0d10071801290100000000000000");
}
