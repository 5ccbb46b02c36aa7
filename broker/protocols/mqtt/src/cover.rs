//! The filters of a session's consumer: a bounded number that do not overlap, and together match all that the session's
//! subscriptions match. The connection drops what they match besides. No I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use levee_protocol::subject::{self, Trie};

/// The limit outside of a burst. JetStream allows a consumer this many wildcard filters.
pub(crate) const FILTERS_MAX: usize = 2000;
/// A filter counts once for each this many bytes, which bounds the size of the consumer's configuration.
const FILTER_BYTES: usize = 256;

/// At most `count_max` sorted filters that cover `subjects`.
pub(crate) fn of<'a>(subjects: impl Iterator<Item = &'a str>, count_max: usize) -> Vec<String> {
    let distinct: BTreeSet<&str> = subjects.collect();
    let mut filters = disjoint(generalized(distinct.into_iter().collect(), count_max));
    filters.sort_unstable();
    filters
}

/// Whether one of the filters matches all that `subject` matches.
pub(crate) fn includes(filters: &[String], subject: &str) -> bool {
    filters.iter().any(|filter| subject::is_subset(subject.as_bytes(), filter.as_bytes()))
}

/// Distinct subjects that begin with the same tokens.
struct Branch<'a> {
    /// Those tokens with their dots, or all of the only subject.
    prefix: &'a str,
    subjects: Vec<&'a str>,
}

impl<'a> Branch<'a> {
    fn filter(&self) -> String {
        if let [only] = self.subjects[..] { only.to_owned() } else { format!("{}>", self.prefix) }
    }

    fn cost(&self) -> usize {
        let bytes = if let [only] = self.subjects[..] { only.len() } else { self.prefix.len() + 1 };
        bytes.div_ceil(FILTER_BYTES)
    }

    fn children(&self) -> Vec<Self> {
        let (start, mut children) = (self.prefix.len(), BTreeMap::<_, Vec<_>>::new());
        for &subject in &self.subjects {
            let end = subject[start..].find('.').map_or(subject.len(), |dot| start + dot + 1);
            children.entry(&subject[..end]).or_default().push(subject);
        }
        children.into_iter().map(|(prefix, subjects)| Self { prefix, subjects }).collect()
    }
}

/// Begins with `>`, and replaces each filter by those for its next token as long as they fit.
fn generalized(subjects: Vec<&str>, count_max: usize) -> Vec<String> {
    if subjects.iter().map(|subject| subject.len().div_ceil(FILTER_BYTES)).sum::<usize>() <= count_max {
        return subjects.into_iter().map(str::to_owned).collect();
    }
    let root = Branch { prefix: "", subjects };
    let (mut total, mut filters) = (root.cost(), Vec::new());
    let mut open = VecDeque::from([root]);
    while let Some(branch) = open.pop_front() {
        let children = if branch.subjects.len() > 1 { branch.children() } else { Vec::new() };
        let refined = total - branch.cost() + children.iter().map(Branch::cost).sum::<usize>();
        if children.is_empty() || refined > count_max {
            filters.push(branch.filter());
        } else {
            total = refined;
            open.extend(children);
        }
    }
    filters
}

/// Replaces overlapping filters by one that covers both.
fn disjoint(filters: Vec<String>) -> Vec<String> {
    let (wild, literal): (Vec<_>, Vec<_>) =
        filters.into_iter().partition(|one| subject::has_wildcard(one.as_bytes()));
    let (mut kept, mut trie) = (Vec::<String>::new(), Trie::new());
    for mut filter in wild {
        while trie.has_collision(filter.as_bytes(), |()| true)
            && let Some(at) =
                kept.iter().position(|known| subject::collides(known.as_bytes(), filter.as_bytes()))
        {
            let known = kept.swap_remove(at);
            trie.remove(known.as_bytes(), |()| true);
            filter = covering(&known, &filter);
        }
        trie.insert(filter.as_bytes(), ());
        kept.push(filter);
    }
    kept.extend(literal.into_iter().filter(|subject| !trie.has_match(subject.as_bytes())));
    kept
}

/// A filter that matches all that two overlapping filters match.
fn covering(one: &str, other: &str) -> String {
    let mut tokens = Vec::new();
    for (left, right) in one.split('.').zip(other.split('.')) {
        tokens.push(match (left, right) {
            (">", _) | (_, ">") => ">",
            _ if left == right => left,
            _ => "*",
        });
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_filters_are_merged() {
        let merged = |subjects: &[&str]| of(subjects.iter().copied(), FILTERS_MAX);

        assert_eq!(merged(&["a.c", "a.b", "a.c"]), ["a.b", "a.c"]);
        assert_eq!(merged(&["a.b.c", "a.>", "a"]), ["a", "a.>"]);
        assert_eq!(merged(&["a.x.y", "a.*.c", "a.b.*"]), ["a.*.*"]);
        assert_eq!(merged(&["a.>", "a", ">"]), [">"]);
    }

    #[test]
    fn only_the_levels_with_too_many_filters_are_widened() {
        let mut subjects: Vec<String> = (0..100).map(|device| format!("home.lamps.{device}.state")).collect();
        subjects.extend(["home.lamps", "home.door.*", "status"].map(str::to_owned));

        let filters = of(subjects.iter().map(String::as_str), 10);

        assert_eq!(filters, ["home.door.*", "home.lamps", "home.lamps.>", "status"]);
    }

    #[test]
    fn any_limit_gives_disjoint_filters_that_include_all_subjects() {
        let tokens = ["a", "b", "c", "*"];
        let two = tokens.iter().flat_map(|first| tokens.map(|second| format!("{first}.{second}")));
        let all: Vec<String> =
            two.flat_map(|two| ["", ".x", ".y.z", ".>"].map(|rest| format!("{two}{rest}"))).collect();
        for (step, count_max) in (1..12).flat_map(|step| (1..20).map(move |count_max| (step, count_max))) {
            let subjects = || all.iter().step_by(step).map(String::as_str);

            let filters = of(subjects(), count_max);

            assert!(filters.len() <= count_max && subject::find_collision(&filters).is_none(), "{filters:?}");
            assert!(subjects().all(|subject| includes(&filters, subject)), "{filters:?}");
        }
    }
}
