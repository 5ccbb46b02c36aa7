//! Backlogs of expired or excess messages that are far larger than one command removes. They are removed in
//! chunks, and a tick stays due until none are left.

use super::*;

const AGE: Nanos = Nanos::from_secs(10);
const BLOCKS: u64 = 24;
const PER_BLOCK: u64 = 1 << 4;

/// A stream with `BLOCKS` blocks of 1 MiB, one per millisecond.
fn filled(leaves_markers: bool) -> Bench {
    let mut bench = Bench::default();
    let subject_delete_marker_ttl = if leaves_markers { Nanos::from_secs(1) } else { Nanos::ZERO };
    let config = StreamConfig { max_age: AGE, subject_delete_marker_ttl, ..started() };
    let now = Timestamp::ZERO;
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(config) });
    for millis in 1..=BLOCKS {
        publish(&mut bench, now.plus(Nanos::from_millis(millis.cast_signed())), b"");
    }
    bench
}

/// Publishes a block of 1 MiB.
fn publish(bench: &mut Bench, now: Timestamp, header: &[u8]) {
    let payload = vec![b'x'; 1 << 16];
    let mut block = BlockBuilder::default();
    (0..PER_BLOCK).for_each(|_| block.push(b"s.1", header, &payload));
    bench.apply(&StreamCommand::Publish(block.finish(now)));
}

/// Ticks without pause while a tick is due, like the leader's ticker. Returns the number of messages each
/// removed.
fn portions(bench: &mut Bench, now: Timestamp) -> Vec<u64> {
    let mut portions = Vec::new();
    while bench.machine.next_tick().is_some_and(|due| due <= now) && portions.len() < 100 {
        assert!(portions.is_empty() || bench.machine.left_some_due());
        let before = bench.machine.state().messages;
        bench.apply(&StreamCommand::Tick { now });
        portions.push(before - bench.machine.state().messages);
    }
    portions
}

#[test]
fn aged_messages_are_removed_in_chunks_while_a_tick_stays_due() {
    for leaves_markers in [false, true] {
        let mut bench = filled(leaves_markers);
        let portions = portions(&mut bench, Timestamp::ZERO.plus(AGE).plus(Nanos::from_secs(1)));

        assert_eq!(bench.machine.state().messages, 0);
        assert!(portions.iter().all(|portion| *portion <= 3 * PER_BLOCK), "{portions:?}");
    }
}

#[test]
fn messages_with_a_ttl_are_removed_in_chunks() {
    let mut bench = Bench::default();
    let now = Timestamp::ZERO;
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(started()) });
    (0..BLOCKS).for_each(|_| publish(&mut bench, now, b"NATS/1.0\r\nNats-TTL: 1s\r\n\r\n"));
    bench.checkpoint();
    let later = now.plus(Nanos::from_secs(2));
    bench.apply(&StreamCommand::Tick { now: later });

    // Removed messages are still listed in their slot, both in the rows and in memory.
    bench.checkpoint();
    let reloaded = bench.loaded();
    assert_eq!(reloaded.all_rows(), bench.machine.all_rows());
    bench.machine = reloaded;
    let portions = portions(&mut bench, later);
    assert_eq!(bench.machine.state().messages, 0);
    assert!(portions.iter().all(|portion| *portion <= 3 * PER_BLOCK), "{portions:?}");
}

#[test]
fn the_excess_over_a_lowered_limit_is_removed_in_chunks_and_never_grows() {
    for config in
        [StreamConfig { max_bytes: 1 << 20, ..started() }, StreamConfig { max_msgs: 200, ..started() }]
    {
        let mut bench = filled(false);
        let now = bench.machine.clock();
        let messages = |bench: &Bench| bench.machine.state().messages;
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 2, config: Box::new(config) });
        let left = messages(&bench);
        assert!(left >= (BLOCKS - 3) * PER_BLOCK, "{left}");

        publish(&mut bench, now, b"");
        assert!(messages(&bench) < left);
        let portions = portions(&mut bench, now);
        publish(&mut bench, now, b"");

        assert!(
            portions.len() > 1 && portions.iter().all(|portion| *portion <= 3 * PER_BLOCK),
            "{portions:?}"
        );
        assert!(!bench.machine.is_shrinking());
        check_against_messages(&bench);
    }
}

#[test]
fn publishing_never_outruns_expiry() {
    let mut bench = filled(false);
    let now = Timestamp::ZERO.plus(AGE).plus(Nanos::from_secs(1));
    for published in 1..=BLOCKS / 2 {
        publish(&mut bench, now, b"");
        assert!(bench.machine.state().messages <= (BLOCKS - published) * PER_BLOCK);
    }

    let state = bench.machine.state();
    assert_eq!((state.messages, state.first_ts), (BLOCKS / 2 * PER_BLOCK, now));
}
