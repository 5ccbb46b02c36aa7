//! Small histories that show what the checker accepts and rejects.

use std::time::Duration;

use anyhow::{Result, ensure};
use levee_tests::history::Written::{Conflict, Revision, Unknown};
use levee_tests::history::{self, Action, Operation, Verdict, Written};
use levee_tests::place::Dir;
use levee_tests::{skip, tools};

/// The seconds of a call and of its return, and the action.
type Timed = (u64, u64, Action);

/// Longer than the histories that are not about expiry.
const TTL: Duration = Duration::from_secs(100);

fn get(value: &str, revision: u64) -> Action {
    Action::Get(Some((value.to_owned(), revision)))
}

fn update(value: &str, expected: u64, written: Written) -> Action {
    Action::Update(value.to_owned(), expected, written)
}

/// Checks histories of one key that begin with the creation of "a" at revision 1.
async fn expect(is_linearizable: bool, cases: Vec<(&str, Vec<Timed>)>) -> Result<()> {
    let Some(checker) = tools::history_checker() else {
        return skip::missing("linearizability::checker", "check-history is not built; run deploy/test");
    };
    let dir = Dir::new("histories")?;
    for (name, actions) in cases {
        let created = (0, 1, Action::Create("a".to_owned(), Revision(1)));
        let operation = |(client, (called, returned, action))| {
            let (called, returned) = (Duration::from_secs(called), Duration::from_secs(returned));
            Operation { client, key: "k".to_owned(), action, ttl: TTL, called, returned }
        };
        let history: Vec<Operation> =
            [created].into_iter().chain(actions).enumerate().map(operation).collect();

        let verdict = history::check(&checker, &history, &dir.path().join("history")).await?;

        ensure!((verdict == Verdict::Linearizable) == is_linearizable, "{name}: {verdict:?}");
    }
    Ok(())
}

#[tokio::test]
async fn stale_reads_and_lost_or_doubled_writes_are_rejected() -> Result<()> {
    let b = |written| (2, 3, update("b", 1, written));
    let cases = vec![
        ("a stale read", vec![b(Revision(2)), (4, 5, get("a", 1))]),
        ("a lost key", vec![(2, 3, Action::Get(None))]),
        ("a wrong revision", vec![b(Revision(2)), (4, 5, get("b", 3))]),
        ("two creates", vec![(2, 3, Action::Create("b".to_owned(), Revision(2)))]),
        ("two updates of one revision", vec![b(Revision(2)), (2, 3, update("c", 1, Revision(3)))]),
        ("a conflict without a cause", vec![b(Conflict)]),
        ("a rejected write is read", vec![b(Conflict), (2, 3, update("c", 1, Unknown)), (4, 5, get("b", 2))]),
        ("an unknown write is undone", vec![b(Unknown), (4, 5, get("b", 2)), (6, 7, get("a", 1))]),
        ("an unknown write has two revisions", vec![b(Unknown), (4, 5, get("b", 2)), (6, 7, get("b", 3))]),
        (
            "an unknown write is read before its call",
            vec![(2, 3, get("b", 2)), (4, 5, update("b", 1, Unknown))],
        ),
        (
            "an unknown write ignores its condition",
            vec![b(Unknown), (4, 5, update("c", 1, Revision(2))), (6, 7, get("b", 3))],
        ),
    ];
    expect(false, cases).await
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_may_take_effect_late_or_never() -> Result<()> {
    let b = || (2, 3, update("b", 1, Unknown));
    let mut many: Vec<_> = (0..100).map(|number| (2, 3, update(&number.to_string(), 1, Unknown))).collect();
    many.push((4, 5, get("99", 2)));
    let cases = vec![
        ("never", vec![b(), (4, 5, get("a", 1)), (6, 7, update("c", 1, Revision(2)))]),
        ("late", vec![b(), (4, 5, get("a", 1)), (6, 7, get("b", 9)), (8, 9, update("c", 9, Revision(10)))]),
        ("seen only as a conflict", vec![b(), (4, 5, update("c", 1, Conflict))]),
        ("one of many", many),
        ("a read during a write", vec![(2, 7, update("b", 1, Revision(2))), (3, 4, get("a", 1))]),
    ];
    expect(true, cases).await
}

#[tokio::test]
async fn a_key_expires_once_and_not_early() -> Result<()> {
    let missed = || (100, 101, Action::Get(None));
    let create = |written| (102, 103, Action::Create("b".to_owned(), written));
    let renew = |written| (102, 103, update("b", 1, written));
    let right = vec![
        ("a takeover", vec![missed(), renew(Conflict), create(Revision(2))]),
        ("a takeover without a get", vec![create(Revision(2))]),
    ];
    let wrong = vec![
        ("early", vec![(98, 99, Action::Get(None))]),
        ("a renewal is ignored", vec![(50, 51, update("b", 1, Revision(2))), missed()]),
        ("missing but taken", vec![missed(), create(Conflict)]),
        ("a stale renewal", vec![missed(), renew(Revision(2))]),
        ("it returns", vec![missed(), (102, 103, get("a", 1))]),
    ];
    expect(true, right).await?;
    expect(false, wrong).await
}
