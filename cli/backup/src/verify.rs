//! `levee backup verify`: reads and authenticates everything that a restore would read.

use std::collections::{BTreeMap, HashSet};

use futures::StreamExt as _;
use serde::Serialize;

use crate::damage::Findings;
use crate::format::{List, Part, Segment, StreamEntry};
use crate::{Error, NameTags, Omission, Progress, Repository};

const CONCURRENT_SEGMENTS: usize = 4;

/// The result for one backup.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verified {
    /// Its id.
    pub id: String,
    /// Each part that is damaged or that the store withholds, with the stream that needs it.
    pub damage: Vec<Omission>,
    /// What the backup left out when it was made.
    pub left_out: Vec<Omission>,
    /// What its accounts are called.
    #[serde(skip_serializing_if = "NameTags::is_empty")]
    pub name_tags: NameTags,
    /// Why the damage could not be recorded in the repository. The next backup then builds on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrecorded: Option<String>,
}

/// Which backups to verify.
#[derive(Clone, Copy, Debug)]
pub enum Which<'a> {
    /// The one of this id, or else the latest.
    One(Option<&'a str>),
    /// All of them. A good part that several share is read once.
    All,
}

/// Reads parts, and remembers the good ones.
pub(crate) struct Verifier<'a> {
    repository: &'a Repository,
    progress: &'a dyn Progress,
    /// Segments with their live counts, and lists with 0.
    good: HashSet<(Part, u64)>,
    /// The paths of all parts that were read well.
    read: HashSet<String>,
}

/// Verifies backups, oldest first, and records any damage for the next backup.
pub async fn run(
    repository: &Repository,
    which: Which<'_>,
    progress: &dyn Progress,
) -> Result<Vec<Verified>, Error> {
    let ids = match which {
        Which::One(id) => vec![repository.choose(id).await?],
        Which::All => repository.choose(None).await.and(repository.ids().await)?,
    };
    let (mut verifier, mut results) = (Verifier::new(repository, progress), Vec::new());
    let mut damaged = BTreeMap::new();
    for id in ids {
        let (mut verified, mut damage) = (Verified { id, ..Verified::default() }, Vec::new());
        let manifest = keep_damage(repository.manifest(&verified.id).await, &mut damage)?.unwrap_or_default();
        let mut report = |account: &str, stream: &str, damage: &mut Vec<Error>| {
            for error in damage.drain(..) {
                verified.damage.push(Omission::new(account, stream, &error));
                damaged.extend(error.unusable_object().map(|(name, why)| (name.to_owned(), why.to_owned())));
            }
        };
        report("", "", &mut damage);
        for account in &manifest.accounts {
            verifier.lists(account.resources.iter(), &mut damage).await?;
            report(&account.name, "", &mut damage);
            for stream in &account.streams {
                verifier.stream(stream, &mut damage).await?;
                report(&account.name, &stream.name, &mut damage);
            }
        }
        results.push(Verified { name_tags: manifest.name_tags(), left_out: manifest.left_out, ..verified });
    }
    // Credentials that may only read still get the result.
    if !damaged.is_empty()
        && let Err(error) = crate::damage::record(repository, &damaged).await
    {
        for result in results.iter_mut().filter(|result| !result.damage.is_empty()) {
            result.unrecorded = Some(error.to_string());
        }
    }
    // The operator may have allowed the reads since, or put the objects back.
    let is_good = |path: &str| verifier.read.contains(path) && !damaged.contains_key(path);
    if let Err(error) = async { Findings::read(repository).await?.revoke(repository, is_good).await }.await {
        progress.note(&format!("parts that are intact may still be recorded as damaged: {error}"));
    }
    Ok(results)
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(repository: &'a Repository, progress: &'a dyn Progress) -> Self {
        Self { repository, progress, good: HashSet::new(), read: HashSet::new() }
    }

    async fn stream(&mut self, entry: &StreamEntry, damage: &mut Vec<Error>) -> Result<(), Error> {
        let Some(index) = keep_damage(self.repository.index(&entry.index).await, damage)? else {
            return Ok(());
        };
        self.read.insert(entry.index.path());
        self.lists(index.consumers.iter().chain(&index.removed_ids), damage).await?;
        self.segments(index.segments.iter(), damage).await
    }

    pub(crate) async fn lists(
        &mut self,
        parts: impl Iterator<Item = &Part>,
        damage: &mut Vec<Error>,
    ) -> Result<(), Error> {
        for part in parts {
            let key = (part.clone(), 0);
            if !self.good.contains(&key)
                && keep_damage(self.repository.get::<List>(part).await, damage)?.is_some()
            {
                self.good.insert(key);
                self.read.insert(part.path());
            }
        }
        Ok(())
    }

    pub(crate) async fn segments(
        &mut self,
        segments: impl Iterator<Item = &Segment>,
        damage: &mut Vec<Error>,
    ) -> Result<(), Error> {
        let key = |segment: &Segment| (segment.data.clone(), segment.messages);
        let unread: Vec<&Segment> = segments.filter(|segment| !self.good.contains(&key(segment))).collect();
        self.progress.expect(unread.iter().map(|segment| segment.messages).sum());
        let repository = self.repository;
        let reads = futures::stream::iter(unread)
            .map(async |segment| (segment, repository.segment(segment).await.map(drop)));
        let mut reads = reads.buffered(CONCURRENT_SEGMENTS);
        while let Some((segment, read)) = reads.next().await {
            if keep_damage(read, damage)?.is_some() {
                self.good.insert(key(segment));
                self.read.extend(segment.parts().map(Part::path));
            }
            self.progress.advance(segment.messages);
        }
        Ok(())
    }
}

/// Moves damage to the list. Other errors end the verification.
fn keep_damage<T>(result: Result<T, Error>, damage: &mut Vec<Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_unusable() => {
            damage.push(error);
            Ok(None)
        }
        other => other.map(Some),
    }
}
