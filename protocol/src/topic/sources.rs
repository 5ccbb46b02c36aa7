//! Sources that name a partitioned stream. Each is stored as one source for each partition, so that positions, standbys and backups
//! need to know nothing of them. Clients see the one that they configured.

use std::collections::{BTreeMap, BTreeSet};

use super::{PartitionName, partition_name};
use crate::api::{StreamConfig, StreamSource};

/// Stored metadata: the [keys](StreamSource::key) of the expanded sources, as a JSON array.
const EXPANDED_KEY: &str = "_levee.partitioned_sources";

impl StreamSource {
    /// Whether it can stand for the same source on each partition.
    #[must_use]
    pub(crate) fn can_span(&self) -> bool {
        self.external.is_none() && self.consumer.is_none() && self.opt_start_seq == 0
    }
}

impl StreamConfig {
    /// Replaces each source that names a partitioned stream by its partitions. `count_of` gives a stream's partitions, 1 for a
    /// plain stream. The sources of a stream that does not exist stay as they are.
    pub fn expand_sources(&mut self, count_of: impl Fn(&str) -> Option<u32>) {
        let known = self.fold_sources();
        let (mut expanded, mut keys) = (Vec::new(), BTreeSet::new());
        for source in std::mem::take(&mut self.sources) {
            let count = count_of(&source.name).or_else(|| known.get(&source.key()).copied());
            let Some(count) = count.filter(|count| *count > 1 && source.can_span()) else {
                self.sources.extend(keys.insert(source.key()).then_some(source));
                continue;
            };
            expanded.push(source.key());
            let partitions = (0..count)
                .map(|index| StreamSource { name: partition_name(&source.name, index), ..source.clone() });
            self.sources.extend(partitions.filter(|partition| keys.insert(partition.key())));
        }
        if !expanded.is_empty() {
            self.metadata.insert(EXPANDED_KEY.to_owned(), serde_json::Value::from(expanded).to_string());
        }
    }

    /// Undoes [`Self::expand_sources`], and returns the number of partitions that each source had, by its key.
    pub(crate) fn fold_sources(&mut self) -> BTreeMap<String, u32> {
        let mut counts = BTreeMap::new();
        // A standby has its origin's metadata without its sources.
        let stored = if self.sources.is_empty() { None } else { self.metadata.remove(EXPANDED_KEY) };
        let Some(expanded) = stored.and_then(|keys| serde_json::from_str::<BTreeSet<String>>(&keys).ok())
        else {
            return counts;
        };
        for source in std::mem::take(&mut self.sources) {
            let whole = PartitionName::parse(&source.name)
                .map(|partition| StreamSource { name: partition.stream.to_owned(), ..source.clone() })
                .filter(|whole| expanded.contains(&whole.key()));
            let Some(whole) = whole else {
                self.sources.push(source);
                continue;
            };
            let count = counts.entry(whole.key()).or_insert(0);
            *count += 1;
            self.sources.extend((*count == 1).then_some(whole));
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_follows_the_partitions_of_its_stream_and_is_shown_as_configured() {
        let source = |name: &str, filter: &str| StreamSource {
            name: name.into(),
            filter_subject: filter.into(),
            ..StreamSource::default()
        };
        let sources = vec![source("S", "a"), source("S~0", "b"), source("PLAIN", "")];
        let mut config = StreamConfig { sources: sources.clone(), ..StreamConfig::default() };
        let mut names_with = |count: Option<u32>| {
            config.expand_sources(|name| if name == "S" { count } else { Some(1) });
            assert_eq!(config.shown().sources, sources);
            config.sources.iter().map(|source| source.name.clone()).collect::<Vec<_>>().join(" ")
        };

        assert_eq!(names_with(None), "S S~0 PLAIN");
        assert_eq!(names_with(Some(2)), "S~0 S~1 S~0 PLAIN");
        assert_eq!(names_with(Some(3)), "S~0 S~1 S~2 S~0 PLAIN");
        assert_eq!(names_with(None), "S~0 S~1 S~2 S~0 PLAIN");
        assert_eq!(names_with(Some(1)), "S S~0 PLAIN");
    }
}
