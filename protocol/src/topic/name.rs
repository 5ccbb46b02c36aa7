//! The name of a partition, `<stream>~<index>`.

use std::collections::BTreeMap;
use std::fmt;

use super::PARTITIONS_MAX;
use crate::api::StreamConfig;

/// A name that has the form of a partition's. A plain stream may have one too, which only its configuration shows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PartitionName<'a> {
    /// The name of the partitioned stream.
    pub stream: &'a str,
    /// From 0.
    pub index: u32,
}

impl<'a> PartitionName<'a> {
    pub(crate) const SEPARATOR: char = '~';

    /// `None` unless the name ends with an index in its canonical form.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (stream, digits) = name.rsplit_once(Self::SEPARATOR)?;
        let is_canonical = digits == "0" || !digits.starts_with(['0', '+']);
        let index = digits.parse().ok().filter(|index| is_canonical && *index < PARTITIONS_MAX)?;
        Some(Self { stream, index })
    }

    /// The name without its index, if it has one.
    #[must_use]
    pub fn stream_of(name: &'a str) -> &'a str {
        Self::parse(name).map_or(name, |partition| partition.stream)
    }

    /// What the names of all partitions of a stream start with.
    #[must_use]
    pub fn prefix(stream: &str) -> String {
        format!("{stream}{}", Self::SEPARATOR)
    }
}

impl fmt::Display for PartitionName<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}{}", self.stream, Self::SEPARATOR, self.index)
    }
}

/// The partitioned streams among those that servers have reported, each with the names of its partitions in order. Both maps are
/// by account and name. A stream whose replicas are all offline has no configuration, so its name decides.
pub fn assemble<T>(
    reported: &BTreeMap<(String, String), T>,
    config_of: impl Fn(&T) -> Option<&StreamConfig>,
) -> BTreeMap<(String, String), Vec<String>> {
    let mut wholes = BTreeMap::<_, BTreeMap<u32, String>>::new();
    for ((account, name), stream) in reported {
        let Some(partition) = PartitionName::parse(name) else { continue };
        let whole = (account.clone(), partition.stream.to_owned());
        let is_partition = match config_of(stream) {
            Some(config) => config.partition().is_some(),
            None => reported.get(&whole).is_none_or(|other| config_of(other).is_none()),
        };
        if is_partition {
            wholes.entry(whole).or_default().insert(partition.index, name.clone());
        }
    }
    wholes.into_iter().map(|(whole, partitions)| (whole, partitions.into_values().collect())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_assembled_in_order_with_its_offline_partitions_and_without_plain_streams() {
        let key = |name: &str| ("A".to_owned(), name.to_owned());
        let counts = [("S~10", Some(11)), ("S~2", None), ("T~0", Some(1)), ("U", Some(1)), ("U~0", None)];
        let reported = BTreeMap::from(counts.map(|(name, count)| {
            let mut config = StreamConfig { name: name.into(), ..StreamConfig::default() };
            config.set_partition_count(count.unwrap_or(1));
            (key(name), count.map(|_| config))
        }));

        let wholes = assemble(&reported, Option::as_ref);

        assert_eq!(wholes, BTreeMap::from([(key("S"), vec!["S~2".to_owned(), "S~10".to_owned()])]));
    }
}
