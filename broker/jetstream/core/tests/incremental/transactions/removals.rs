//! From feature level 5 on, readers do not wait for the removals of an abort, and no other removal halves a transaction.

use super::*;

fn limited(max_msgs: i64) -> Stream {
    Stream::new(FeatureLevel(5), StreamConfig { max_msgs, ..StreamConfig::default() })
}

#[test]
fn every_reader_skips_a_large_abort_before_and_between_its_ticks() {
    let (mut stream, keys) = (limited(0), (0..4000).map(|key| format!("s.{key}")).collect::<Vec<_>>());
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    stream.append_with(id(2, 0, 0), b"", &keys).unwrap();
    stream.append(id(1, 0, 0), &keys[..3000]).unwrap();
    stream.publish("s.b");
    stream.append(id(1, 0, 0), &keys[3000..]).unwrap();
    let kept: Vec<u64> = (1..=4000).chain([7001]).collect();

    stream.end(id(1, 0, 0), Verdict::Abort);

    assert!(stream.machine.has_unstable());
    while stream.machine.has_unstable() {
        stream.restart();
        let Stream { machine, store, now, .. } = &stream;
        assert_eq!(machine.stable_seq(), Seq(8001));
        assert!(machine.stored().contains(Seq(8001)) && !machine.visible_with_expired().may_show(Seq(8001)));
        assert_eq!(stream.readable(">"), kept);
        assert_eq!(stream.readable("s.3999"), [4000]);
        let newest = machine.last_stable_per_subject(&[], store).unwrap();
        assert_eq!(newest.iter().map(|seq| seq.0).collect::<Vec<_>>(), kept);
        let request = FetchRequest { from: 4000, bytes_max: u64::MAX, ..FetchRequest::default() };
        assert_eq!(server::respond_at(machine, store, &request, *now).unwrap().seqs, [4000, 7001]);
        stream.apply(&StreamCommand::Tick { now: stream.now });
    }
    assert_eq!(stream.live(), kept);
}

#[test]
fn a_size_limit_waits_until_readers_have_had_time_to_get_a_transaction() {
    let mut stream = limited(2);
    stream.publish("s.b");
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    (0..5).for_each(|_| stream.publish("s.b"));
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.wait(100);

    stream.end(id(1, 0, 0), Verdict::Commit);
    stream.restart();
    stream.wait(4);
    stream.publish("s.b");

    assert_eq!(stream.readable(">"), [2, 3, 4, 5, 6, 7, 8, 9]);
    stream.wait(6);
    assert_eq!(stream.live(), [8, 9]);
}

#[test]
fn a_commit_evicts_nothing_of_a_transaction_that_it_has_held_back() {
    let mut stream = limited(4);
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.append(id(2, 0, 0), &["s.b"; 2]).unwrap();
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.publish("s.b");

    stream.end(id(1, 0, 0), Verdict::Commit);
    stream.end(id(2, 0, 0), Verdict::Commit);

    assert_eq!(stream.readable("s.a"), [1, 4]);
}

#[test]
fn the_next_publish_does_not_halve_a_commit_that_just_fits() {
    let mut stream = limited(2);
    stream.append(id(1, 0, 0), &["s.a"; 2]).unwrap();
    stream.end(id(1, 0, 0), Verdict::Commit);

    stream.publish("s.b");

    assert_eq!(stream.live(), [1, 2, 3]);
    stream.wait(10);
    assert_eq!(stream.live(), [2, 3]);
}

#[test]
fn a_size_limit_is_exact_for_messages_that_were_never_held_back() {
    let mut stream = limited(2);
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.end(id(1, 0, 0), Verdict::Abort);

    (0..3).for_each(|_| stream.publish("s.b"));

    assert_eq!(stream.live(), [3, 4]);
}

#[test]
fn a_ttl_waits_only_for_the_messages_that_a_transaction_has_held_back() {
    let publish = |stream: &mut Stream| {
        let mut block = BlockBuilder::default();
        block.push(b"s.b", b"NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", b"x");
        stream.apply(&StreamCommand::Publish(block.finish(stream.now)));
    };
    let at_levels = |verdict| [(FeatureLevel(5), verdict), (FeatureLevel(6), verdict)];
    for (level, verdict) in [Verdict::Commit, Verdict::Abort].into_iter().flat_map(at_levels) {
        let mut stream = Stream::new(level, StreamConfig { allow_msg_ttl: true, ..StreamConfig::default() });
        publish(&mut stream);
        stream.append(id(1, 0, 0), &["s.a"]).unwrap();
        publish(&mut stream);
        for _ in 0..10 {
            stream.restart();
            stream.wait(2);
        }

        stream.end(id(1, 0, 0), verdict);
        publish(&mut stream);
        stream.restart();
        stream.wait(5);

        assert_eq!(stream.readable("s.b"), [3]);
        assert!(
            stream
                .machine
                .visible(stream.now)
                .withdrawn(Seq(3), &stream.store.0[&Seq(3)].borrowed())
                .is_none()
        );
        stream.wait(5);
        assert!(stream.readable("s.b").is_empty());
    }
}

#[test]
fn a_delete_is_refused_only_for_an_open_record() {
    let mut stream = limited(0);
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.publish("s.b");
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    let is_refused = |stream: &mut Stream, seq| {
        refusal(stream.apply(&StreamCommand::DeleteMessage { now: stream.now, seq: Seq(seq) }).reply)
            .is_some()
    };

    assert_eq!([1, 2, 3].map(|seq| is_refused(&mut stream, seq)), [true, false, true]);
    stream.end(id(1, 0, 0), Verdict::Commit);

    assert!(!is_refused(&mut stream, 1));
    assert_eq!(stream.live(), [3]);
}

#[test]
fn a_purge_removes_everything_but_open_records() {
    for (filter, seq, kept) in
        [("", 0, vec![2, 5]), ("", 4, vec![2, 4, 5, 6]), ("", 99, vec![2, 5]), ("s.a", 0, vec![2, 4, 5])]
    {
        let mut stream = limited(0);
        stream.publish("s.a");
        stream.append(id(1, 0, 0), &["s.a"]).unwrap();
        stream.publish("s.a");
        stream.publish("s.b");
        stream.append(id(1, 0, 0), &["s.a"]).unwrap();
        stream.publish("s.a");

        let request = PurgeRequest { filter: filter.into(), seq, keep: 0 };
        stream.apply(&StreamCommand::Purge { now: stream.now, request });
        stream.end(id(1, 0, 0), Verdict::Commit);
        stream.restart();

        assert_eq!(stream.readable(">"), kept, "{filter:?} below {seq}");
        assert!(stream.machine.log_start() <= Seq(2));
    }
}

#[test]
fn an_overfull_stream_names_its_blocking_transactions_and_refuses_writes_only_if_they_stay_open() {
    let mut stream = limited(10);
    let is_stored = |stream: &mut Stream, bytes| {
        let (mut block, last) = (BlockBuilder::default(), stream.machine.last_seq());
        block.push(b"s.b", b"", &vec![0; bytes]);
        stream.apply(&StreamCommand::Publish(block.finish(stream.now)));
        stream.machine.last_seq() > last
    };
    let blocking = [id(1, 0, 0), id(2, 0, 0)];
    for transaction in blocking {
        stream.append(transaction, &["s.a"]).unwrap();
        stream.publish("s.b");
    }
    assert!((0..70).all(|_| is_stored(&mut stream, 1_000_000)));
    stream.append(id(3, 0, 0), &["s.a"]).unwrap();
    assert_eq!(stream.machine.overfilling_transactions(false, stream.now), blocking);

    stream.wait(21);
    stream.publish("s.b");
    stream.restart();

    assert!(!is_stored(&mut stream, 1));
    for transaction in blocking {
        stream.end(transaction, Verdict::Abort);
    }
    assert!(is_stored(&mut stream, 1) && stream.machine.has_released_excess());
    stream.apply(&StreamCommand::Tick { now: stream.now.plus(Nanos::from_secs(10)) });
    assert!(!stream.machine.has_released_excess());
}
