//! Which messages and which state the backups have of a stream.
//!
//! For a point in time, the state is that of the *base*: the last backup before it from which the stream's history of that time
//! continues. Later backups add what they have of that history, up to the time. Starting from a later backup instead would
//! repeat the purge or the overwrite that the operator wants to undo. What was removed between the base and the time is then
//! [taken out](super::removals) again.

use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::feed::{Lineage, Runs};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::PartitionName;
use tokio::sync::OnceCell;

use super::removals::Evidence;
use super::saved::{Backups, Piece, Saved};
use super::{Options, histories};
use crate::damage::Findings;
use crate::error::usable;
use crate::format::{self, Manifest, StreamEntry, StreamIndex};
use crate::{Error, Repository, loss};

/// The ways to go on without a manifest: the chosen one, one that has the state at the time, and one that stands in for that.
const WITHOUT_CHOSEN: &str = "to go on without it, name another backup with --backup";
const WITHOUT_NEEDED: &str = "to go on without it, name another backup with --backup, and leave out --until";
pub(super) const WITHOUT_LATER: &str = "to go on without it, name the backup before it with --backup";

/// The backups that a restore reads.
pub(super) struct Point {
    /// Oldest first. There are several only for a point in time.
    pub(super) manifests: Vec<Manifest>,
    pub(super) until: Option<i64>,
    skips_damaged: bool,
    /// The ids of the backups before those, oldest first. They are read only for a stream that has gone back beyond the first.
    earlier: Vec<(String, OnceCell<Manifest>)>,
    /// Likewise the backups after them. They are read only for a stream that the last one lacks, or that is damaged.
    pub(super) later: Vec<(String, OnceCell<Manifest>)>,
    /// Only for a point in time.
    findings: Findings,
}

/// A stream's entry in one backup.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    /// The backup's position in [`Point::manifests`], or a higher number for a later one.
    pub(super) backup: usize,
    pub(super) manifest: &'a Manifest,
    pub(super) stream: &'a StreamEntry,
}

/// A stream in one backup.
struct Cut {
    name: String,
    index: StreamIndex,
    /// The backup's position in [`Point::manifests`]; 0 for an earlier one, and the last for a later one.
    backup: usize,
    /// The backup's id.
    id: String,
    /// When the backup ended.
    finished: i64,
}

impl Point {
    /// With a time, `--backup` names the latest backup that may be used.
    pub(super) async fn find(repository: &Repository, options: &Options) -> Result<Self, Error> {
        let (until, skips_damaged) = (options.until.map(|until| until.0), options.skip_damaged);
        let latest = repository.choose(options.backup.as_deref()).await?;
        let Some(until) = until else {
            let manifests =
                vec![repository.manifest(&latest).await.map_err(|error| error.advising(WITHOUT_CHOSEN))?];
            return Ok(Self {
                manifests,
                until,
                skips_damaged,
                earlier: Vec::new(),
                later: Vec::new(),
                findings: Findings::default(),
            });
        };
        let mut ids = repository.ids().await?;
        ids.retain(|id| *id <= latest);
        // Up to the first that began after the time, and back to the last that ended before it.
        let later = ids.split_off(ids.len().min(ids.partition_point(|id| *id <= format::id_at(until)) + 1));
        let mut manifests = Vec::new();
        while manifests.first().is_none_or(|first: &Manifest| first.finished > until)
            && let Some(id) = ids.pop()
        {
            manifests
                .insert(0, repository.manifest(&id).await.map_err(|error| error.advising(WITHOUT_NEEDED))?);
        }
        // Otherwise the messages since that backup would seem to be restored, and `--overwrite` would delete them.
        if let Some(last) = manifests.last().filter(|last| last.finished < until) {
            return Err(Error::Refused(format!(
                "backup {} ended at {}, before that time; make another backup first to get the messages since then, or leave out --until",
                last.id(),
                Timestamp(last.finished)
            )));
        }
        // Their streams and those of the new cluster never existed together.
        let replaced = loss::replaced_by(repository, &manifests, until).await?;
        ids.extend(manifests.drain(..replaced).map(|manifest| manifest.id()));
        let unread = |ids: Vec<String>| ids.into_iter().map(|id| (id, OnceCell::new())).collect();
        let findings = Findings::read(repository).await?;
        Ok(Self {
            manifests,
            until: Some(until),
            skips_damaged,
            earlier: unread(ids),
            later: unread(later),
            findings,
        })
    }

    /// The backup that gives the state, unless a stream has gone back beyond it.
    pub(super) fn first(&self) -> &Manifest {
        &self.manifests[0]
    }

    /// The moment that the restore goes back to. It marks the lineage of each restored stream.
    pub(super) fn time(&self) -> i64 {
        self.until.unwrap_or_else(|| self.first().finished)
    }

    /// Whether the backup has read this stream after the time.
    pub(super) fn is_after_time(&self, account: &str, entry: &Entry<'_>) -> bool {
        self.until.is_some_and(|until| entry.manifest.started >= until)
            && !entry.manifest.has_missed(account, &entry.stream.name)
    }

    /// A stream from its entries. `None` if it did not exist at the time.
    pub(super) async fn stream(
        &self,
        repository: &Repository,
        account: &str,
        entries: &[Entry<'_>],
    ) -> Result<Option<Saved>, Error> {
        let (until, mut cuts) = (self.until.unwrap_or(i64::MAX), Vec::new());
        let mut after_time = Vec::new();
        for entry in entries {
            let backup = entry.backup.min(self.manifests.len() - 1);
            let mut cut = Cut::read(repository, entry.stream, backup, entry.manifest).await?;
            histories::drop_late_forks(&mut cut.index.head, until);
            // A stream that was created again since says nothing of the backup that this one stands in for.
            if backup == entry.backup || cut.index.head.lineage.born <= until {
                after_time.extend(self.is_after_time(account, entry).then(|| cut.id.clone()));
                cuts.push(cut);
            }
        }
        let Some((shown, lineage)) =
            histories::current_at(cuts.iter().map(|cut| &cut.index.head.lineage), until)
        else {
            return Ok(None);
        };
        let (shown_in, last) = (cuts[shown].id.clone(), cuts.last().map_or(0, |cut| cut.backup));
        let replacing = (shown > 0).then_some(cuts[shown].backup);
        cuts.retain(|cut| histories::is_of(&cut.index.head, &lineage));
        keep_one_store(&mut cuts, &lineage, until);

        let shows_time = cuts.iter().any(|cut| {
            after_time.contains(&cut.id) && histories::lasts_until(&cut.index.head.lineage, &lineage, until)
        });

        // A stream that has never forked has no state that its first backup here would lack.
        let has_base = lineage.promotions.is_empty()
            || (cuts[0].finished <= until && cuts[0].is_base_of(&lineage))
            || self.prepend_base(repository, account, &lineage, &mut cuts).await?;
        let state = if has_base { 0 } else { cuts.iter().position(|cut| cut.id == shown_in).unwrap_or(0) };
        let backups = Backups {
            id: cuts[state].id.clone(),
            is_base: has_base && cuts[state].finished <= until,
            end_early: self.until.is_some() && !shows_time,
            is_outdated: self.until.is_none() && self.first().has_missed(account, &cuts[state].name),
            state: cuts[state].backup,
            last,
            replacing,
        };
        let uncommitted = uncommitted(repository, &cuts, &lineage).await?;
        let intact = self.intact_after(repository, account, &lineage, &cuts).await?;
        let sources = cuts.iter().chain(&intact).map(|cut| &cut.index);
        let sources: Vec<_> =
            sources.map(|index| (index, histories::shared_seq(&index.head, &lineage))).collect();
        let starting_at = async |start: usize| {
            let mut saved = combine(&cuts[state], &cuts[start..], &lineage, &uncommitted, &backups)?;
            saved.replace_damaged(repository, &sources, self.skips_damaged).await?;
            if self.skips_damaged {
                saved.skip_damaged(repository).await?;
            }
            let mut from = 1;
            for Cut { index, .. } in &cuts[start..] {
                let to = histories::shared_seq(&index.head, &lineage);
                saved.leave_out_purged(repository, index, from..=to).await?;
                from = from.max(to + 1);
            }
            saved.count(repository).await.map(|()| saved)
        };
        let mut saved = starting_at(state).await?;
        // The base is pruned, or the stream went back beyond all backups. Each has only a part of the messages then.
        for start in 0..state {
            let other = starting_at(start).await?;
            if other.messages > saved.messages {
                saved = other;
            }
        }
        // A promotion between that backup and the time has changed its role.
        let mut heads = cuts[state..].iter().map(|cut| &cut.index.head);
        if let Some(head) = heads.find(|head| head.lineage.history().descends_from(&lineage.history())) {
            saved.cut.head.origin_site.clone_from(&head.origin_site);
        }
        saved.end_at_time(repository, until).await?;
        cuts[state + 1..].iter().try_for_each(|cut| saved.note_changes(&cut.index))?;
        if saved.messages > 0 {
            for cut in &cuts {
                saved.raise_limits(&cut.index.config()?);
            }
            for cut in &cuts[state..] {
                saved.note_held(repository, &cut.index).await?;
            }
            if let [base, later @ ..] = &cuts[state..]
                && !later.is_empty()
            {
                saved.apply_removals(repository, &evidence(base, later, &lineage, until)?).await?;
            }
        }
        Ok(Some(saved))
    }

    /// If the last of `cuts` has known damage: the first cut of this history without any in the later backups.
    async fn intact_after(
        &self,
        repository: &Repository,
        account: &str,
        lineage: &Lineage,
        cuts: &[Cut],
    ) -> Result<Option<Cut>, Error> {
        let is_intact = |cut: &Cut| self.findings.check(cut.index.parts()).is_ok();
        let Some(last) = cuts.last().filter(|last| !is_intact(last)) else { return Ok(None) };
        for (id, manifest) in &self.later {
            let manifest = match manifest.get_or_try_init(|| repository.manifest(id)).await {
                // Any whole copy will do. But `--skip-damaged` would give up messages that this backup may have.
                Err(error) if error.is_unusable() && !self.skips_damaged => continue,
                read => read.map_err(|error| error.advising(WITHOUT_LATER))?,
            };
            let Some(entry) = manifest.account(account).and_then(|streams| streams.stream(&last.name)) else {
                continue;
            };
            let Some(cut) = usable(Cut::read(repository, entry, last.backup, manifest).await)? else {
                continue;
            };
            if is_intact(&cut) {
                let is_same = histories::is_of(&cut.index.head, lineage)
                    && cut.index.head.lineage.history().id() == lineage.history().id()
                    && cuts.iter().all(|earlier| earlier.replaced_at(&cut, lineage).is_none());
                return Ok(is_same.then_some(cut));
            }
        }
        Ok(None)
    }

    /// Puts the cuts of the earlier backups in front, from the base on. False if they have no base.
    async fn prepend_base(
        &self,
        repository: &Repository,
        account: &str,
        lineage: &Lineage,
        cuts: &mut Vec<Cut>,
    ) -> Result<bool, Error> {
        let (name, mut found) = (cuts[0].name.clone(), Vec::new());
        let before_split = PartitionName::parse(&name).filter(|own| own.index == 0).map(|own| own.stream);
        for (id, manifest) in self.earlier.iter().rev() {
            let read = manifest.get_or_try_init(|| repository.manifest(id)).await;
            let manifest = read.map_err(|error| error.advising(WITHOUT_NEEDED))?;
            if manifest.finished < lineage.born {
                break;
            }
            let Some(streams) = manifest.account(account) else { continue };
            let Some(entry) = streams.stream(&name).or_else(|| streams.stream(before_split?)) else {
                continue;
            };
            let cut = Cut::read(repository, entry, 0, manifest).await?;
            if !histories::is_of(&cut.index.head, lineage)
                || cuts.iter().chain(&found).any(|later| cut.replaced_at(later, lineage).is_some())
            {
                continue;
            }
            let is_base = cut.is_base_of(lineage);
            found.push(cut);
            if is_base {
                cuts.splice(..0, found.into_iter().rev());
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Cut {
    async fn read(
        repository: &Repository,
        entry: &StreamEntry,
        backup: usize,
        manifest: &Manifest,
    ) -> Result<Self, Error> {
        let index = repository.index(&entry.index).await?;
        Ok(Self { name: entry.name.clone(), index, backup, id: manifest.id(), finished: manifest.finished })
    }

    fn is_base_of(&self, lineage: &Lineage) -> bool {
        histories::continues_from(&self.index.head, self.finished, lineage)
    }

    /// If a later cut has other messages under its sequences, as after a start from an older disk: when those began.
    fn replaced_at(&self, later: &Self, lineage: &Lineage) -> Option<i64> {
        let (own, other) = (&self.index.head, &later.index.head);
        let last_seq = histories::shared_seq(own, lineage).min(histories::shared_seq(other, lineage));
        let terms = Terms::among(&other.sources);
        let shared = Terms::among(&own.sources).divergence(&terms, last_seq)?;
        Some(terms.of(shared + 1).map_or(0, |term| term.at).max(self.finished.saturating_add(1)))
    }
}

/// Keeps the cuts of the store that was in use at `until`. Those of two stores would add up to a stream that never existed.
fn keep_one_store(cuts: &mut Vec<Cut>, lineage: &Lineage, until: i64) {
    for cut in std::mem::take(cuts) {
        if cuts.iter().filter_map(|earlier| earlier.replaced_at(&cut, lineage)).all(|time| time <= until) {
            cuts.retain(|earlier| earlier.replaced_at(&cut, lineage).is_none());
            cuts.push(cut);
        }
    }
}

/// What the cuts after the base show of the removals up to the time.
fn evidence<'a>(
    base: &'a Cut,
    later: &'a [Cut],
    lineage: &Lineage,
    until: i64,
) -> Result<Evidence<'a>, Error> {
    let after = later
        .iter()
        .rfind(|cut| cut.finished > until && histories::lasts_until(&cut.index.head.lineage, lineage, until));
    let log = after.and_then(|cut| cut.index.removals.as_ref());
    let history = |cut: &Cut| cut.index.head.lineage.history().id();
    let is_complete = after.is_some_and(|after| history(after) == history(base))
        && log.zip(base.index.removals.as_ref()).is_some_and(|(log, earlier)| log.continues(earlier));
    let mut rolls_up = false;
    for cut in later.iter().chain([base]) {
        let config = cut.index.config()?;
        rolls_up |= config.allow_rollup_hdrs && !config.deny_purge;
    }
    Ok(Evidence {
        after: after.map(|cut| (&cut.index, histories::shared_seq(&cut.index.head, lineage))),
        removals: log
            .into_iter()
            .flat_map(|log| &log.entries)
            .filter(|removal| removal.at <= until)
            .collect(),
        is_complete,
        rolls_up,
        until: Timestamp(until),
    })
}

/// The messages that belong to an open transaction in one of the cuts, and that no other has as committed.
async fn uncommitted(repository: &Repository, cuts: &[Cut], lineage: &Lineage) -> Result<Runs, Error> {
    let shared = |index: &StreamIndex, runs: &Runs| {
        format::within(runs, 0, histories::shared_seq(&index.head, lineage))
    };
    let in_each: Vec<Runs> = cuts
        .iter()
        .map(|Cut { index, .. }| {
            index.head.uncommitted.as_ref().map(|open| shared(index, open)).unwrap_or_default()
        })
        .collect();
    let mut uncommitted: Runs = in_each.iter().flat_map(Runs::iter).collect();
    for (Cut { index, .. }, open) in cuts.iter().zip(&in_each) {
        for segment in &index.segments {
            if !format::within(&uncommitted, segment.first, segment.last).is_empty() {
                let committed = shared(index, &repository.live(segment).await?).without(open);
                uncommitted = uncommitted.without(&committed);
            }
        }
    }
    Ok(uncommitted)
}

/// A stream with this lineage. Each of `cuts` adds the messages of its history that lie behind those of the one before.
fn combine(
    state: &Cut,
    cuts: &[Cut],
    lineage: &Lineage,
    uncommitted: &Runs,
    backups: &Backups,
) -> Result<Saved, Error> {
    let (mut pieces, mut last_seq, mut terms) = (Vec::new(), 0, Terms::default());
    for Cut { index, .. } in cuts {
        let (from, to) = (last_seq + 1, histories::shared_seq(&index.head, lineage));
        let added = index.segments.iter().filter(|segment| segment.first.max(from) <= segment.last.min(to));
        pieces.extend(added.map(|segment| {
            let uncommitted = format::within(uncommitted, segment.first, segment.last);
            Piece { segment: segment.clone(), from, to, uncommitted, ..Piece::default() }
        }));
        if to > last_seq {
            (last_seq, terms) = (to, Terms::among(&index.head.sources));
        }
    }
    let mut cut = StreamIndex { segments: Vec::new(), removals: None, erasures: None, ..state.index.clone() };
    cut.head.lineage = lineage.clone();
    // The messages end with the last cut.
    cut.head.transactions = cuts.iter().rev().find_map(|cut| cut.index.head.transactions.clone());
    let mut config = cut.config()?;
    // A standby's configuration has its origin's name.
    config.name.clone_from(&state.name);
    // Earlier releases let a stream keep it if it was promoted during its restore.
    config.metadata.remove(RESTORING_KEY);
    let fullest = cuts.iter().map(|cut| &cut.index.head).max_by_key(|head| head.messages);
    let message_bytes = fullest.map_or(0, |head| head.bytes / head.messages.max(1));
    Ok(Saved {
        cut,
        config,
        pieces,
        last_seq,
        terms,
        message_bytes,
        erasures: cuts.first().map(|cut| cut.index.erasures().to_vec()).unwrap_or_default(),
        backups: backups.clone(),
        ..Saved::default()
    })
}
