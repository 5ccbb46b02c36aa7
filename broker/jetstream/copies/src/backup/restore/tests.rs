//! Tests of restoring an archive.

use levee_config::Config;
use levee_protocol::api::{AckPolicy, StreamConfig};
use levee_protocol::archive::consumer::{ConsumerState, Pending, SequencePair};
use levee_protocol::archive::{CONSUMERS, STATE, Writer};
use levee_replica::stream::StreamHost;
use levee_replica::testing::{assign, serving};
use levee_runtime::testing::wait_until;

use super::*;
use crate::backup::Inbox;

/// A stream awaiting its archive, and the restore's inbox.
async fn awaiting(host: &Arc<StreamHost>) -> (Arc<Replica>, Arc<Inbox>) {
    let backups = Backups::new(Arc::clone(host));
    crate::backup::register_duty(&backups);
    let account = AccountName::global();
    let config = StreamConfig {
        name: "S".into(),
        subjects: vec!["a".into()],
        max_msgs: -1,
        max_msg_size: 10,
        ..StreamConfig::default()
    };
    let group = assign(host, &account, config, true).await;
    let mut subject = None;
    let listens = || {
        subject = start(&backups, group, advisory::ClientInfo::default(), Spanning::new());
        subject.is_some()
    };
    wait_until("somebody listens", listens).await;
    let subject = subject.unwrap();
    let id = subject.rsplit('.').next().unwrap();
    (host.replica(group).unwrap(), backups.transfers.inbox(&account, id).unwrap())
}

fn beginning_with(state: &StreamState) -> Writer {
    let mut writer = Writer::new();
    writer.document(STATE, 1, &serde_json::to_vec(state).unwrap());
    writer
}

fn send(inbox: &Inbox, chunk: Vec<u8>) {
    inbox.put(Message { reply: Bytes::from_static(b"_"), payload: chunk.into() });
}

async fn expect_restored(replica: &Replica, messages: u64) {
    let is_whole =
        || replica.read(|machine, _| !machine.is_restoring() && machine.state().messages == messages);
    wait_until("all is restored", is_whole).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_lie_far_apart_do_not_wait_for_each_other() {
    let host = serving().await;
    let (replica, inbox) = awaiting(&host).await;
    let (first_seq, last_seq) = (Seq(1), Seq(20_001));
    let state = StreamState { messages: 201, first_seq, last_seq, ..StreamState::default() };
    let mut writer = beginning_with(&state);
    // The first chunk ends in the middle of this one.
    writer.message(b"a", 1, 1, b"", &[0; 64 << 10]);
    send(&inbox, writer.take());
    wait_until("it has begun", || replica.read(|machine, _| machine.is_restoring())).await;
    for number in 1..=200 {
        writer.message(b"a", 1, 1 + number * 100, b"", b"");
    }
    writer.finish();
    let written = || replica.group().status().last_index.unwrap_or(0);
    let before = written();

    // Nothing is applied while the read lock is held.
    let are_written = replica.read(|_, _| {
        send(&inbox, writer.take());
        send(&inbox, Vec::new());
        (0..2000).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            written() > before + 100
        })
    });

    assert!(are_written, "{} blocks", written() - before);
    expect_restored(&replica, 201).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_above_the_current_limits_are_restored() {
    const UNACKED: u64 = 300_000;
    let host = serving().await;
    let (replica, inbox) = awaiting(&host).await;
    let state = StreamState {
        messages: 1,
        first_seq: Seq(1),
        last_seq: Seq(1),
        consumer_count: 1,
        ..StreamState::default()
    };
    let config = ConsumerConfig {
        durable_name: "c".into(),
        ack_policy: AckPolicy::Explicit,
        ..ConsumerConfig::default()
    };
    let pending = (1..=UNACKED).map(|seq| (seq, Pending { sequence: seq, ts: 1_700_000_000_000_000_000 }));
    let marks = ConsumerState {
        delivered: SequencePair { consumer_seq: UNACKED, stream_seq: Seq(UNACKED) },
        pending: Some(pending.collect()),
        ..ConsumerState::default()
    };
    let consumer = serde_json::to_vec(&ArchivedConsumer { config, state: marks }).unwrap();
    assert!(consumer.len() > 16 << 20);
    let mut writer = beginning_with(&state);
    writer.document(&format!("{CONSUMERS}c"), 1, &consumer);
    writer.message(b"a", 1, 1, b"", &vec![0; Config::default().max_payload as usize + 1]);
    writer.finish();

    send(&inbox, writer.take());
    send(&inbox, Vec::new());

    expect_restored(&replica, 1).await;
    let name = ConsumerName::parse("c").unwrap();
    let unacked =
        replica.read(|machine, _| machine.consumer(&name).map(|known| known.ack_state().num_unacked()));
    assert_eq!(unacked, Some(UNACKED));
}

#[test]
fn states_that_can_not_be_are_refused() {
    let check = |first_seq: u64, last_seq: u64, messages: u64| {
        let document = format!(
            r#"{{"messages":{messages},"bytes":0,"first_seq":{first_seq},"first_ts":"0001-01-01T00:00:00Z","last_seq":{last_seq},"last_ts":"0001-01-01T00:00:00Z","consumer_count":0}}"#
        );
        checked_state(document.as_bytes()).map(drop).map_err(|error| error.to_string())
    };

    for (first, last, messages) in [(0, 0, 0), (1, 0, 0), (7, 6, 0), (1, 5, 5), (5, 5, 0), (3, 9, 1)] {
        assert_eq!(check(first, last, messages), Ok(()), "{first} {last} {messages}");
    }
    for (first, last, messages) in
        [(0, 1, 0), (0, 0, 1), (9, 5, 0), (6, 5, 1), (1, 5, 6), (1, GAP_MAX + 3, 1), (1, u64::MAX, 1)]
    {
        assert!(check(first, last, messages).is_err(), "{first} {last} {messages}");
    }
    assert!(checked_state(b"{").is_err());
    assert!(checked_state(br#"{"consumer_count":-1}"#).is_err());
}

#[test]
fn messages_that_no_client_could_have_published_are_refused() {
    for subject in [&b"a.b"[..], b"a.*", b">", b"\xff.\x00"] {
        assert!(check_subject(1, subject).is_ok(), "{subject:?}");
    }
    for subject in [&b""[..], b"a..b", b".a", b"a.", b"a b", b"a\r\nb"] {
        assert!(check_subject(1, subject).is_err(), "{subject:?}");
    }
}

/// Servers of two releases exchange these texts, so they must not change.
#[test]
fn sent_names_are_pinned() {
    for call in [r#"{"Begin":{"group":16,"client":{"acc":"A"}}}"#, r#"{"End":{"group":16,"complete":true}}"#]
    {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Request>(call).unwrap()).unwrap(), call);
    }
}

#[test]
fn responses_are_pinned() {
    rpc::assert_encoding(Response::NotLeader, b"");
    rpc::assert_encoding(Response::Listening("a.subject".into()), b"a.subject");
    rpc::assert_encoding(Response::InProgress, b"under way");
    rpc::assert_encoding(Response::Ended(true), b"yes");
    rpc::assert_encoding(Response::Ended(false), b"no");
}
