use std::sync::Arc;

use levee_broker_core::consumer::{Dispatch, Step};
use levee_broker_core::stream::topic::Compactor;
use levee_protocol::api::{AckPolicy, ConsumerConfig, DeliverPolicy, PullRequest, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::Compaction;
use levee_storage::{MemoryDisk, Options, Storage};

use super::*;
use crate::stream::testing::{Logged, create_consumer};

const NOW: Timestamp = Timestamp(1 << 20);

/// A stream without caches. Its subjects are `even.N` and `odd.N` by the sequence, and a block's time is its number.
fn cold(blocks: u64, messages_each: u64) -> Logged {
    let options =
        Options { tail_bytes: 0, read_cache_bytes: 0, summary_cache_bytes: 0, ..Options::default() };
    let config = StreamConfig {
        name: "S".into(),
        subjects: vec!["*.*".into()],
        max_consumers: -1,
        num_replicas: 1,
        ..StreamConfig::default()
    };
    let mut stream = Logged::on(Storage::open_memory(MemoryDisk::new(), options).unwrap(), config);
    for number in 0..blocks {
        stream.apply(&publish(number * messages_each + 1, messages_each, Timestamp(number as i64 + 1)));
    }
    assert_eq!(stream.replica.messages.cached_record(Seq(1)), None);
    stream
}

fn publish(first: u64, count: u64, now: Timestamp) -> StreamCommand {
    let mut block = BlockBuilder::default();
    for seq in first..first + count {
        let subject = format!("{}.{}", ["even", "odd"][seq as usize % 2], seq % 100);
        block.push(subject.as_bytes(), b"", format!("{seq:200}").as_bytes());
    }
    StreamCommand::Publish(block.finish(now))
}

/// Applies a command after each attempt of a reader. Returns its result and the number of its attempts.
fn beside_commands<T>(
    stream: &mut Logged,
    command: impl Fn(&StreamMachine) -> StreamCommand,
    look: impl Fn(&StreamMachine, &dyn MessageView) -> Result<T, ReadFailed>,
) -> (T, u32) {
    let (replica, mut attempts) = (Arc::clone(&stream.replica), 0);
    let found = std::thread::scope(|scope| {
        let (propose, commands) = std::sync::mpsc::sync_channel::<StreamCommand>(1);
        scope.spawn(move || commands.iter().for_each(|command| drop(stream.apply(&command))));
        replica.try_read_messages(|machine, view| {
            attempts += 1;
            propose.send(command(machine)).unwrap();
            // A waiting writer keeps new readers out.
            while replica.machine.try_read().is_some() {
                std::thread::yield_now();
            }
            look(machine, view)
        })
    });
    (found.unwrap(), attempts)
}

#[test]
fn a_scan_that_starts_over_sees_the_stored_messages_in_few_attempts() {
    for (blocks, messages_each) in [(1000, 1), (4, 250)] {
        let mut stream = cold(blocks, messages_each);
        stream.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(500) });
        let attempts = Cell::new(0);
        let all = |_: &StreamMachine, view: &dyn MessageView| -> Result<_, ReadFailed> {
            attempts.update(|attempts| attempts + 1);
            let (mut records, mut outlines) = (Vec::new(), Vec::new());
            view.outlines(Seq(2), &mut |seq, outline| {
                outlines.push((seq, outline.subject.to_vec(), outline.timestamp));
                ControlFlow::Continue(())
            })?;
            view.scan(Seq(2), &mut |seq, record| {
                records.push(record.copied(seq));
                ControlFlow::Continue(())
            })?;
            Ok((records, outlines, view.first_bounds().is_some()))
        };

        let (records, outlines, was_loaded) = stream.replica.try_read_messages(all).unwrap();

        assert!(was_loaded && attempts.get() < 40, "{attempts:?}");
        assert_eq!(records.len(), 998);
        assert_eq!(stream.replica.read(all), Ok((records, outlines, false)));
    }
}

#[test]
fn a_message_that_is_deleted_while_it_is_loaded_is_not_returned() {
    let delete = |_: &StreamMachine| StreamCommand::DeleteMessage { now: NOW, seq: Seq(1) };

    let (first, attempts) =
        beside_commands(&mut cold(10, 1), delete, |machine, view| view.record(machine.first_seq()));

    assert_eq!((first.unwrap().seq, attempts), (Seq(2), 3));
}

#[test]
fn a_reader_that_removals_outrun_still_gets_a_message() {
    let delete =
        |machine: &StreamMachine| StreamCommand::DeleteMessage { now: NOW, seq: machine.first_seq() };

    let (first, attempts) =
        beside_commands(&mut cold(100, 1), delete, |machine, view| view.record(machine.first_seq()));

    assert_eq!((first.unwrap().seq, attempts), (Seq(6), 6));
}

#[test]
fn a_search_by_time_loads_each_probe_once_while_the_stream_grows() {
    let ((found, was_loaded), attempts) = beside_commands(
        &mut cold(1000, 1),
        |_| publish(0, 100, NOW),
        |machine, view| Ok((machine.first_since(Timestamp(321), view)?, view.first_bounds().is_some())),
    );

    assert_eq!(found, Seq(321));
    assert!(was_loaded && attempts <= 11, "{attempts} attempts");
}

#[test]
fn consumers_deliver_and_count_exactly_without_reading_under_the_lock() {
    let cases: [(_, _, _, Vec<u64>); 4] = [
        (DeliverPolicy::All, 0, "", (1..=600).collect()),
        (DeliverPolicy::ByStartSequence, 301, "odd.*", (301..600).step_by(2).collect()),
        (DeliverPolicy::ByStartSequence, 201, "odd.7", vec![207, 307, 407, 507]),
        (DeliverPolicy::LastPerSubject, 0, "odd.*", (501..600).step_by(2).collect()),
    ];
    for (deliver_policy, opt_start_seq, filter, expected) in cases {
        let (mut stream, name) = (cold(600, 1), ConsumerName::parse("C").unwrap());
        let config = ConsumerConfig {
            durable_name: "C".into(),
            ack_policy: AckPolicy::None,
            deliver_policy,
            opt_start_seq,
            filter_subject: filter.into(),
            max_waiting: 1,
            ..ConsumerConfig::default()
        };
        stream.apply(&create_consumer(NOW, &name, config));
        let mut dispatch = stream
            .replica
            .read(|machine, _| Dispatch::taking_over(machine.consumer(&name).unwrap(), machine, NOW));
        let request = PullRequest { batch: 1000, ..PullRequest::default() };
        assert!(dispatch.on_pull(&request, Bytes::from_static(b"inbox"), NOW).is_empty());
        let mut delivered = Vec::new();

        let was_loaded = stream.replica.try_read_messages(|machine, view| -> Result<_, ReadFailed> {
            while let Step::Deliver(delivery) = dispatch.poll(machine, view, &|_| true, NOW)? {
                delivered.push((delivery.record.seq.0, delivery.pending));
            }
            Ok(view.first_bounds().is_some())
        });

        assert_eq!(was_loaded, Ok(true), "{filter}");
        let pending = (0..expected.len() as u64).rev();
        assert_eq!(delivered, expected.into_iter().zip(pending).collect::<Vec<_>>());
    }
}

/// Records the first sequence of each scan of outlines, and where it missed a message.
struct Recorded<'a>(&'a dyn MessageView, &'a RefCell<Vec<(Seq, Option<Seq>)>>);

impl MessageView for Recorded<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.0.record(seq)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.scan(from, visit)
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut next = from;
        let scanned = self.0.outlines(from, &mut |seq, outline| {
            next = seq.next();
            visit(seq, outline)
        });
        self.1.borrow_mut().push((from, scanned.is_err().then_some(next)));
        scanned
    }
}

#[test]
fn a_long_count_continues_where_it_missed_a_message() {
    let replica = cold(280, 250).replica;
    let filters = levee_protocol::subject::Filter::parse("odd.*").into_iter().collect();
    let (from, scans) = (Seq(35_001), RefCell::default());

    let mut scan =
        replica.read(|machine, view| machine.count_or_scan(&filters, from, None, view)).unwrap().unwrap_err();
    while !replica.try_read_messages(|machine, view| scan.advance(machine, &Recorded(view, &scans))).unwrap()
    {
    }

    let scans = scans.into_inner();
    assert!(scans.iter().any(|(first, missed)| *missed > Some(*first)), "no scan missed a message midway");
    for ((_, missed), (continued, _)) in scans.iter().zip(&scans[1..]) {
        assert!(missed.is_none_or(|missed| missed == *continued), "{continued} follows a miss of {missed:?}");
    }
    let count =
        replica.try_read_messages(|machine, view| machine.count_or_scan(&filters, from, Some(&scan), view));
    assert_eq!(count.unwrap().ok(), Some(17_500));
}

#[test]
fn loads_grow_only_while_scans_continue_each_other() {
    let (replica, mut loaded) = (cold(8, 250).replica, Loaded::default());

    let lengths = [1, 2, 5, 1000, 1500, 700].map(|seq| {
        let (from, detail) = (Seq(seq), Detail::Outlines);
        let uncached = Uncached { seqs: seq..seq + 1, is_block: false };
        loaded.load(Miss::Scan { from, detail, visited: 0, uncached }, &MonitoredMessages(&replica));
        loaded.window(from, detail).unwrap().next().unwrap().0 - seq
    });

    assert_eq!(lengths, [1, 3, 9, 1, 1, 1]);
}

#[test]
fn a_step_of_compaction_ends_although_no_attempt_uses_up_its_budget() {
    let (replica, lag) = (cold(48, 250).replica, Nanos::ZERO);
    let mut compactor = Compactor::new(Compaction { key_prefix: "k.".into(), lag, tombstone_retention: lag });

    let steps =
        [(); 3].map(|()| replica.try_read_messages(|machine, view| compactor.step(machine, view, NOW)));

    assert_eq!(steps.map(|step| step.unwrap().is_some()), [true, true, false]);
}
