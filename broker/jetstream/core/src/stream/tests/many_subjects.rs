//! Streams with enough subjects to form branches. After any insertions, removals and reloads, filters must
//! find the same subjects as a full scan.

use super::*;

fn publish(bench: &mut Bench, subjects: impl Iterator<Item = String>) {
    let mut block = BlockBuilder::default();
    subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
    bench.apply(&StreamCommand::Publish(block.finish(Timestamp(1))));
}

fn purge(bench: &mut Bench, filter: &str) -> u64 {
    let request = PurgeRequest { filter: filter.into(), seq: 0, keep: 0 };
    match bench.apply(&StreamCommand::Purge { now: Timestamp(2), request }).reply {
        Reply::Purged(purged) => purged,
        other => panic!("a purge is answered with a count, not {other:?}"),
    }
}

fn listed(machine: &StreamMachine, filter: &Filter, offset: usize, len: usize) -> Vec<(Vec<u8>, u64)> {
    let (_, subjects) = machine.subjects(filter, offset, len);
    subjects.into_iter().map(|(subject, count)| (subject.to_vec(), count)).collect()
}

fn check(machine: &StreamMachine, view: &dyn MessageView) {
    let everything = listed(machine, &Filter::everything(), 0, usize::MAX);
    let pages = (0..=everything.len()).step_by(100);
    let paged: Vec<_> =
        pages.flat_map(|offset| listed(machine, &Filter::everything(), offset, 100)).collect();
    assert_eq!(paged, everything);
    for filter in ["s.3.>", "s.*.7", "s.3.*.x", "s.*.*.x", "s.4.8", "s.40.>", "*.5.>", "s.*"] {
        let filter = Filter::parse(filter).unwrap();
        let expected: Vec<_> =
            everything.iter().filter(|(subject, _)| filter.matches(subject)).cloned().collect();
        assert_eq!(listed(machine, &filter, 0, usize::MAX), expected, "{filter:?}");
        let count = machine.count_matching(&Filters::from_iter([filter.clone()]), Seq(1), view).unwrap();
        assert_eq!(count, expected.iter().map(|(_, count)| count).sum::<u64>(), "{filter:?}");
    }
    let overlapping = ["s.1.>", "s.*.7", "s.1.7"].map(|filter| Filter::parse(filter).unwrap());
    let once = everything
        .iter()
        .filter(|(subject, _)| overlapping.iter().any(|filter| filter.matches(subject)))
        .count();
    assert_eq!(machine.last_per_subject(&overlapping).len(), once);
}

#[test]
fn filters_find_their_subjects_among_many() {
    let mut bench = Bench::default();
    let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], ..StreamConfig::default() });
    bench.apply(&StreamCommand::Configure { now: Timestamp(1), created: Timestamp(1), revision: 1, config });
    let of = |n: u64| {
        if n.is_multiple_of(11) { format!("s.{}.{n}.x", n % 12) } else { format!("s.{}.{n}", n % 12) }
    };
    for round in 0..10 {
        publish(&mut bench, (round * 500..(round + 1) * 500).map(of));
    }
    check(&bench.machine, &bench.view);

    let before = bench.machine.state().num_subjects;
    let purged = purge(&mut bench, "s.3.>");
    assert_eq!(purged, 5000 / 12 + 1);
    assert_eq!(bench.machine.state().num_subjects, before - purged);
    check(&bench.machine, &bench.view);

    // New subjects reuse the freed positions.
    publish(&mut bench, (0..1000).map(|n| format!("s.{}.again.{n}", n % 3)));
    publish(&mut bench, (0..100).map(|n| format!("s.3.{n}")));
    check(&bench.machine, &bench.view);

    bench.checkpoint();
    check(&bench.loaded(), &bench.view);
}

#[test]
fn the_next_match_is_found_without_reading_the_messages_before_it() {
    let mut bench = Bench::default();
    let now = Timestamp(1);
    let config = Box::new(StreamConfig { max_msgs_per_subject: 250, ..started() });
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
    let others = || std::iter::repeat_n("s.2.y".to_owned(), 100);
    let mine = || std::iter::once("s.1.x".to_owned());
    let next = |bench: &Bench, filters: &[&str]| {
        let filters: Filters = filters.iter().map(|filter| Filter::parse(filter).unwrap()).collect();
        bench.view.reads.set(0);
        let next = bench.machine.visible_with_expired().next_match(&filters, Seq(2), &bench.view).unwrap();
        assert!(bench.view.reads.get() < 10, "{} messages were read", bench.view.reads.get());
        next.map(|record| record.seq)
    };

    publish(&mut bench, mine().chain(others()));
    assert_eq!(next(&bench, &["s.1.>"]), None);
    assert_eq!(next(&bench, &["s.1.x", "s.1.y"]), None);

    publish(&mut bench, mine().chain(others()));
    assert_eq!(next(&bench, &["s.1.>"]), Some(Seq(102)));
    assert_eq!(next(&bench, &["s.1.x", "s.1.y"]), Some(Seq(102)));
}

#[test]
fn expectations_about_few_subjects_among_many_avoid_a_full_scan() {
    let mut bench = Bench::default();
    let now = Timestamp(1);
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(started()) });
    let lists = |bench: &Bench| bench.machine.messages.subjects.by_tokens.built();
    publish(&mut bench, (0..6000).map(|n| format!("s.{}.{n}", n / 3)));
    assert_eq!(lists(&bench), 0, "no expectation was sent");

    for round in 0..500 {
        // A mix of existing, purged and nonexistent orders.
        let order = round * 7 % 2100;
        if round % 5 == 0 {
            purge(&mut bench, &format!("s.{}.*", order + 7));
        }
        let filter = format!("s.{order}.*");
        let last = bench.machine.last_for(&Filter::parse(&filter).unwrap()).map_or(0, |seq| seq.0);
        let mut block = BlockBuilder::default();
        for expected in [last + 1, last] {
            let header = format!(
                "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {expected}\r\n\
                 Nats-Expected-Last-Subject-Sequence-Subject: {filter}\r\n\r\n"
            );
            block.push(format!("s.{order}.new{round}").as_bytes(), header.as_bytes(), b"x");
        }
        let reply = bench.apply(&StreamCommand::Publish(block.finish(now))).reply;
        let Reply::Publish(replies) = reply else { panic!("a publish is answered with replies") };
        assert_eq!(replies[0], PublishReply::Rejected(ApiError::wrong_last_sequence(last)), "{filter}");
        assert!(matches!(replies[1], PublishReply::Stored { .. }), "{filter}: {:?}", replies[1]);
        assert_eq!(lists(&bench), 1);
    }

    publish(&mut bench, (0..6000).map(|n| format!("s.later.{n}")));
    assert_eq!(lists(&bench), 0, "the unused token index is dropped");
}

#[test]
fn repeated_reads_of_few_subjects_among_many_examine_only_their_matches() {
    let mut bench = Bench::default();
    let now = Timestamp(1);
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(started()) });
    publish(&mut bench, (0..4000).map(|n| format!("s.{n}.{n}")));

    for pattern in ["s.N.>", "s.*.N"] {
        let filter = |n: u64| Filter::parse(&pattern.replace('N', &n.to_string())).unwrap();
        assert_eq!(bench.machine.subject_candidates(&filter(0)), 4000, "{pattern}");
        for n in 0..20 {
            assert_eq!(bench.machine.last_per_subject(&[filter(n)]), [Seq(n + 1)]);
        }
        assert_eq!(bench.machine.subject_candidates(&filter(3000)), 1, "{pattern}");
    }

    assert_eq!(purge(&mut bench, "s.7.>"), 1);
    publish(&mut bench, std::iter::once("s.new.7".to_owned()));
    assert_eq!(bench.machine.last_per_subject(&[Filter::parse("s.*.7").unwrap()]), [Seq(4001)]);
}
