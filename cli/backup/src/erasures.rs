//! The erasures that a repository knows of, so that no restore of an earlier backup brings their messages back
//! (broker/design/backups.md).
//!
//! Each backup has the lists of its streams. One object collects them, so that a restore reads no other backup, and so that they
//! outlast the backup that has reported them.

use levee_protocol::api::erasure::Erasure;
use levee_protocol::feed::Lineage;
use levee_protocol::record::RecordRef;
use levee_protocol::subject::Trie;
use levee_protocol::topic::{PartitionName, partition_name};

use crate::error::{readable, usable};
use crate::format::{self, ERASURES, Erasures, KnownErasure, Manifest, Part, StreamEntry, StreamIndex};
use crate::{Error, Repository};

/// The ids of two backups are at least this far apart.
const ID_STEP_NANOS: i64 = 1_000_000;

/// Recognizes the erased messages among those of one history.
#[derive(Default)]
pub(crate) struct Erased<'a> {
    by_subject: Trie<Rule<'a>>,
    by_contents: Vec<Rule<'a>>,
    /// No later sequence is covered.
    pub(crate) reach: u64,
}

struct Rule<'a> {
    erasure: &'a Erasure,
    /// Up to here, sequences mean the same messages as in the erasure's history.
    shared: u64,
}

impl<'a> Erased<'a> {
    pub(crate) fn new(erasures: impl IntoIterator<Item = &'a Erasure>, lineage: &Lineage) -> Self {
        let mut erased = Self::default();
        for erasure in erasures.into_iter().filter(|erasure| lineage.born <= erasure.at) {
            let shared = lineage.locate(&erasure.history.clone().at(u64::MAX)).resume_after(u64::MAX);
            erased.reach = erased.reach.max(if shared == u64::MAX { erasure.last } else { u64::MAX });
            if erasure.selection.is_by_subject() {
                erased.by_subject.insert(erasure.selection.subject.as_bytes(), Rule { erasure, shared });
            } else {
                erased.by_contents.push(Rule { erasure, shared });
            }
        }
        erased
    }

    pub(crate) fn covers(&self, seq: u64, record: &RecordRef<'_>) -> bool {
        // Beyond a fork, only the time tells whether a message was there before the erasure.
        let covers = |Rule { erasure, shared }: &Rule<'_>| {
            if seq <= *shared {
                erasure.covers(seq, record)
            } else {
                record.timestamp.0 <= erasure.at && erasure.selection.matches(record)
            }
        };
        self.by_subject.find_match(record.subject, covers).is_some() || self.by_contents.iter().any(covers)
    }
}

impl Erasures {
    /// Collects them from the backups again if their object is damaged. Also returns whether it is.
    pub(crate) async fn read(repository: &Repository) -> Result<(Self, bool), Error> {
        match readable(repository.read_if_exists(ERASURES).await)? {
            Some(Some(erasures)) => return Ok((erasures, false)),
            Some(None) if !repository.may_have_erasures() => return Ok((Self::default(), false)),
            Some(None) | None => {}
        }
        let (mut erasures, mut previous, ids) =
            (Self::default(), Manifest::default(), repository.ids().await?);
        for id in &ids {
            if let Some(manifest) = readable(repository.manifest(id).await)? {
                erasures.learn(repository, &previous, &manifest, |_| true).await?;
                previous = manifest;
            }
        }
        erasures.drop_unneeded(ids.first().map_or("", String::as_str));
        Ok((erasures, true))
    }

    /// Stores them. Releases that would ignore them refuse the repository as long as there are any.
    pub(crate) async fn write(&self, repository: &Repository) -> Result<(), Error> {
        repository.write(ERASURES, self).await?;
        repository.set_format(if self.entries.is_empty() { format::PLAIN } else { format::FORMAT }).await
    }

    /// Adds what a new backup shows. Only the indexes that `may_list` any are read. Returns the streams whose lists have dropped
    /// erasures since the backup before.
    pub(crate) async fn learn<'a>(
        &mut self,
        repository: &Repository,
        previous: &Manifest,
        manifest: &'a Manifest,
        may_list: impl Fn(&Part) -> bool,
    ) -> Result<Vec<&'a str>, Error> {
        let (next_id, mut overrun) = (format::id_at(manifest.started + ID_STEP_NANOS), Vec::new());
        for known in &mut self.entries {
            // A backup that could not read a stream has the copy of the one before.
            if known.is_held_by(previous) && known.entry_in(previous) == known.entry_in(manifest) {
                known.clean_from.clone_from(&next_id);
            }
        }
        for account in &manifest.accounts {
            for entry in account.streams.iter().filter(|entry| may_list(&entry.index)) {
                let before = previous.account(&account.name).and_then(|account| account.stream(&entry.name));
                if before == Some(entry) {
                    continue;
                }
                let index = index_of(repository, Some(entry)).await?;
                let Some(list) = index.erasures.as_ref() else { continue };
                let before = index_of(repository, before).await?;
                let first = list.entries.first().map_or(0, |erasure| erasure.id);
                if list.dropped > 0
                    && !before.lists(first)
                    && before.head.lineage.born == index.head.lineage.born
                {
                    overrun.push(entry.name.as_str());
                }
                for erasure in list.entries.iter().filter(|erasure| !before.lacks_bytes_of(erasure.id)) {
                    let is_clean = index.lacks_bytes_of(erasure.id);
                    self.insert(KnownErasure {
                        account: account.name.clone(),
                        stream: entry.name.clone(),
                        erasure: erasure.clone(),
                        clean_from: if is_clean { manifest.id() } else { next_id.clone() },
                    });
                }
            }
        }
        Ok(overrun)
    }

    fn insert(&mut self, new: KnownErasure) {
        self.entries
            .retain(|known| known.erasure.id != new.erasure.id || !known.is_of(&new.account, &new.stream));
        self.entries.push(new);
    }

    /// Drops those whose messages are in no backup from `oldest` on.
    pub(crate) fn drop_unneeded(&mut self, oldest: &str) {
        self.entries.retain(|known| oldest < known.clean_from.as_str());
    }

    /// Those of a stream or a partition.
    pub(crate) fn of<'a>(&'a self, account: &'a str, stream: &'a str) -> impl Iterator<Item = &'a Erasure> {
        self.entries.iter().filter(move |known| known.is_of(account, stream)).map(|known| &known.erasure)
    }

    /// Whether the parts of a backup may hold the bytes of erased messages.
    pub(crate) fn are_held_by(&self, manifest: &Manifest) -> bool {
        self.entries.iter().any(|known| known.is_held_by(manifest))
    }
}

impl KnownErasure {
    fn is_of(&self, account: &str, stream: &str) -> bool {
        self.account == account && before_split(&self.stream) == before_split(stream)
    }

    fn entry_in<'a>(&self, manifest: &'a Manifest) -> Option<&'a StreamEntry> {
        let account = manifest.account(&self.account)?;
        let whole = before_split(&self.stream);
        account.stream(whole).or_else(|| account.stream(&partition_name(whole, 0)))
    }

    fn is_held_by(&self, manifest: &Manifest) -> bool {
        self.entry_in(manifest).is_some() && manifest.id() < self.clean_from
    }
}

impl StreamIndex {
    /// The erasures that its stream had.
    pub(crate) fn erasures(&self) -> &[Erasure] {
        self.erasures.as_ref().map_or(&[], |list| &list.entries)
    }

    pub(crate) fn lists(&self, id: u64) -> bool {
        self.erasures().iter().any(|erasure| erasure.id == id)
    }

    /// Whether its segments are known to lack the messages of an erasure, also as removed ones.
    pub(crate) fn lacks_bytes_of(&self, id: u64) -> bool {
        self.lists(id) && !self.unscrubbed.contains(&id)
    }
}

/// A stream that gets partitions continues as the first of them.
pub(crate) fn before_split(stream: &str) -> &str {
    PartitionName::parse(stream).filter(|own| own.index == 0).map_or(stream, |own| own.stream)
}

/// An empty one if there is none, or it can not be read.
async fn index_of(repository: &Repository, entry: Option<&StreamEntry>) -> Result<StreamIndex, Error> {
    let Some(entry) = entry else { return Ok(StreamIndex::default()) };
    Ok(usable(repository.index(&entry.index).await)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::erasure::Selection;
    use levee_protocol::feed::Promotion;
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn sequences_bound_an_erasure_in_its_history_and_times_beyond_a_fork() {
        let own = Lineage::new("S", Timestamp(10));
        let fork = Promotion { epoch: 2, after_seq: 3, messages: 3, at: 200, ..Promotion::default() };
        let (forked, later) =
            (Lineage { promotions: vec![fork], ..own.clone() }, Lineage::new("S", Timestamp(200)));
        let erasure = Erasure {
            id: 1,
            selection: Selection::of_subject("a.*"),
            last: 5,
            history: own.history(),
            at: 100,
        };

        for (lineage, seq, subject, time, expected) in [
            (&own, 5, "a.x", 100, true),
            (&own, 6, "a.x", 100, false),
            (&own, 5, "b.x", 50, false),
            (&forked, 3, "a.x", 50, true),
            (&forked, 4, "a.x", 300, false),
            (&forked, 9, "a.x", 50, true),
            (&later, 1, "a.x", 50, false),
        ] {
            let record = RecordRef {
                timestamp: Timestamp(time),
                subject: subject.as_bytes(),
                header: b"",
                payload: b"",
            };
            assert_eq!(
                Erased::new([&erasure], lineage).covers(seq, &record),
                expected,
                "{seq} of {lineage:?}"
            );
        }
    }
}
