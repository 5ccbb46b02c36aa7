//! How a reader's log and rows record the history of its position. They have one text for the origin's incarnation, the
//! *label*, which apply only compares. This is the only code that writes or parses one.
//!
//! | label | written |
//! |---|---|
//! | `<identity>` | by releases 0.1 and 0.2, from a message header, and for an origin that reports no lineage |
//! | `<identity>/<fork>` | at feature level 3 |
//! | `<identity>/~<fork>~<fork>...` | from feature level 4 on |

use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::Lineage;
use levee_protocol::history::{Fork, History};

use crate::old_rules::Rules;

/// What a stored position says of its history.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Ancestry {
    /// Nothing.
    #[default]
    Unknown,
    /// Only the fork that began it.
    LastFork(Fork),
    /// All of [`History::forks`].
    Whole(Vec<Fork>),
}

impl Ancestry {
    /// As much of a history as the replicas of a stream at this level can read.
    pub(crate) fn of(history: &History, level: FeatureLevel) -> Self {
        // A reader copies no removals.
        let of_reader = |fork: &Fork| Fork { removed: 0, ..*fork };
        if !level.stores_whole_histories() {
            return Self::LastFork(of_reader(&history.last_fork()));
        }
        Self::Whole(history.forks.iter().map(of_reader).collect())
    }

    /// The history in a stream with this lineage.
    pub(crate) fn history_in(&self, lineage: &Lineage) -> Option<History> {
        match self {
            Self::Unknown => None,
            Self::LastFork(fork) => Some(lineage.history_ending_in(*fork)),
            Self::Whole(forks) => Some(History { identity: lineage.identity.clone(), forks: forks.clone() }),
        }
    }

    /// The history without the help of a lineage. If it lacks ancestors, a reader may go back further than necessary.
    pub(crate) fn history(&self, identity: &str) -> Option<History> {
        let forks = match self {
            Self::Unknown => return None,
            Self::LastFork(Fork::FIRST) => Vec::new(),
            Self::LastFork(fork) => vec![*fork],
            Self::Whole(forks) => forks.clone(),
        };
        Some(History { identity: identity.to_owned(), forks })
    }

    pub(crate) fn label(&self, identity: &str) -> String {
        match self {
            Self::Unknown => identity.to_owned(),
            Self::LastFork(fork) => format!("{identity}/{fork}"),
            Self::Whole(forks) => {
                History { identity: format!("{identity}/"), forks: forks.clone() }.to_string()
            }
        }
    }

    /// The inverse of [`label`](Self::label). Any other text is an identity, so that every text is stored unchanged.
    pub(crate) fn split(label: &str) -> (&str, Self) {
        let parsed = label.split_once('/').and_then(|(identity, rest)| {
            let whole = || rest.parse().map(|history: History| Self::Whole(history.forks));
            Some((identity, rest.parse().map(Self::LastFork).or_else(|_| whole()).ok()?))
        });
        parsed
            .filter(|(identity, ancestry)| ancestry.label(identity) == label)
            .unwrap_or((label, Self::Unknown))
    }
}

/// The origin's identity in a label.
#[must_use]
pub fn identity_of(label: &str) -> &str {
    Ancestry::split(label).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_label_round_trips() {
        let fork = Fork { epoch: 2, nonce: 100, after_seq: 10, removed: 0 };

        for (label, expected) in [
            ("id", ("id", Ancestry::Unknown)),
            ("id/2.100.10", ("id", Ancestry::LastFork(fork))),
            ("id/", ("id", Ancestry::Whole(Vec::new()))),
            ("/~2.100.10", ("", Ancestry::Whole(vec![fork]))),
            ("id/02.100.10", ("id/02.100.10", Ancestry::Unknown)),
            ("id/other", ("id/other", Ancestry::Unknown)),
        ] {
            assert_eq!(expected.1.label(expected.0), label);
            assert_eq!(Ancestry::split(label), expected);
        }
    }
}
