//! Several filters, of which a message has to match one.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::{Filter, Trie};

/// Up to this many filters, a linear scan is fastest.
const FEW: usize = if cfg!(test) { 2 } else { 16 };

/// Filters of which a message has to match one. Among many, that one is looked up. Cloning is cheap.
#[derive(Clone, Default)]
pub struct Filters(Option<Arc<Set>>);

/// Not empty.
struct Set {
    filters: Box<[Filter]>,
    /// Built lazily on the first match, if there are many filters.
    lookup: OnceLock<Box<Trie<()>>>,
}

impl Filters {
    /// Whether one of them matches a message published on `subject`.
    #[must_use]
    pub fn matches(&self, subject: &[u8]) -> bool {
        let Some(set) = &self.0 else { return false };
        if set.filters.len() <= FEW {
            return set.filters.iter().any(|filter| filter.matches(subject));
        }
        set.lookup.get_or_init(|| set.trie()).has_match(subject)
    }
}

impl Set {
    fn trie(&self) -> Box<Trie<()>> {
        let mut trie = Trie::new();
        self.filters.iter().for_each(|filter| trie.insert(filter.as_bytes(), ()));
        Box::new(trie)
    }
}

impl Deref for Filters {
    type Target = [Filter];

    fn deref(&self) -> &[Filter] {
        match &self.0 {
            Some(set) => &set.filters,
            None => &[],
        }
    }
}

impl FromIterator<Filter> for Filters {
    fn from_iter<I: IntoIterator<Item = Filter>>(filters: I) -> Self {
        let filters: Box<[Filter]> = filters.into_iter().collect();
        if filters.is_empty() {
            return Self(None);
        }
        Self(Some(Arc::new(Set { filters, lookup: OnceLock::new() })))
    }
}

impl Eq for Filters {}

impl PartialEq for Filters {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for Filters {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filters<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> Filters {
        texts.into_iter().map(|text| Filter::parse(text.as_ref()).unwrap()).collect()
    }

    #[test]
    fn many_filters_match_what_one_of_them_does() {
        let texts = ["a.b", "a.*", "b.>", "*.c.d", "e", "f*.g"];
        for count in 0..=texts.len() {
            let filters = filters(&texts[..count]);
            for subject in ["a", "a.b", "a.c", "b", "b.c.d", "c.c.d", "c.c", "e", "f*.g", "f.g", "b..c", ""] {
                let expected = filters.iter().any(|filter| filter.matches(subject.as_bytes()));
                assert_eq!(filters.matches(subject.as_bytes()), expected, "{subject:?} among {filters:?}");
            }
        }
    }

    #[test]
    fn a_message_is_not_compared_with_each_of_many_filters() {
        // A pairwise comparison would cover twenty billion pairs.
        let count = 100_000;
        let filters = filters((0..count).map(|number| format!("a.{number}")));

        let matching = (0..2 * count).filter(|number| filters.matches(format!("a.{number}").as_bytes()));

        assert_eq!(matching.count(), count);
    }
}
