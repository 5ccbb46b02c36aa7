//! Puts an origin's terms together from pages, the latest first.
//!
//! Two copies of a store that share a term also share all earlier ones. So each page ends with the first term of the page before,
//! which shows that both are of one store, and no page is needed before a term that the reader already knows.

use levee_broker_core::mirror::terms::{LATEST, page_size};
use levee_protocol::api::site::terms::{TERMS_MAX, Term, Terms};

pub(super) struct TermPages<'a> {
    known: &'a [Term],
    /// Oldest first.
    fetched: Vec<Term>,
    was_page_full: bool,
}

impl<'a> TermPages<'a> {
    pub(super) fn new(latest: &Terms, known: &'a Terms) -> Self {
        let fetched = latest.as_slice().to_vec();
        Self { known: known.as_slice(), was_page_full: fetched.len() >= page_size(LATEST), fetched }
    }

    /// The end of the next page, if one is needed.
    pub(super) fn next_end(&self) -> Option<u64> {
        let first = self.fetched.first()?;
        let is_needed = self.was_page_full && self.fetched.len() < TERMS_MAX && !self.known.contains(first);
        is_needed.then_some(first.after_seq)
    }

    /// Adds that page. False if the origin has changed meanwhile.
    pub(super) fn add(&mut self, page: &Terms) -> bool {
        match page.as_slice() {
            [earlier @ .., last] if self.fetched.first() == Some(last) => {
                self.was_page_full = page.as_slice().len() >= page_size(last.after_seq);
                self.fetched = [earlier, self.fetched.as_slice()].concat();
                true
            }
            _ => false,
        }
    }

    pub(super) fn finish(self) -> Terms {
        let shared = self.known.iter().position(|term| self.fetched.first() == Some(term));
        self.known[..shared.unwrap_or(0)].iter().copied().chain(self.fetched).collect()
    }
}

#[cfg(test)]
mod tests {
    use levee_broker_core::mirror::terms::page;

    use super::*;

    /// A term for each sequence. Those from `fork` on are of another store.
    fn terms(count: u64, fork: u64) -> Terms {
        (0..count).map(|after_seq| Term { after_seq, at: i64::from(after_seq >= fork) }).collect()
    }

    #[test]
    fn a_reader_gets_all_terms_and_asks_only_for_those_that_it_lacks() {
        for (origin, known, expected) in [
            (terms(0, 0), terms(9, 9), 0),
            (terms(2, 2), terms(0, 0), 0),
            (terms(300, 300), terms(0, 0), 17),
            (terms(300, 300), terms(298, 298), 0),
            (terms(100, 70), terms(120, 120), 2),
            (terms(20, 0), terms(20, 20), 2),
        ] {
            let (mut pages, mut requests) = (TermPages::new(&page(&origin, LATEST), &known), 0);

            while let Some(end) = pages.next_end() {
                assert!(pages.add(&page(&origin, end)));
                requests += 1;
            }

            assert_eq!((pages.finish(), requests), (origin, expected));
        }
    }

    #[test]
    fn a_page_of_another_store_is_refused() {
        let known = Terms::default();
        let mut pages = TermPages::new(&page(&terms(50, 50), LATEST), &known);
        let end = pages.next_end().unwrap();

        assert!(!pages.add(&page(&terms(50, 10), end)));
        assert!(!pages.add(&Terms::default()));
    }
}
