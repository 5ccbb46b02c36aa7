//! Which leader assigned which sequences of a stream, like Kafka's leader epochs (broker/design/mirrors.md). Feature level 5.
//!
//! A server that starts from an older copy of its store uses sequences again, but in another term. So the terms of two copies show
//! where they diverge, whatever messages they still have.

use serde::{Deserialize, Serialize};

use crate::feed::{Lineage, SourcePosition};
use crate::history::{Fork, History};

/// How many terms a stream remembers.
pub const TERMS_MAX: usize = 256;

/// Standbys and backups get the terms as the position of a source with this key, which earlier releases ignore. No stream's name
/// contains a dot.
pub(crate) const POSITION_KEY: &str = ".terms";

/// The consumer metadata, or the field of a reset, in which a reader asks for a page of terms. Levee does not store it.
///
/// With [`LATEST`], the request also has its usual effect. Otherwise it has none, and is of this kind only because an export may
/// allow no other.
pub const PAGE_KEY: &str = "_levee.reader.terms";

/// The end of the page that has the latest terms.
pub const LATEST: u64 = u64::MAX;

/// The beginning of the sequences that one leader assigned. Field names are persisted.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Term {
    /// The last sequence before them.
    pub after_seq: u64,
    /// When it assigned the first, in nanoseconds since the epoch. A Raft term would not do, because an older store repeats it.
    pub at: i64,
}

/// The latest terms of a stream, oldest first. Nothing is known of the sequences before the first.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Terms(Vec<Term>);

impl Terms {
    /// Adds a term. A promoted standby forgets those that it had not reached.
    pub fn begin(&mut self, term: Term) {
        self.0.truncate(self.0.partition_point(|known| known.after_seq < term.after_seq));
        if self.0.len() >= TERMS_MAX {
            self.0.remove(0);
        }
        self.0.push(term);
    }

    /// All of them.
    #[must_use]
    pub fn as_slice(&self) -> &[Term] {
        &self.0
    }

    /// Whether none is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The term of a sequence that the stream has reached.
    #[must_use]
    pub fn of(&self, seq: u64) -> Option<Term> {
        self.0.iter().rfind(|term| term.after_seq < seq).copied()
    }

    /// Whether no term was recorded for a sequence. If a copy of an origin's present history has one, the origin runs on a store
    /// from before feature level 5.
    #[must_use]
    pub fn never_had(&self, seq: u64) -> bool {
        self.of(seq).is_none() && self.0.len() < TERMS_MAX
    }

    /// Whether a sequence may be of a term that has made room for later ones.
    #[must_use]
    pub fn has_forgotten(&self, seq: u64) -> bool {
        self.of(seq).is_none() && self.0.len() >= TERMS_MAX
    }

    /// For two copies that have both reached `last_seq`: the last sequence that they certainly share, if they diverge before that.
    #[must_use]
    pub fn divergence(&self, other: &Self, last_seq: u64) -> Option<u64> {
        if self.of(last_seq)? == other.of(last_seq)? {
            return None;
        }
        let Some(common) = self.0.iter().rfind(|term| other.0.contains(term)) else { return Some(0) };
        let starts = self.0.iter().chain(&other.0).map(|term| term.after_seq);
        starts.filter(|seq| *seq > common.after_seq).min()
    }

    /// The form for standbys and backups.
    #[must_use]
    pub fn to_position(&self) -> Option<SourcePosition> {
        let fork = |term: &Term| Fork { nonce: term.at, after_seq: term.after_seq, ..Fork::default() };
        (!self.is_empty()).then(|| SourcePosition {
            key: POSITION_KEY.to_owned(),
            history: Some(History { identity: String::new(), forks: self.0.iter().map(fork).collect() }),
            ..SourcePosition::default()
        })
    }

    /// The terms among these positions. They are ascending and bounded, whatever the input.
    #[must_use]
    pub fn among(positions: &[SourcePosition]) -> Self {
        let history =
            positions.iter().find(|one| one.key == POSITION_KEY).and_then(|one| one.history.as_ref());
        let forks = history.into_iter().flat_map(|history| &history.forks);
        forks.map(|fork| Term { after_seq: fork.after_seq, at: fork.nonce }).collect()
    }
}

impl FromIterator<Term> for Terms {
    fn from_iter<I: IntoIterator<Item = Term>>(list: I) -> Self {
        let mut terms = Self::default();
        for term in list {
            terms.begin(term);
        }
        terms
    }
}

/// Asks for a [`TermReport`].
#[derive(Clone, Copy, Debug)]
pub struct TermRequest;

/// Asks, through a consumer, for a page of its stream's terms. It changes nothing.
#[derive(Clone, Copy, Debug)]
pub struct TermPageRequest {
    /// The highest [`Term::after_seq`] in the page. Not [`LATEST`], because that page comes with a reset.
    pub end: u64,
}

/// A stream's terms.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct TermReport {
    /// The terms. A standby may not have reached the last ones.
    pub terms: Terms,
    /// The stream's last sequence.
    pub last_seq: u64,
    /// Its lineage.
    pub lineage: Option<Lineage>,
    /// Whether its next message begins a term.
    pub is_between_terms: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(list: &[(u64, i64)]) -> Terms {
        list.iter().map(|&(after_seq, at)| Term { after_seq, at }).collect()
    }

    #[test]
    fn two_copies_diverge_where_their_last_common_term_first_ends() {
        let own = terms(&[(0, 1), (10, 2), (20, 3)]);

        for (other, last_seq, expected) in [
            (terms(&[(0, 1), (10, 2)]), 20, None),
            (terms(&[(0, 1), (10, 2)]), 21, Some(20)),
            (terms(&[(0, 1), (10, 9)]), 11, Some(10)),
            (terms(&[(0, 1), (5, 8), (15, 9)]), 30, Some(5)),
            (terms(&[(20, 3)]), 30, None),
            (terms(&[(20, 9)]), 20, None),
            (terms(&[(20, 9)]), 30, Some(0)),
            (terms(&[]), 30, None),
        ] {
            assert_eq!(own.divergence(&other, last_seq), expected, "{other:?} up to {last_seq}");
            assert_eq!(other.divergence(&own, last_seq), expected, "{other:?} up to {last_seq}");
        }
    }

    #[test]
    fn terms_stay_ascending_and_bounded_and_round_trip() {
        let many = terms(&(0..1000).zip(1..).collect::<Vec<_>>());

        assert_eq!((many.as_slice().len(), many.of(1)), (TERMS_MAX, None));
        assert_eq!(Terms::among(many.to_position().as_slice()), many);
        assert_eq!(terms(&[(0, 1), (5, 2), (9, 3), (5, 4)]), terms(&[(0, 1), (5, 4)]));
    }
}
