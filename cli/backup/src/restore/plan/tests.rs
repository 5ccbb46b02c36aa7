use levee_protocol::api::{AccountInfo, AccountLimits};
use levee_protocol::feed::{Promotion, Runs, SourcePosition};
use serde_json::{Value, json};

use super::*;

const TIME: i64 = 1_000;

fn lineage(identity: &str) -> Lineage {
    Lineage { identity: identity.to_owned(), born: 1, promotions: Vec::new() }
}

/// A selected stream whose identity is its name, with messages of one byte in these runs.
fn saved(config: Value, live: &[(u64, u64)]) -> Saved {
    let (config, live): (StreamConfig, Runs) =
        (serde_json::from_value(config).unwrap(), live.iter().copied().collect());
    let (last_seq, messages) = (live.iter().last().map_or(0, |(_, last)| last), live.count());
    let mut saved =
        Saved { config, last_seq, messages, message_bytes: 1, live, is_selected: true, ..Saved::default() };
    (saved.cut.head.lineage, saved.cut.head.last_seq) = (lineage(&saved.config.name), last_seq);
    saved
}

fn stream(name: &str, live: &[(u64, u64)]) -> Saved {
    saved(json!({ "name": name, "subjects": [name] }), live)
}

/// A mirror of `origin` that has copied the stream `identity`.
fn mirror(name: &str, origin: &str, identity: &str, live: &[(u64, u64)]) -> Saved {
    let mut mirror = saved(json!({ "name": name, "mirror": { "name": origin } }), live);
    let history = Some(lineage(identity).history());
    mirror.cut.head.sources.push(SourcePosition { history, ..SourcePosition::default() });
    mirror
}

fn cluster(streams: &[&Saved]) -> Target {
    let existing = |saved: &&Saved| {
        let lineage = Some(saved.cut.head.lineage.clone());
        let mirrored = saved.cut.head.sources.first().and_then(|one| one.history.clone()).map(Box::new);
        let state = Ok(Replication { lineage, mirrored, last_seq: saved.last_seq, ..Replication::default() });
        (
            saved.config.name.clone(),
            Existing { config: saved.config.clone(), bytes: saved.messages, created: 0, state },
        )
    };
    Target { streams: streams.iter().map(existing).collect(), ..Target::default() }
}

fn overwrite(saved: &[&Saved], target: &Target) -> Plan {
    let options = Options { overwrite: true, ..Options::default() };
    let request =
        Request { options: &options, time: TIME, now: TIME, unreadable: BTreeMap::new(), resources: &[] };
    plan(saved.iter().copied().cloned().collect(), target, request)
}

fn counts(plan: &Plan) -> Vec<(&str, u64)> {
    plan.steps.iter().map(|(name, step)| (name.as_str(), step.saved.messages)).collect()
}

#[test]
fn a_mirror_that_cannot_follow_its_origin_is_restored_whole() {
    let (mut forked, mut keyed) = (stream("S", &[(1, 20)]), mirror("M", "S", "S", &[(1, 10)]));
    forked.cut.head.lineage.promotions.push(Promotion { epoch: 2, after_seq: 3, ..Promotion::default() });
    keyed.config.max_msgs_per_subject = 1;

    for (origin, mirror, why) in [
        (stream("S", &[(1, 3)]), mirror("M", "S", "earlier", &[(1, 10)]), "created again"),
        (stream("S", &[(1, 20)]), mirror("M", "S", "earlier", &[(1, 10)]), "created again"),
        (forked, mirror("M", "S", "S", &[(1, 10)]), "has gone back"),
        (stream("S", &[(1, 3)]), keyed, "is ahead"),
    ] {
        let plan = overwrite(&[&origin, &mirror], &cluster(&[]));

        assert_eq!(counts(&plan), [("M", 10), ("S", origin.messages)], "{why}");
        assert!(plan.notices[0].1.contains(why), "{:?}", plan.notices);
    }
}

#[test]
fn what_mirrors_have_beyond_their_origin_goes_into_streams_beside_them() {
    let (origin, first) = (stream("S", &[(1, 5)]), mirror("M", "S", "S", &[(2, 8)]));
    let second = mirror("A", "M", "M", &[(1, 9)]);

    let plan = overwrite(&[&origin, &first, &second], &cluster(&[]));

    assert_eq!(counts(&plan), [("A", 5), ("A_AFTER_5", 4), ("M", 4), ("M_AFTER_5", 3), ("S", 5)]);
}

#[test]
fn a_mirror_goes_back_to_fill_a_gap_only_as_far_as_its_origin_has_its_messages() {
    let (origin, mut copy) =
        (stream("S", &[(1, 3), (5, 9)]), mirror("M", "S", "S", &[(1, 1), (4, 5), (8, 9)]));
    copy.cut.head.last_seq = 1;

    assert_eq!(overwrite(&[&origin, &copy], &cluster(&[])).steps["M"].saved.last_seq, 5);
}

#[test]
fn the_operator_is_asked_before_a_working_mirror_stops() {
    let (backup, live) = (stream("S", &[(1, 3)]), stream("S", &[(1, 9)]));

    for (identity, last_seq, questions) in [("S", 3, 0), ("S", 4, 1), ("earlier", 4, 0)] {
        let kept = mirror("M", "S", identity, &[(1, last_seq)]);

        assert_eq!(overwrite(&[&backup], &cluster(&[&live, &kept])).questions.len(), questions);
    }
}

#[test]
fn a_replacement_is_staged_if_there_is_room_for_both() {
    let (backup, live, none) = (stream("S", &[(1, 10)]), stream("S", &[(1, 20)]), AccountLimits::default());

    for (limits, standby, questions) in [
        (AccountLimits { max_storage: 30, ..none }, Some("RESTORING_S"), 0),
        (AccountLimits { max_storage: 29, ..none }, Some("S"), 1),
        (AccountLimits { max_streams: 1, ..none }, Some("S"), 1),
        (AccountLimits { max_storage: 9, ..none }, None, 0),
    ] {
        let info = Some(AccountInfo { limits, ..AccountInfo::default() });

        let plan = overwrite(&[&backup], &Target { info, ..cluster(&[&live]) });

        let found = (plan.steps.get("S").map(|step| step.standby.as_str()), plan.questions.len());
        assert_eq!(found, (standby, questions), "{limits:?}");
    }
}

#[test]
fn nothing_is_replaced_if_a_stream_that_stays_has_taken_the_subjects_of_another() {
    let (one, other) = (stream("A", &[]), stream("B", &[]));
    let heir = saved(json!({ "name": "HEIR", "subjects": ["B"] }), &[]);

    let plan = overwrite(&[&one, &other], &cluster(&[&one, &heir]));

    assert_eq!(counts(&plan), []);
    assert!(plan.settled["B"].as_ref().is_err_and(|why| why.contains("stream HEIR")));
}

#[test]
fn the_operator_is_asked_if_a_stream_that_stays_closes_a_cycle() {
    let reader =
        |name: &str, origin: &str| saved(json!({ "name": name, "sources": [{ "name": origin }] }), &[]);
    let (backup, live) = (reader("A", "B"), stream("A", &[]));

    for (origin, questions) in [("A", 1), ("C", 0)] {
        let plan = overwrite(&[&backup], &cluster(&[&live, &reader("B", origin)]));

        assert_eq!(plan.questions.len(), questions);
    }
}

#[test]
fn a_stream_that_was_promoted_before_it_was_whole_does_not_count_as_restored() {
    let (backup, options) = (stream("S", &[(1, 10)]), Options::default());

    for (after_seq, is_restored) in [(10, true), (9, false)] {
        let (mut live, mut lineage) = (backup.clone(), histories::marked(&backup, TIME, 0, None));
        lineage.promotions.push(Promotion { epoch: lineage.epoch() + 1, after_seq, ..Promotion::default() });
        live.cut.head.lineage = lineage;
        let request =
            Request { options: &options, time: TIME, now: TIME, unreadable: BTreeMap::new(), resources: &[] };

        let plan = plan(vec![backup.clone()], &cluster(&[&live]), request);

        assert_eq!(plan.settled["S"].is_ok(), is_restored, "{after_seq}");
    }
}
