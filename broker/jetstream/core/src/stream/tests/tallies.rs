//! Tallies take bounded steps, and give the results of a replica that has none, whatever happens between the steps.

use std::cell::Cell;

use levee_protocol::record::{Record, RecordRef};

use super::*;
use crate::stream::index::tallies::STEP_SUBJECTS;

const NOW: Timestamp = Timestamp(1);
const FILTERS: [&[&str]; 5] = [&["s.>"], &["s.0.*"], &["s.*.7"], &["s.1.*", "s.0.4", "s.*.5"], &["s.*.*"]];

/// The view of a reader that builds the tallies that it lacks.
struct Tallying<'a>(&'a Bench, Cell<Option<WantedTally>>);

impl MessageView for Tallying<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.0.view.record(seq)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.view.scan(from, visit)
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        self.1.set(Some(wanted));
        Err(ReadFailed::Uncached)
    }
}

type Query = fn(&StreamMachine, &Filters, Seq, &dyn MessageView) -> Result<Vec<Seq>, ReadFailed>;

const QUERIES: [Query; 7] = [
    |machine, filters, from, view| Ok(vec![Seq(machine.count_matching(filters, from, view)?)]),
    |machine, filters, _, view| Ok(vec![Seq(machine.count_all_matching(filters, view)?)]),
    |machine, filters, from, view| {
        let max = machine.count_matching_max(filters, from, view)?;
        assert!(max >= machine.count_matching(filters, from, view)?);
        Ok(vec![Seq(max.min(1))])
    },
    |machine, filters, _, view| Ok(machine.try_last_for(&filters[0], view)?.into_iter().collect()),
    |machine, filters, _, view| Ok(machine.select_lasts(filters, view)?.iter().collect()),
    |machine, filters, from, view| {
        Ok(machine.visible_with_expired().next_match(filters, from, view)?.iter().map(|it| it.seq).collect())
    },
    |machine, filters, up_to, view| {
        let Some(mut search) = machine.try_last_up_to(filters, up_to, 5, view)? else {
            return Ok(vec![Seq::NONE]);
        };
        while !search.is_complete() {
            search.scan_step(machine, view)?;
        }
        Ok(search.into_found())
    },
];

/// The query's result, or `None` after a step of the tally that it lacks.
fn attempt(bench: &Bench, query: Query, filters: &Filters, seq: Seq) -> Option<Vec<Seq>> {
    let view = Tallying(bench, Cell::new(None));
    let result = query(&bench.machine, filters, seq, &view);
    if result.is_err() {
        let _ = bench.machine.tally_step(&view.1.take().unwrap());
    }
    result.ok()
}

fn parsed(texts: &[&str]) -> Filters {
    texts.iter().map(|text| Filter::parse(text).unwrap()).collect()
}

fn limit(max_msgs_per_subject: i64) -> StreamCommand {
    let config = Box::new(StreamConfig { max_msgs_per_subject, ..started() });
    StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config }
}

fn publish(keys: impl IntoIterator<Item = u64>) -> StreamCommand {
    let mut block = BlockBuilder::default();
    keys.into_iter().for_each(|key| block.push(format!("s.{}.{key}", key % 2).as_bytes(), b"", b"x"));
    StreamCommand::Publish(block.finish(NOW))
}

fn stream_of(keys: impl IntoIterator<Item = u64>) -> Bench {
    let mut bench = Bench::default();
    bench.apply(&limit(-1));
    bench.apply(&publish(keys));
    bench
}

fn any_command() -> impl Strategy<Value = StreamCommand> {
    let purge = (prop::sample::select(vec!["", "s.0.*", "s.*.7"]), 2..90_u64).prop_map(|(filter, seq)| {
        StreamCommand::Purge { now: NOW, request: PurgeRequest { filter: filter.into(), seq, keep: 0 } }
    });
    prop_oneof![
        12 => prop::collection::vec(0..30_u64, 1..8).prop_map(publish),
        12 => (1..120_u64).prop_map(|seq| StreamCommand::DeleteMessage { now: NOW, seq: Seq(seq) }),
        4 => Just(StreamCommand::Tick { now: NOW }),
        2 => prop::sample::select(vec![-1_i64, 1, 3, 300]).prop_map(limit),
        1 => purge,
    ]
}

#[test]
fn every_query_takes_a_step_for_each_few_subjects_and_the_next_one_takes_none() {
    // The 100 subjects that match are behind 100 others.
    let (keys, filters) = ((1..200).step_by(2).chain((0..200).step_by(2)), parsed(&["s.0.*"]));
    for query in QUERIES {
        let bench = stream_of(keys.clone());
        let steps = || (0..1000).position(|_| attempt(&bench, query, &filters, Seq(3)).is_some());

        assert_eq!([steps(), steps()], [Some(2 + 200 / STEP_SUBJECTS.get()), Some(0)]);
    }
}

#[test]
fn more_readers_than_tallies_all_finish() {
    let bench = stream_of(0..40);
    let mut waiting: Vec<Filters> = (0..30).map(|key| parsed(&[&format!("s.*.{key}")])).collect();

    for _ in 0..100 {
        waiting.retain(|filters| attempt(&bench, QUERIES[1], filters, Seq::NONE) != Some(vec![Seq(1)]));
    }

    assert!(waiting.is_empty(), "{waiting:?}");
    let kept =
        (0..30).filter(|key| bench.machine.wanted_tally(&parsed(&[&format!("s.*.{key}")]), None).is_none());
    assert_eq!(kept.count(), 8);
}

#[test]
fn writers_drop_a_tally_that_nobody_uses() {
    let (mut bench, filters) = (stream_of(0..40), parsed(&["s.0.*"]));
    while attempt(&bench, QUERIES[1], &filters, Seq::NONE).is_none() {}

    let is_lacking = [10, 1000].map(|count| {
        bench.apply(&publish(0..count));
        bench.machine.wanted_tally(&filters, None).is_some()
    });

    assert_eq!(is_lacking, [false, true]);
}

proptest! {
    #[test]
    fn results_do_not_depend_on_tallies(
        commands in prop::collection::vec(any_command(), 1..80),
        readers in prop::collection::vec((0..FILTERS.len(), 1..60_u64), 1..4),
        level in prop::sample::select(vec![FeatureLevel(5), FeatureLevel(6)]),
    ) {
        let (mut tallied, mut plain) = (stream_of(0..18), stream_of(0..18));
        for command in std::iter::once(StreamCommand::RaiseLevel { level }).chain(commands) {
            for bench in [&mut tallied, &mut plain] {
                bench.apply(&command);
                drop(bench.machine.take_discarded_index());
            }
            for (filters, seq) in &readers {
                let (filters, seq) = (parsed(FILTERS[*filters]), Seq(*seq));
                for (number, query) in QUERIES.into_iter().enumerate() {
                    let Some(result) = attempt(&tallied, query, &filters, seq) else { break };
                    prop_assert_eq!(Ok(result), query(&plain.machine, &filters, seq, &plain.view), "query {}", number);
                }
            }
        }
    }
}
