//! `levee backup verify`: reads and authenticates everything that a restore would read.

use std::collections::HashSet;

use futures::StreamExt as _;
use serde::Serialize;

use crate::format::{List, Part, Segment, StreamEntry};
use crate::{Error, NameTags, Omission, Progress, Repository};

const CONCURRENT_SEGMENTS: usize = 4;

/// The result for one backup.
#[derive(Debug, Serialize)]
pub struct Verified {
    /// Its id.
    pub id: String,
    /// Each bad part, with the stream that needs it.
    pub damage: Vec<Omission>,
    /// What the backup left out when it was made.
    pub left_out: Vec<Omission>,
    /// What its accounts are called.
    #[serde(skip_serializing_if = "NameTags::is_empty")]
    pub name_tags: NameTags,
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
}

/// Verifies backups, oldest first.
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
    for id in ids {
        let mut verified =
            Verified { id, damage: Vec::new(), left_out: Vec::new(), name_tags: NameTags::new() };
        let mut damage = Vec::new();
        let manifest = keep_damage(repository.manifest(&verified.id).await, &mut damage)?.unwrap_or_default();
        verified.damage.extend(damage.drain(..).map(|error| Omission::new("", "", error)));
        for account in &manifest.accounts {
            verifier.lists(account.resources.iter(), &mut damage).await?;
            verified.damage.extend(damage.drain(..).map(|error| Omission::new(&account.name, "", error)));
            for stream in &account.streams {
                verifier.stream(stream, &mut damage).await?;
                verified
                    .damage
                    .extend(damage.drain(..).map(|error| Omission::new(&account.name, &stream.name, error)));
            }
        }
        results.push(Verified { name_tags: manifest.name_tags(), left_out: manifest.left_out, ..verified });
    }
    Ok(results)
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(repository: &'a Repository, progress: &'a dyn Progress) -> Self {
        Self { repository, progress, good: HashSet::new() }
    }

    async fn stream(&mut self, entry: &StreamEntry, damage: &mut Vec<Error>) -> Result<(), Error> {
        let Some(index) = keep_damage(self.repository.index(&entry.index).await, damage)? else {
            return Ok(());
        };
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
            self.good.extend(keep_damage(read, damage)?.map(|()| key(segment)));
            self.progress.advance(segment.messages);
        }
        Ok(())
    }
}

/// Moves damage to the list. Other errors end the verification.
fn keep_damage<T>(result: Result<T, Error>, damage: &mut Vec<Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error @ Error::Damaged { .. }) => {
            damage.push(error);
            Ok(None)
        }
        other => other.map(Some),
    }
}
