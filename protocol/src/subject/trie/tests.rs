use proptest::prelude::*;

use super::*;
use crate::subject::{collides, matches};

fn trie(filters: &[&'static str]) -> Trie<&'static str> {
    let mut trie = Trie::new();
    for filter in filters {
        trie.insert(filter.as_bytes(), *filter);
    }
    trie
}

fn matching<'a>(trie: &Trie<&'a str>, subject: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    trie.for_each_match(subject.as_bytes(), |value| found.push(*value));
    found.sort_unstable();
    assert_eq!(trie.has_match(subject.as_bytes()), !found.is_empty());
    found
}

#[test]
fn every_matching_filter_is_found_once() {
    let trie = trie(&["a.b", "a.*", "*.b", "*.*", "a.>", ">", "a.b.c", "b.>", "*", "a.b.>"]);

    assert_eq!(matching(&trie, "a.b"), ["*.*", "*.b", ">", "a.*", "a.>", "a.b"]);
    assert_eq!(matching(&trie, "a"), ["*", ">"]);
    assert_eq!(matching(&trie, "a.b.c"), [">", "a.>", "a.b.>", "a.b.c"]);
    assert_eq!(matching(&trie, "b.c.d"), [">", "b.>"]);
}

#[test]
fn a_subject_with_an_empty_token_matches_nothing() {
    let trie = trie(&[">", "*", "a.>", "a.*", "a.*.b"]);

    for subject in ["", ".", "a.", ".a", "a..b"] {
        assert_eq!(matching(&trie, subject), [""; 0], "{subject:?}");
    }
}

#[test]
fn a_published_wildcard_is_an_ordinary_token() {
    let trie = trie(&["foo.>", "foo.*", "foo.bar"]);

    assert_eq!(matching(&trie, "foo.*"), ["foo.*", "foo.>"]);
    assert_eq!(matching(&trie, "foo.>"), ["foo.*", "foo.>"]);
}

#[test]
fn values_of_one_filter_keep_their_order_and_go_one_by_one() {
    for filter in ["a.b", "a.*", "a.>"] {
        let mut trie = Trie::new();
        for value in [1, 2, 3] {
            trie.insert(filter.as_bytes(), value);
        }

        assert_eq!(trie.remove(filter.as_bytes(), |value| *value == 2), 1);
        assert_eq!(trie.get(filter.as_bytes()), [1, 3]);
        trie.get_mut(filter.as_bytes())[0] = 7;
        assert_eq!(trie.get(filter.as_bytes()), [7, 3]);
        assert_eq!(trie.len(), 2);
        assert_eq!(trie.remove(filter.as_bytes(), |_| true), 2);
        assert!(trie.is_empty());
        assert!(!trie.has_match(b"a.b"));
    }
}

#[test]
fn removing_what_is_not_there_changes_nothing() {
    let mut trie = trie(&["a.b", "a.*.c"]);

    for filter in ["a", "a.c", "a.*", "a.>", "a.*.c.d", "a.*.>", ">", "*"] {
        assert_eq!(trie.remove(filter.as_bytes(), |_| true), 0, "{filter}");
        assert!(trie.get(filter.as_bytes()).is_empty());
    }
    assert_eq!(trie.remove(b"a.*.c", |_| false), 0);
    assert_eq!(trie.len(), 2);
}

#[test]
fn removed_filters_leave_no_nodes_in_use() {
    let mut trie = Trie::new();
    for round in 0..100 {
        let filters: Vec<_> = (0..50).map(|number| format!("inbox.{round}.{number}.*.x.>")).collect();
        for filter in &filters {
            trie.insert(filter.as_bytes(), ());
        }
        for filter in &filters {
            assert_eq!(trie.remove(filter.as_bytes(), |()| true), 1);
        }
    }

    assert_eq!(trie.free.len(), trie.nodes.len() - 1);
    assert!(trie.nodes.len() < 300, "{} nodes", trie.nodes.len());
    assert!(trie.nodes[ROOT as usize].is_leaf());
}

#[test]
fn subjects_and_filters_of_thousands_of_tokens_do_not_overflow_the_stack() {
    let stars = vec!["*"; 50_000].join(".");
    let tokens = vec!["a"; 50_000].join(".");
    let tail = format!("{tokens}.>");
    let mut trie = Trie::new();
    for filter in [&stars, &tokens, &tail] {
        trie.insert(filter.as_bytes(), ());
    }

    let mut found = 0;
    trie.for_each_match(tokens.as_bytes(), |()| found += 1);
    assert_eq!(found, 2);
    trie.for_each_match(format!("{tokens}.b").as_bytes(), |()| found += 1);
    assert_eq!(found, 3);
    trie.for_each(|_, ()| found += 1);
    assert_eq!(found, 6);
    for filter in [&stars, &tokens, &tail] {
        assert_eq!(trie.remove(filter.as_bytes(), |()| true), 1);
    }
}

#[test]
fn more_branches_than_fit_the_inline_stack_are_all_taken() {
    let mut trie = Trie::new();
    let mut filters = Vec::new();
    for position in 0..40 {
        let mut tokens = ["a"; 40];
        tokens[position] = "*";
        filters.push(tokens.join("."));
    }
    for filter in &filters {
        trie.insert(filter.as_bytes(), ());
    }

    let mut found = 0;
    trie.for_each_match(["a"; 40].join(".").as_bytes(), |()| found += 1);

    assert_eq!(found, 40);
}

#[test]
fn many_filters_are_compared_with_many_at_once() {
    let texts = |count: usize, start: &str, end: &str| -> Vec<String> {
        (0..count).map(|number| format!("{start}{number}{end}")).collect()
    };
    let (literals, mut wild) = (texts(200_000, "a.", ""), texts(2000, "b", ".*"));
    let mut trie = Trie::new();
    literals.iter().for_each(|literal| trie.insert(literal.as_bytes(), ()));

    // A pairwise comparison would cover 400 million pairs.
    assert!(!trie.has_collision_with(wild.iter().map(String::as_bytes), |()| true));
    wild.push("*.199999".to_owned());
    assert!(trie.has_collision_with(wild.iter().map(String::as_bytes), |()| true));
}

#[test]
fn the_cost_of_a_comparison_is_known_in_advance() {
    let literals: Vec<String> = (0..1000).map(|number| format!("a.{number}")).collect();
    let mut trie = trie(&["z.*", "z.x.>"]);
    literals.iter().for_each(|literal| trie.insert(literal.as_bytes(), ""));
    let comparisons = |filters: &[String]| trie.comparisons_with(filters.iter().map(String::as_bytes));

    // Each of these is held against the root alone, and leads to all nodes at the most.
    assert_eq!(comparisons(&literals), 1000 + 1000 * trie.nodes.len());
    // A subject leads through the root and one other node.
    let branches: Vec<String> = (0..10).map(|number| format!("b{number}.>")).collect();
    assert_eq!(comparisons(&branches), 10 * trie.nodes.len() + 1000 * 2);
    // The same subject leads to all of these.
    let alike: Vec<String> = (0..1 << 10)
        .map(|number| {
            let token = |bit: i32| if (number >> bit) & 1 == 0 { "a." } else { "*." };
            format!("{}*.{number}", (0..10).map(token).collect::<String>())
        })
        .collect();
    assert!(comparisons(&alike) > 1000 << 11);
    let mut there = Trie::new();
    alike.iter().for_each(|filter| there.insert(filter.as_bytes(), ()));
    assert!(there.comparisons_with(literals.iter().map(String::as_bytes)) > 1000 << 11);
}

fn any_filter() -> impl Strategy<Value = String> {
    let token = prop::sample::select(vec!["a", "b", "c", "*", "*"]);
    let last = prop::sample::select(vec!["a", "b", "c", "*", ">", ">"]);
    (prop::collection::vec(token, 0..5), last).prop_map(|(mut tokens, last)| {
        tokens.push(last);
        tokens.join(".")
    })
}

fn any_subject() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(vec!["a", "b", "c", "d", "*", ">", ""]), 1..6)
        .prop_map(|tokens| tokens.join("."))
}

proptest! {
    #[test]
    fn a_trie_finds_the_same_collisions_as_a_list_of_filters(
        filters in prop::collection::vec(any_filter(), 0..6),
        asked in prop::collection::vec(any_filter(), 20),
        left_out in 0..6_usize,
    ) {
        let mut trie = Trie::new();
        for (number, filter) in filters.iter().enumerate() {
            trie.insert(filter.as_bytes(), number);
        }

        for some in [&asked[..1], &asked[1..3], &asked[3..6]] {
            let counts = |number: &usize| *number != left_out;
            let expected = some.iter().any(|one| trie.has_collision(one.as_bytes(), counts));
            let found = trie.has_collision_with(some.iter().map(String::as_bytes), counts);
            prop_assert_eq!(found, expected, "{:?} among {:?}", some, &filters);
        }
        for one in asked {
            let expected = filters.iter().enumerate().any(|(number, filter)| {
                number != left_out && collides(one.as_bytes(), filter.as_bytes())
            });
            let found = trie.has_collision(one.as_bytes(), |number| *number != left_out);
            prop_assert_eq!(found, expected, "{} among {:?}", one, &filters);
        }
    }

    #[test]
    fn a_trie_agrees_with_a_list_of_filters(
        steps in prop::collection::vec((any_filter(), 0..4_u8, prop::bool::weighted(0.7)), 0..60),
        subjects in prop::collection::vec(any_subject(), 20),
    ) {
        let mut trie = Trie::new();
        let mut list: Vec<(String, u8)> = Vec::new();
        for (filter, value, insert) in steps {
            if insert {
                trie.insert(filter.as_bytes(), (filter.clone(), value));
                list.push((filter, value));
            } else {
                let before = list.len();
                list.retain(|(known, kept)| *known != filter || *kept != value);
                prop_assert_eq!(trie.remove(filter.as_bytes(), |(_, kept)| *kept == value), before - list.len());
            }
        }

        prop_assert_eq!(trie.len(), list.len());
        for subject in subjects {
            let mut expected: Vec<_> =
                list.iter().filter(|(filter, _)| matches(filter.as_bytes(), subject.as_bytes())).cloned().collect();
            let mut found = Vec::new();
            trie.for_each_match(subject.as_bytes(), |value| found.push(value.clone()));
            expected.sort();
            found.sort();
            prop_assert_eq!(trie.has_match(subject.as_bytes()), !found.is_empty());
            prop_assert_eq!(found, expected, "{}", subject);
        }
        let mut all = Vec::new();
        trie.for_each(|filter, value| {
            assert_eq!(filter, value.0.as_bytes());
            all.push(value.clone());
        });
        all.sort();
        list.sort();
        prop_assert_eq!(all, list);
    }
}
