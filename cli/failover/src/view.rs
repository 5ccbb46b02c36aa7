//! A site as a command found it. The commands plan partition by partition, because each has its own history, and select
//! whole streams.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::{Replication, SiteStatus};
use levee_protocol::topic::PartitionName;

/// One account in one site.
#[derive(Debug)]
pub struct SiteView {
    /// Without its streams.
    pub status: SiteStatus,
    /// The streams of all pages of the status, by name.
    pub streams: BTreeMap<String, Replication>,
}

/// The streams that the operator has chosen.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Selection<'a> {
    /// All that the command applies to.
    All,
    /// Those of these names.
    Streams(&'a [String]),
}

impl<'a> Selection<'a> {
    /// The chosen names, where `candidates` are those that the command applies to. A partitioned stream is selected with all the
    /// partitions that it has in `sites`.
    pub fn among(
        self,
        candidates: impl Iterator<Item = &'a Replication>,
        sites: &[&'a SiteView],
    ) -> BTreeSet<&'a str> {
        match self {
            Self::All => expand(candidates.map(|stream| stream.stream.as_str()), sites),
            Self::Streams(names) => expand(names.iter().map(String::as_str), sites),
        }
    }
}

impl SiteView {
    /// The site's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.status.site
    }

    /// Whether its link to `site` is up.
    #[must_use]
    pub fn is_connected_to(&self, site: &str) -> bool {
        self.status.links.iter().any(|link| link.site == site && link.connected)
    }

    /// The stream of which this one is a partition.
    #[must_use]
    pub fn partition_of(&self, name: &str) -> Option<&str> {
        Some(self.streams.get(name)?.partition_of.as_str()).filter(|whole| !whole.is_empty())
    }

    /// That stream's name, or else its own.
    #[must_use]
    pub fn whole_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.partition_of(name).unwrap_or(name)
    }

    /// The partitions of a stream.
    pub fn partitions<'a>(&'a self, whole: &'a str) -> impl Iterator<Item = &'a Replication> {
        let later = self.streams.range(PartitionName::prefix(whole)..).map(|(_, stream)| stream);
        later
            .take_while(move |stream| stream.stream.starts_with(whole))
            .filter(move |stream| stream.partition_of == whole)
    }

    /// Whether this is a partition other than the first. It is promoted with that, and its own request only confirms it.
    #[must_use]
    pub(crate) fn is_later_partition(&self, name: &str) -> bool {
        let first = self.partition_of(name).and_then(|whole| self.partitions(whole).next());
        first.is_some_and(|first| first.stream != name)
    }

    /// How many streams these are, if partitions count together.
    pub fn count_streams<'a>(&'a self, names: impl Iterator<Item = &'a str>) -> usize {
        names.map(|name| self.whole_name(name)).collect::<BTreeSet<_>>().len()
    }
}

/// The names with all partitions that the sites have of the same streams, and without the names of partitioned streams.
pub fn expand<'a>(names: impl Iterator<Item = &'a str>, sites: &[&'a SiteView]) -> BTreeSet<&'a str> {
    let whole_name = |name: &'a str| sites.iter().find_map(|&site| site.partition_of(name)).unwrap_or(name);
    let (mut expanded, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for whole in names.map(whole_name).filter(|whole| seen.insert(*whole)) {
        let before = expanded.len();
        for &site in sites {
            expanded.extend(site.partitions(whole).map(|partition| partition.stream.as_str()));
        }
        if expanded.len() == before || sites.iter().any(|site| site.streams.contains_key(whole)) {
            expanded.insert(whole);
        }
    }
    expanded
}

#[cfg(test)]
impl SiteView {
    pub(crate) fn of(site: &str, streams: impl IntoIterator<Item = Replication>) -> Self {
        let status = SiteStatus { site: site.to_owned(), ..SiteStatus::default() };
        Self { status, streams: streams.into_iter().map(|stream| (stream.stream.clone(), stream)).collect() }
    }
}
