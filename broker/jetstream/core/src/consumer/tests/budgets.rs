//! Every budgeted scan finishes with the result of a full scan, however small its budget is.

use std::collections::BTreeMap;

use levee_protocol::api::{DeliverPolicy, PurgeRequest};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::subject::Filters;
use proptest::prelude::*;

use super::*;
use crate::mirror::server;

/// Maximum number of messages in a generated stream.
const MESSAGES_MAX: u64 = 200;
/// A scan that needs more time slices than this makes no progress.
const SLICES_MAX: u64 = 20 * MESSAGES_MAX;
/// Subjects are `c1.<key>.k<kind>`.
const KINDS: u8 = 8;

/// A stream, a query, and the changes to the stream during the scan.
#[derive(Clone, Debug)]
struct Case {
    budget: u64,
    /// Key and kind of each message.
    messages: Vec<(u8, u8)>,
    /// First sequence and length of deleted runs.
    deleted: Vec<(u64, u64)>,
    /// Whether the store still returns deleted messages, which then use up budget.
    keeps_removed: bool,
    filters: Vec<String>,
    from: u64,
    /// One change between any two time slices, until they run out.
    changes: Vec<Edit>,
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Publish(u8, u8),
    Delete(u64),
    Purge(u64),
}

fn case() -> impl Strategy<Value = Case> {
    // With few keys a subject has messages on both sides of a position; with many, most have a single one.
    let messages = prop_oneof![Just(2_u8), Just(250_u8)]
        .prop_flat_map(|keys| prop::collection::vec((0..keys, 0..KINDS), 1..MESSAGES_MAX as usize));
    let filter = |(kind, key): (u8, Option<u8>)| match key {
        Some(key) => format!("c1.{key}.k{kind}"),
        None => format!("c1.*.k{kind}"),
    };
    let filters = prop::collection::btree_map(0..KINDS, prop::option::weighted(0.25, 0_u8..2), 1..8)
        .prop_map(move |kinds| kinds.into_iter().map(filter).collect());
    let edit = prop_oneof![
        4 => (0_u8..3, 0..KINDS).prop_map(|(key, kind)| Edit::Publish(key, kind)),
        4 => (1..MESSAGES_MAX).prop_map(Edit::Delete),
        1 => (1..MESSAGES_MAX / 4).prop_map(Edit::Purge),
    ];
    let deleted = prop::collection::vec((1..MESSAGES_MAX, 1_u64..60), 0..3);
    let changes = prop::collection::vec(edit, 0..12);
    (1_u64..10, messages, deleted, any::<bool>(), filters, 1..MESSAGES_MAX, changes).prop_map(
        |(budget, messages, deleted, keeps_removed, filters, from, changes)| {
            let from = 1 + from % messages.len() as u64;
            Case { budget, messages, deleted, keeps_removed, filters, from, changes }
        },
    )
}

/// The stream of a case, and a model of it: the subject of every live message.
struct Scan {
    world: World,
    model: BTreeMap<u64, String>,
    filters: Filters,
    changes: Vec<Edit>,
    slices: u64,
}

impl Scan {
    fn new(case: &Case) -> Self {
        let mut world = World::empty(StreamConfig::default());
        world.view.keeps_removed = case.keeps_removed;
        world.view.scan_budget = Some(case.budget);
        let filters = case.filters.iter().map(|text| Filter::parse(text).unwrap()).collect();
        let changes = case.changes.clone();
        let mut scan = Self { world, model: BTreeMap::new(), filters, changes, slices: 0 };
        case.messages.iter().for_each(|(key, kind)| scan.edit(Edit::Publish(*key, *kind)));
        let deleted = case.deleted.iter().flat_map(|(first, len)| *first..first + len);
        deleted.for_each(|seq| scan.edit(Edit::Delete(seq)));
        scan
    }

    fn edit(&mut self, edit: Edit) {
        match edit {
            Edit::Publish(key, kind) => {
                let subject = format!("c1.{key}.k{kind}");
                self.world.publish(&subject, "x");
                self.model.insert(self.world.machine.last_seq().0, subject);
            }
            Edit::Delete(seq) => {
                self.world.delete(seq);
                self.model.remove(&seq);
            }
            Edit::Purge(seq) => {
                let request = PurgeRequest { seq, ..PurgeRequest::default() };
                self.world.apply(StreamCommand::Purge { now: self.world.now, request });
                self.model.retain(|live, _| *live >= seq);
            }
        }
    }

    /// Ends a time slice.
    fn pause(&mut self) {
        self.slices += 1;
        assert!(self.slices < SLICES_MAX, "the scan makes no progress");
        if let Some(edit) = self.changes.pop() {
            self.edit(edit);
        }
    }

    /// The matching messages from a sequence on, according to the model.
    fn expected(&self, from: u64) -> Vec<u64> {
        let matches = |subject: &str| self.filters.iter().any(|filter| filter.matches(subject.as_bytes()));
        self.model.range(from..).filter(|(_, subject)| matches(subject)).map(|(seq, _)| *seq).collect()
    }

    fn complete(&mut self, mut survey: PendingScan) -> PendingScan {
        while !survey.advance(&self.world.machine, &self.world.view).unwrap() {
            self.pause();
        }
        self.pause();
        survey
    }

    /// Counts the consumer's pending messages as its driver does.
    fn count_pending(&mut self) -> u64 {
        loop {
            let World { machine, view, now, dispatch, .. } = &mut self.world;
            let Some(survey) = dispatch.as_mut().unwrap().required_scan(machine, view, *now).unwrap() else {
                return self.world.info().num_pending;
            };
            let survey = self.complete(survey);
            self.world.dispatch().set_pending_scan(survey);
        }
    }
}

fn starting_at(case: &Case) -> ConsumerConfig {
    ConsumerConfig {
        deliver_policy: DeliverPolicy::ByStartSequence,
        opt_start_seq: case.from,
        filter_subjects: case.filters.clone(),
        ..no_acks()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_consumer_counts_and_delivers_everything(case in case(), takeover_after in 1_usize..20) {
        let mut scan = Scan::new(&case);
        scan.world.consumer(starting_at(&case));
        let (mut next, mut delivered) = (case.from, 0);

        loop {
            let pending = scan.count_pending();
            let expected = scan.expected(next);
            prop_assert_eq!(pending, expected.len() as u64);
            let Some(seq) = expected.first() else { break };

            let is_waiting = scan.world.dispatch().num_waiting() > 0;
            let lines = if is_waiting { scan.world.run() } else { scan.world.next(1) };
            if let Some(line) = lines.first() {
                prop_assert!(line.contains(&format!(" 1.{seq}.")), "{line} instead of {seq}");
                (next, delivered) = (seq + 1, delivered + 1);
                if delivered % takeover_after == 0 {
                    scan.world.commit();
                    scan.world.lead();
                    scan.slices = 0;
                }
            }
            scan.pause();
        }
    }

    #[test]
    fn a_pending_scan_stays_exact_when_its_start_advances(case in case(), step in 0_u64..4) {
        let mut scan = Scan::new(&case);
        let (filters, mut from) = (scan.filters.clone(), Seq(case.from));
        let mut survey = PendingScan::new(filters.clone(), from, &scan.world.machine);

        let count = loop {
            survey = scan.complete(survey);
            let World { machine, view, .. } = &scan.world;
            from = Seq(from.0 + step).min(machine.last_seq().next());
            let Some(moved) = survey.moved_to(&filters, from, machine) else {
                survey = PendingScan::new(filters.clone(), from, machine);
                continue;
            };
            survey = moved;
            let portion = (view as &dyn MessageView).budgeted(0);
            if let Ok(count) = survey.count(machine, &portion) {
                break count;
            }
        };

        prop_assert_eq!(count, scan.expected(from.0).len() as u64);
    }

    #[test]
    fn a_batched_get_counts_and_finds_every_message(case in case()) {
        let mut scan = Scan::new(&case);
        let (mut from, mut known) = (Seq(case.from), None);

        let count = loop {
            let World { machine, view, .. } = &scan.world;
            match machine.count_or_scan(&scan.filters, from, known.as_ref(), view).unwrap() {
                Ok(count) => break count,
                Err(survey) => known = Some(scan.complete(survey)),
            }
        };
        prop_assert_eq!(count, scan.expected(from.0).len() as u64);

        // `from` is where the scan resumes, `wanted` the start that the client requested.
        let mut wanted = from.0;
        loop {
            let portion = (&scan.world.view as &dyn MessageView).budgeted(0);
            let found = scan.world.machine.visible_with_expired().next_match(&scan.filters, from, &portion);
            if let Some(next) = portion.resume_at() {
                prop_assert!(next > from, "it resumes at {next} after beginning at {from}");
                from = next;
            } else {
                let found = found.unwrap().map(|record| record.seq.0);
                prop_assert_eq!(found, scan.expected(wanted).first().copied());
                let Some(found) = found else { break };
                (from, wanted) = (Seq(found + 1), found + 1);
            }
            scan.pause();
        }
    }

    #[test]
    fn the_last_message_of_each_subject_is_found(case in case()) {
        let mut scan = Scan::new(&Case { changes: Vec::new(), ..case.clone() });
        let last_up_to = |scan: &Scan, up_to| {
            let seqs = scan.expected(0).into_iter().filter(|seq| *seq <= up_to);
            let by_subject: BTreeMap<&String, Seq> = seqs.map(|seq| (&scan.model[&seq], Seq(seq))).collect();
            let mut seqs: Vec<Seq> = by_subject.into_values().collect();
            seqs.sort_unstable();
            seqs
        };

        let mut search = scan.world.machine.last_up_to(&scan.filters, Seq(case.from), usize::MAX).unwrap();
        while !search.is_complete() {
            search.scan_step(&scan.world.machine, &scan.world.view).unwrap();
            scan.pause();
        }

        prop_assert_eq!(search.into_found(), last_up_to(&scan, case.from));
        let newest = last_up_to(&scan, u64::MAX);
        prop_assert_eq!(scan.world.machine.last_matching(&scan.filters), newest.last().copied());
        prop_assert_eq!(scan.world.machine.last_per_subject(&scan.filters), newest);
    }

    #[test]
    fn a_purge_in_steps_removes_what_a_single_command_would(case in case(), keep in 0_u64..12) {
        let filters = case.filters[..1].to_vec();
        let mut scan = Scan::new(&Case { filters, changes: Vec::new(), ..case.clone() });
        let request = PurgeRequest { filter: case.filters[0].clone(), seq: 0, keep };
        let now = scan.world.now;

        match scan.world.machine.chunked_purge(&request) {
            None => drop(scan.world.apply(StreamCommand::Purge { now, request })),
            Some(mut portions) => {
                while !portions.scan_step(&scan.world.machine, &scan.world.view).unwrap() {
                    scan.pause();
                }
                while let Some(request) = portions.next(&scan.world.machine, &scan.world.view) {
                    scan.world.apply(StreamCommand::Purge { now, request });
                    scan.pause();
                }
            }
        }

        let purged: Vec<u64> = scan.expected(0).into_iter().rev().skip(keep as usize).collect();
        for seq in scan.model.keys() {
            prop_assert_eq!(scan.world.machine.stored().contains(Seq(*seq)), !purged.contains(seq), "message {}", seq);
        }
    }

    #[test]
    fn a_source_fetches_everything(case in case()) {
        let mut scan = Scan::new(&Case { changes: Vec::new(), ..case.clone() });
        let Case { filters, from, budget, .. } = case;
        let mut request = FetchRequest { from, filters, bytes_max: budget, count: true, ..FetchRequest::default() };
        let mut fetched = Vec::new();

        while request.from <= scan.world.machine.last_seq().0 {
            let answer = server::respond(&scan.world.machine, &scan.world.view, &request).unwrap();
            request.from = answer.through + 1;
            // It may be an estimate, but never hides that more is to come.
            prop_assert!(answer.pending > Some(0) || scan.expected(request.from).is_empty());
            fetched.extend(answer.seqs);
            scan.pause();
        }

        prop_assert_eq!(fetched, scan.expected(from));
    }
}
