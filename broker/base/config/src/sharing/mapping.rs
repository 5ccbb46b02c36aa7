//! A subject mapping: a source filter and its weighted destinations.

use std::collections::BTreeMap;

use levee_protocol::subject::{Filter, InvalidSubject, InvalidTransform, Transform};

use crate::account_hash::{AccountHashes, InvalidFunction};

/// Rewrites the subjects that clients of an account publish on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Mapping {
    source: Filter,
    destinations: Vec<(Destination, Transform)>,
}

/// One destination of a mapping.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Destination {
    /// The new subject, with mapping functions.
    pub subject: String,
    /// The percentage of messages that go there.
    pub weight: u8,
    /// The cluster whose servers use it, in place of the destinations without a cluster. Default: none.
    pub cluster: Option<String>,
}

/// Why a mapping is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidMapping {
    /// The source is not a filter.
    #[error(transparent)]
    Source(#[from] InvalidSubject),
    /// A destination does not fit the source.
    #[error(transparent)]
    Transform(#[from] InvalidTransform),
    /// A subject has a function that is not allowed there.
    #[error(transparent)]
    Function(#[from] InvalidFunction),
    /// A destination is listed twice for one cluster.
    #[error("duplicate entry for {0:?}")]
    Duplicate(String),
    /// The weights for one cluster exceed 100.
    #[error("total weight needs to be <= 100")]
    Weight,
}

impl Mapping {
    /// A mapping as an account has written it, with account-hash functions.
    pub fn of_account(
        account: &str,
        source: &str,
        mut destinations: Vec<Destination>,
    ) -> Result<Self, InvalidMapping> {
        let hashes = AccountHashes::of(account);
        for destination in &mut destinations {
            destination.subject = hashes.expand_destination(&destination.subject)?;
        }
        Self::new(&hashes.expand(source)?, destinations)
    }

    /// Checks the destinations against the source.
    pub fn new(source: &str, destinations: Vec<Destination>) -> Result<Self, InvalidMapping> {
        let mut mapping = Self { source: Filter::parse(source)?, destinations: Vec::new() };
        let mut totals: BTreeMap<Option<String>, u32> = BTreeMap::new();
        for destination in destinations {
            let is_same = |known: &Destination| {
                known.subject == destination.subject && known.cluster == destination.cluster
            };
            if mapping.destinations().any(is_same) {
                return Err(InvalidMapping::Duplicate(destination.subject));
            }
            let total = totals.entry(destination.cluster.clone()).or_default();
            *total += u32::from(destination.weight);
            if *total > 100 {
                return Err(InvalidMapping::Weight);
            }
            let transform = Transform::parse(source, &destination.subject)?;
            mapping.destinations.push((destination, transform));
        }
        Ok(mapping)
    }

    /// The subjects that it applies to.
    #[must_use]
    pub fn source(&self) -> &Filter {
        &self.source
    }

    /// The destinations, as configured.
    pub fn destinations(&self) -> impl Iterator<Item = &Destination> {
        self.destinations.iter().map(|(destination, _)| destination)
    }

    /// The weights and transforms that a server of `cluster` uses; `None` keeps the subject. The remainder to
    /// 100 keeps its subject, unless the source is itself a destination: then the remainder is dropped.
    #[must_use]
    pub fn choices(&self, cluster: Option<&str>) -> Vec<(u8, Option<Transform>)> {
        let has_own = self.destinations().any(|destination| destination.cluster.as_deref() == cluster);
        let cluster = cluster.filter(|_| has_own);
        let used =
            || self.destinations.iter().filter(|(destination, _)| destination.cluster.as_deref() == cluster);
        let mut choices: Vec<_> =
            used().map(|(destination, transform)| (destination.weight, Some(transform.clone()))).collect();
        let remainder = 100 - choices.iter().map(|(weight, _)| weight).sum::<u8>();
        if !used().any(|(destination, _)| destination.subject == self.source.as_str()) {
            choices.push((remainder, None));
        }
        choices.retain(|(weight, _)| *weight > 0);
        choices
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapping(destinations: &[(&str, u8, Option<&str>)]) -> Result<Mapping, InvalidMapping> {
        let destinations = destinations.iter().map(|(subject, weight, cluster)| Destination {
            subject: (*subject).to_owned(),
            weight: *weight,
            cluster: cluster.map(str::to_owned),
        });
        Mapping::new("a", destinations.collect())
    }

    fn weights(mapping: &Mapping, cluster: Option<&str>) -> Vec<(u8, bool)> {
        mapping.choices(cluster).iter().map(|(weight, transform)| (*weight, transform.is_some())).collect()
    }

    #[test]
    fn the_remainder_keeps_its_subject_unless_the_source_is_listed() {
        assert_eq!(weights(&mapping(&[("b", 30, None)]).unwrap(), None), [(30, true), (70, false)]);
        assert_eq!(weights(&mapping(&[("a", 30, None)]).unwrap(), None), [(30, true)]);
    }

    #[test]
    fn a_clusters_own_destinations_replace_the_general_ones() {
        let mapping = mapping(&[("b", 100, None), ("c", 60, Some("east"))]).unwrap();

        assert_eq!(weights(&mapping, Some("east")), [(60, true), (40, false)]);
        assert_eq!(weights(&mapping, Some("west")), [(100, true)]);
    }

    #[test]
    fn excess_weight_and_duplicates_are_refused() {
        assert_eq!(mapping(&[("b", 60, None), ("c", 41, None)]), Err(InvalidMapping::Weight));
        assert_eq!(mapping(&[("b", 1, None), ("b", 1, None)]), Err(InvalidMapping::Duplicate("b".into())));
    }
}
