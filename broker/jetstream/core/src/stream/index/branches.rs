//! A partial trie that narrows a wildcard filter to candidate subjects without scanning all of them.
//!
//! Subjects are partitioned by their leading tokens where that pays off: a token shared by many subjects gets
//! its own branch, and the other subjects stay in the parent. Unique tokens, such as keys and order numbers,
//! create no branches, so there is at most one branch for every few subjects, whatever clients publish. A
//! lookup returns all subjects in the branches that the filter's tokens reach, and the caller matches each
//! against the filter.
//!
//! The order of results differs between nodes.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::ops::Range;

use foldhash::fast::RandomState;
use levee_protocol::subject::{Filter, tokens};

use crate::stream::index::chunked::ChunkedVec;
use crate::stream::index::shards::Shards;

/// A token gets a branch when this many of the examined subjects share it.
const BRANCH_MIN: u32 = 16;
/// A branch with fewer subjects is not split.
const SPLIT_MIN: usize = 256;
/// A split examines at most this many of the newest subjects, because it blocks the stream for some
/// milliseconds.
const SPLIT_SAMPLE_MAX: usize = 1 << 16;
/// After each fruitless split attempt, the number of new subjects before the next attempt doubles, up to
/// this.
const SPLIT_BACKOFF_MAX: usize = 1 << 20;
/// Each new subject allows splits to examine this many more. Siblings that grow evenly are all due at the same moment, and must
/// take turns.
const SPLIT_RATE: usize = 4;
/// No split begins while the earlier ones have examined this many more than that rate allows.
const SPLIT_DEBT_MAX: usize = 1 << 14;
/// Deeper tokens create no branches, because a subject may have thousands.
const DEPTH_MAX: u32 = 16;

const ROOT: u32 = 0;

/// The subjects of a stream, partitioned by leading tokens. The caller identifies subjects by numbers from 0.
#[derive(Debug)]
pub(crate) struct Branches {
    branches: ChunkedVec<Branch>,
    vacant: Vec<u32>,
    /// The location of each subject, indexed by its number.
    slots: ChunkedVec<MemberSlot>,
    hasher: RandomState,
    /// The subjects that splits have examined beyond `SPLIT_RATE`.
    split_debt: usize,
}

#[derive(Debug, Default)]
struct Branch {
    /// The token that leads to this branch. The preceding tokens belong to its ancestors.
    token: Box<[u8]>,
    parent: u32,
    /// The number of tokens from the root.
    depth: u32,
    children: Shards<u32>,
    members: ChunkedVec<u32>,
    /// Members added since the last split attempt.
    added_since_split: usize,
    /// The number of new members that triggers the next split attempt.
    split_threshold: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct MemberSlot {
    branch: u32,
    at: u32,
}

impl Default for Branches {
    fn default() -> Self {
        let root = Branch { split_threshold: SPLIT_MIN, ..Branch::default() };
        Self {
            branches: ChunkedVec::of_one(root),
            vacant: Vec::new(),
            slots: ChunkedVec::default(),
            hasher: RandomState::default(),
            split_debt: 0,
        }
    }
}

impl Branches {
    /// Sizes an empty index for `count` subjects.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.slots.reserve(count);
    }

    /// Adds a subject. `text` must resolve the number of every indexed subject, including this one.
    pub(crate) fn insert<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        self.extend(number..number + 1, text);
    }

    /// Adds several subjects. Those in sorted order mostly share their branch, so each search begins where the last one ended.
    pub(crate) fn extend<'a>(&mut self, numbers: Range<u32>, text: impl Fn(u32) -> &'a [u8]) {
        // The tokens that lead to the branch, each with its dot.
        let (mut branch, mut path): (u32, &[u8]) = (ROOT, &[]);
        for number in numbers {
            let subject = text(number);
            if branch == ROOT || !subject.starts_with(path) {
                (branch, path) = (ROOT, &[]);
            }
            let mut rest = &subject[path.len()..];
            while let Some((token, behind)) = split(rest)
                && let Some(child) = self.child(branch, token)
            {
                (branch, rest) = (child, behind);
            }
            path = &subject[..subject.len() - rest.len()];
            self.add_member(number, branch);
            self.split_debt = self.split_debt.saturating_sub(SPLIT_RATE);
            self.try_split(branch, &text);
        }
    }

    /// Removes a subject.
    pub(crate) fn remove(&mut self, number: u32) {
        let MemberSlot { branch, at } = self.slots[number as usize];
        let members = &mut self.branches[branch as usize].members;
        if let Some(moved) = members.pop().filter(|last| *last != number) {
            members[at as usize] = moved;
            self.slots[moved as usize].at = at;
        }
        if members.is_empty() {
            let branch = &mut self.branches[branch as usize];
            (branch.added_since_split, branch.split_threshold) = (0, SPLIT_MIN);
        }
        self.prune(branch);
    }

    /// A superset of the subjects that match the filter, without duplicates and in no particular order.
    pub(crate) fn candidates(&self, filter: &Filter) -> impl Iterator<Item = u32> {
        self.reached(filter)
            .into_iter()
            .flat_map(|branch| self.branches[branch as usize].members.iter().copied())
    }

    /// The number of candidates for the filter.
    pub(crate) fn candidates_len(&self, filter: &Filter) -> usize {
        self.reached(filter).into_iter().map(|branch| self.branches[branch as usize].members.len()).sum()
    }

    /// The branches that can contain matches of the filter.
    fn reached(&self, filter: &Filter) -> Vec<u32> {
        let mut reached = Vec::new();
        let mut open = vec![(ROOT, filter.as_bytes())];
        while let Some((branch, rest)) = open.pop() {
            reached.push(branch);
            let children = &self.branches[branch as usize].children;
            if rest == b">" {
                open.extend(children.iter().map(|child| (*child, rest)));
            } else if let Some((token, behind)) = split(rest) {
                // A filter that ends here matches no subject with more tokens.
                if token == b"*" {
                    open.extend(children.iter().map(|child| (*child, behind)));
                } else {
                    open.extend(self.child(branch, token).map(|child| (child, behind)));
                }
            }
        }
        reached
    }

    fn child(&self, branch: u32, token: &[u8]) -> Option<u32> {
        let children = &self.branches[branch as usize].children;
        if children.is_empty() {
            return None;
        }
        let hash = self.hasher.hash_one(token);
        children.find(hash, |child| *self.branches[*child as usize].token == *token).copied()
    }

    fn add_member(&mut self, number: u32, branch: u32) {
        let home = &mut self.branches[branch as usize];
        let at = u32::try_from(home.members.len()).expect("subject numbers are u32");
        home.members.push(number);
        home.added_since_split += 1;
        self.slots.put(number as usize, MemberSlot { branch, at });
    }

    /// Once enough members were added, moves those that share a frequent token into child branches.
    fn try_split<'a>(&mut self, number: u32, text: &dyn Fn(u32) -> &'a [u8]) {
        let branch = &mut self.branches[number as usize];
        if branch.added_since_split < branch.split_threshold
            || branch.members.len() < SPLIT_MIN
            || branch.depth == DEPTH_MAX
            || self.split_debt >= SPLIT_DEBT_MAX
        {
            return;
        }
        let (depth, looked_at) = (branch.depth, branch.members.take_newest(SPLIT_SAMPLE_MAX));
        self.split_debt += looked_at.len();
        // The last token of a subject never creates a branch.
        let next_token = |member: u32| {
            let mut ahead = tokens(text(member)).skip(depth as usize);
            ahead.next().filter(|_| ahead.next().is_some())
        };
        // Each lookup of a subject misses the cache, so it is done once.
        let next_tokens: Vec<_> = looked_at.iter().map(|member| next_token(*member)).collect();
        let mut shared: HashMap<&[u8], u32, RandomState> = HashMap::default();
        for token in next_tokens.iter().copied().flatten() {
            *shared.entry(token).or_default() += 1;
        }
        let mut children = BTreeSet::new();
        for (member, token) in looked_at.into_iter().zip(next_tokens) {
            let home = match token {
                Some(token) if shared[token] >= BRANCH_MIN => {
                    let child = self.child(number, token).unwrap_or_else(|| self.grow(number, token));
                    children.insert(child);
                    child
                }
                _ => number,
            };
            self.add_member(member, home);
        }
        let branch = &mut self.branches[number as usize];
        branch.added_since_split = 0;
        branch.split_threshold = if children.is_empty() {
            (2 * branch.split_threshold).min(SPLIT_BACKOFF_MAX)
        } else {
            branch.members.len().clamp(SPLIT_MIN, SPLIT_SAMPLE_MAX)
        };
        for child in children {
            self.try_split(child, text);
        }
    }

    fn grow(&mut self, parent: u32, token: &[u8]) -> u32 {
        let depth = self.branches[parent as usize].depth + 1;
        let branch =
            Branch { token: token.into(), parent, depth, split_threshold: SPLIT_MIN, ..Branch::default() };
        let number = match self.vacant.pop() {
            Some(number) => {
                self.branches[number as usize] = branch;
                number
            }
            None => {
                self.branches.push(branch);
                u32::try_from(self.branches.len() - 1).expect("there are fewer branches than subjects")
            }
        };
        let hash = self.hasher.hash_one(token);
        let mut children = std::mem::take(&mut self.branches[parent as usize].children);
        children.insert_unique(hash, number, |child| {
            self.hasher.hash_one(&*self.branches[*child as usize].token)
        });
        self.branches[parent as usize].children = children;
        number
    }

    /// Removes the branch if it is empty, then any ancestors that became empty.
    fn prune(&mut self, mut branch: u32) {
        while branch != ROOT {
            let empty = &self.branches[branch as usize];
            if !empty.members.is_empty() || !empty.children.is_empty() {
                return;
            }
            let (parent, hash) = (empty.parent, self.hasher.hash_one(&*empty.token));
            let children = &mut self.branches[parent as usize].children;
            children.remove(hash, |child| *child == branch);
            self.branches[branch as usize] = Branch::default();
            self.vacant.push(branch);
            branch = parent;
        }
    }
}

/// Splits off the first token, if the subject has more than one.
fn split(subject: &[u8]) -> Option<(&[u8], &[u8])> {
    let dot = subject.iter().position(|byte| *byte == b'.')?;
    Some((&subject[..dot], &subject[dot + 1..]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// The index under test, with a plain map of its subjects as the model.
    #[derive(Default)]
    struct Bench {
        branches: Branches,
        subjects: BTreeMap<u32, Vec<u8>>,
    }

    impl Bench {
        fn insert(&mut self, number: u32, subject: &str) {
            self.subjects.insert(number, subject.as_bytes().to_vec());
            self.branches.insert(number, |number| &self.subjects[&number]);
        }

        fn remove(&mut self, number: u32) {
            if self.subjects.remove(&number).is_some() {
                self.branches.remove(number);
            }
        }

        /// Compares a lookup with a full scan and returns the number of candidates.
        fn check(&self, filter: &str) -> usize {
            let filter = Filter::parse(filter).unwrap();
            let candidates: Vec<u32> = self.branches.candidates(&filter).collect();
            let mut found: Vec<u32> =
                candidates.iter().copied().filter(|number| filter.matches(&self.subjects[number])).collect();
            found.sort_unstable();
            let matches = |(number, subject): (&u32, &Vec<u8>)| filter.matches(subject).then_some(*number);
            assert_eq!(found, self.subjects.iter().filter_map(matches).collect::<Vec<_>>(), "{filter:?}");
            assert_eq!(candidates.len(), self.branches.candidates_len(&filter));
            candidates.len()
        }
    }

    #[test]
    fn a_filter_visits_only_the_branches_of_its_tokens() {
        let mut bench = Bench::default();
        for n in 0..100_000 {
            bench.insert(n, &format!("orders.{}.{}.{n}", n % 10, n % 100));
        }

        // Some early subjects may remain where they were placed before their branch existed.
        let few = 0..1000;
        assert!(few.contains(&(bench.check("orders.7.>") - 10_000)));
        assert!(few.contains(&(bench.check("orders.*.42.*") - 1000)));
        assert!(few.contains(&(bench.check("orders.2.42.77") - 1000)));
        assert!(few.contains(&bench.check("other.>")));
        assert!(few.contains(&bench.check("orders.7")));
        assert_eq!(bench.check(">"), 100_000);
    }

    #[test]
    fn subjects_that_are_added_together_get_the_same_branches() {
        let mut subjects: Vec<String> =
            (0..20_000).map(|n| format!("orders.{}.{}.{n}", n % 12, n % 100)).collect();
        subjects.extend(["orders", "orders.1", "other.1.1.1"].map(String::from));
        subjects.sort();
        let mut singly = Bench::default();
        (0..).zip(&subjects).for_each(|(number, subject)| singly.insert(number, subject));

        let mut together = Bench { subjects: singly.subjects.clone(), ..Bench::default() };
        together.branches.extend(0..subjects.len() as u32, |number| subjects[number as usize].as_bytes());

        for filter in ["orders.1.>", "orders.11.>", "orders.*.42.*", "orders.*", "other.>", ">"] {
            assert_eq!(together.check(filter), singly.check(filter));
        }
    }

    #[test]
    fn siblings_that_grow_evenly_do_not_all_split_within_one_block() {
        const BLOCK: usize = 1000;
        let subjects: Vec<String> = (0..120_000).map(|n| format!("keys.{}.{n}", n % 100)).collect();
        let (mut branches, lookups) = (Branches::default(), std::cell::Cell::new(0));

        for first in (0..subjects.len()).step_by(BLOCK) {
            branches.extend(first as u32..(first + BLOCK) as u32, |number| {
                lookups.update(|lookups: usize| lookups + 1);
                subjects[number as usize].as_bytes()
            });

            let examined = lookups.take() - BLOCK;
            assert!(examined < 2 * SPLIT_DEBT_MAX, "{examined} subjects at {first}");
        }
    }

    #[test]
    fn unique_tokens_create_no_branches() {
        let mut bench = Bench::default();
        for n in 0..50_000 {
            bench.insert(n, &format!("keys.{n}.value"));
        }

        assert_eq!(bench.branches.branches.len(), 2);
        bench.check("keys.*.value");
    }

    #[test]
    fn subjects_of_thousands_of_tokens_are_not_followed_to_their_end() {
        let mut bench = Bench::default();
        let long = "a.".repeat(2000);
        for n in 0..1000 {
            bench.insert(n, &format!("{long}{}.{n}", n % 2));
        }

        assert_eq!(bench.branches.branches.len(), 1 + DEPTH_MAX as usize);
        bench.check(&format!("{long}*.7"));
        bench.check("a.a.>");
    }

    #[test]
    fn a_branch_is_removed_with_its_last_subject() {
        let mut bench = Bench::default();
        for round in 0..3 {
            for n in 0..10_000 {
                bench.insert(n, &format!("a.{}.{n}", n % 100 + round * 1000));
            }
            bench.check("a.5.*");
            (0..10_000).for_each(|n| bench.remove(n));
        }

        assert_eq!(bench.check(">"), 0);
        assert_eq!(bench.branches.vacant.len(), bench.branches.branches.len() - 1);
        assert!(bench.branches.branches.len() <= 110, "vacant branches are reused");
    }

    proptest! {
        #[test]
        fn it_finds_what_a_scan_finds(
            steps in prop::collection::vec((0_u32..2000, 0_u32..6, 0_u32..40, 0_u32..4), 1..3000),
        ) {
            let mut bench = Bench::default();
            for (at, (number, first, second, kind)) in steps.into_iter().enumerate() {
                bench.remove(number);
                match kind {
                    0 => {}
                    1 => bench.insert(number, &format!("t{first}.u{}.{at}", second / 20)),
                    2 => bench.insert(number, &format!("t{first}.u{}", second)),
                    _ => bench.insert(number, &format!("t{}.u1.v{first}.{at}.w", second / 30)),
                }
            }
            for filter in [">", "t1.>", "t0.*", "t0.*.*", "*.u1.>", "*.*.v2.>", "t0.u1.v3.*.w", "t1.u0.*", "*"] {
                bench.check(filter);
            }
        }
    }
}
