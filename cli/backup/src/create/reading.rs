//! Checks that a new backup can be read, without downloading it, and finds out how the bucket keeps it
//! (broker/design/backups.md).

use std::collections::BTreeMap;
use std::time::SystemTime;

use levee_protocol::api::backup::Verification;
use levee_protocol::time::Timestamp;
use levee_tier::Retention;
use parking_lot::Mutex;

use super::Run;
use crate::format::{BACKUPS, Manifest, Part, Segment, StreamIndex};
use crate::key::{EMPTY_OBJECT_BYTES, random};
use crate::{Error, Summary, damage};

/// The shared parts of which a backup reads the first bytes. The streams get equal shares of them.
const PROBES: usize = 1024;
const PROBES_PER_STREAM_MIN: usize = 4;

/// What the checks of one run have seen.
#[derive(Default)]
pub(super) struct Checks(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// The backup before, and how many of its streams can not be read.
    damage: Option<Verification>,
    /// The oldest part that the new backup shares. Its lock ends first, and a lifecycle rule deletes it first.
    oldest: Option<(SystemTime, Part)>,
    /// The largest part that this run has stored. Rules of a bucket spare small objects.
    largest: Option<Part>,
}

impl Checks {
    /// What is wrong with the backup before, if anything.
    pub(super) fn damage(&self) -> Option<Verification> {
        self.0.lock().damage.clone()
    }
}

impl Run<'_> {
    /// Why a new backup must not share these segments, if it must not. The findings and the listing cover all of them, and reads
    /// a sample.
    pub(super) async fn flaw_of(&self, index: &StreamIndex) -> Result<Option<Error>, Error> {
        let parts = || index.segments.iter().flat_map(Segment::parts);
        let checked = async {
            self.findings.check(parts())?;
            self.repository.check_listed(parts())?;
            let share = (PROBES / self.previous.streams().count().max(1)).max(PROBES_PER_STREAM_MIN);
            self.repository.probe_all(sample(parts().collect(), share, usize::from_le_bytes(random()))).await
        };
        match checked.await {
            Err(error) if error.is_unusable() => Ok(Some(error)),
            checked => checked.map(|()| None),
        }
    }

    /// Records that the backup before needs an object that can not be read. That also makes a verification due, which finds what the
    /// samples have missed.
    pub(super) async fn note_flaw(&self, flaw: &Error) -> Result<(), Error> {
        let Some((path, reason)) = flaw.unusable_object() else { return Ok(()) };
        self.repository.distrust(path);
        let first = Verification { started: Timestamp(self.previous.started), damaged: 0 };
        self.checks.0.lock().damage.get_or_insert(first).damaged += 1;
        // A part that is named after its content may be stored again, and this run withdraws only the findings that it has read.
        let is_new = !self.findings.paths().any(|known| known == path)
            && !self.previous.streams().any(|stream| stream.index.path() == path);
        let findings = is_new.then(|| (path.to_owned(), reason.to_owned()));
        damage::record(self.repository, &BTreeMap::from_iter(findings)).await
    }

    /// Takes note of parts that the new backup needs.
    pub(super) fn note_used<'a>(&self, parts: impl Iterator<Item = &'a Part>) {
        let mut seen = self.checks.0.lock();
        for part in parts {
            match self.repository.stored_at(part) {
                Some(at) if seen.oldest.as_ref().is_none_or(|(oldest, _)| at < *oldest) => {
                    seen.oldest = Some((at, part.clone()));
                }
                None if seen.largest.as_ref().is_none_or(|largest| part.bytes > largest.bytes) => {
                    seen.largest = Some(part.clone());
                }
                Some(_) | None => {}
            }
        }
    }

    /// Fails if the store accepts parts that it does not return. Storing them again would not help.
    pub(super) async fn check_new_parts(&self) -> Result<(), Error> {
        let largest = self.checks.0.lock().largest.clone();
        self.repository.probe_all(Vec::from_iter(&largest)).await.map_err(|error| {
            match error.unusable_object() {
                Some((path, reason)) => Error::StoreRefused(format!(
                    "the store does not return {path}, which it has just accepted: {reason}"
                )),
                None => error,
            }
        })
    }

    /// The result for a backup that is stored. Fails if its manifest can not be read.
    pub(super) async fn summarize(&self, manifest: &Manifest) -> Result<Summary, Error> {
        let newest =
            self.repository.probe(&format!("{BACKUPS}/{}", manifest.id()), EMPTY_OBJECT_BYTES).await?;
        let part = {
            let seen = self.checks.0.lock();
            seen.oldest.as_ref().map(|(_, part)| part).or(seen.largest.as_ref()).cloned()
        };
        let oldest = match part {
            Some(part) => self.repository.probe(&part.path(), part.bytes).await?,
            None => newest.clone(),
        };
        let earlier = self.checks.damage().map(|_| {
            format!(
                "backup {} needs objects that can not be read, so this one does not share them; \
                 `levee backup verify --all` shows which backups are affected",
                self.previous.id()
            )
        });
        let lock =
            lock_warning(&oldest, &newest, self.repository.seems_locked(), Timestamp(manifest.finished));
        let expiry = oldest.expires.as_ref().map(|date| {
            format!(
                "a lifecycle rule of the bucket deletes a part of this backup on {date}; remove that rule"
            )
        });
        let warnings = [earlier, lock, expiry].into_iter().flatten().collect();
        // The bucket's retention may have been shortened or removed since the oldest part was stored.
        Ok(Summary {
            locked_until: oldest.locked_until.min(newest.locked_until),
            warnings,
            ..manifest.summary()
        })
    }
}

/// Up to `count` parts: the first, which is likely to be the oldest, and others at equal distances from a random one.
fn sample<T: Copy>(parts: Vec<T>, count: usize, random: usize) -> Vec<T> {
    let Some((first, rest)) = parts.split_first().filter(|_| parts.len() > count) else { return parts };
    let others =
        (0..count - 1).map(|at| rest[(random % rest.len() + at * rest.len() / (count - 1)) % rest.len()]);
    std::iter::once(*first).chain(others).collect()
}

/// Why Object Lock may not protect all of a backup, given its oldest and its newest object.
fn lock_warning(
    oldest: &Retention,
    newest: &Retention,
    seems_locked: bool,
    now: Timestamp,
) -> Option<String> {
    let remedy = "`levee backup create --full` stores and locks all of it anew";
    match (oldest.locked_until, newest.locked_until) {
        (Some(until), _) if until <= now => {
            Some(format!("this backup needs parts whose Object Lock ended at {until}; {remedy}"))
        }
        (None, Some(_)) => Some(format!("this backup needs parts that have no Object Lock; {remedy}")),
        (Some(_), None) => Some(
            "the new objects of this backup have no Object Lock; give the bucket a default retention again".to_owned(),
        ),
        (None, None) if seems_locked => Some(
            "the bucket seems to have Object Lock, but does not show whether this backup's older parts are still locked; \
             allow s3:GetObjectRetention"
                .to_owned(),
        ),
        (Some(_), Some(_)) | (None, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_sample_has_the_first_part_and_reaches_each_other_one() {
        let samples = Vec::from_iter((0..9).map(|random| sample((0..10).collect(), 4, usize::MAX - random)));

        assert!(samples.iter().all(|one| one[0] == 0 && BTreeSet::from_iter(one).len() == 4), "{samples:?}");
        assert_eq!(BTreeSet::from_iter(samples.concat()).len(), 10);
        assert_eq!(sample(vec![1, 2], 4, 7), [1, 2]);
    }
}
