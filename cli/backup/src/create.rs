//! `levee backup create`.

mod capture;
mod reading;
mod scrub;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::once;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::backup::{BackedUpResource, Contents, Report, ResourcesRequest, Verification};
use levee_protocol::api::{call, code};
use levee_protocol::graph::waves;
use levee_protocol::topic::partition_name;
use parking_lot::Mutex;

use self::capture::Capture;
use self::reading::Checks;
use crate::cluster::Api;
use crate::damage::{self, Findings};
use crate::flow::{Flow, Node};
use crate::format::{
    AccountEntry, BACKUPS, Checkpoint, Erasures, List, Manifest, OF_RESOURCES, PLAIN, PROGRESS, Part,
    Segment, StreamEntry, StreamIndex, family_name,
};
use crate::lock::{Lock, locked};
use crate::verify::{self, Verified, Which};
use crate::{CONCURRENT_STREAMS, Cluster, Error, Omission, Progress, Repository, Summary, loss};

/// A stream is read in full again when its segments hold this much, and less than a third of it is live.
const REWRITE_BYTES_MIN: u64 = 64 << 20;

/// What to back up.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Read everything again, and share nothing with earlier backups.
    pub full: bool,
    /// Streams to leave out, as `STREAM` or `ACCOUNT/STREAM`, and accounts, as `ACCOUNT/`.
    pub exclude: Vec<String>,
    /// Leave out the event gateway's resources.
    pub no_resources: bool,
    /// Verify the new backup, unless one was found intact within this time, and no damage since.
    pub verify_every: Option<Duration>,
}

struct Run<'a> {
    repository: &'a Repository,
    cluster: &'a Cluster,
    options: &'a Options,
    progress: &'a dyn Progress,
    /// The latest backup, or an empty one.
    previous: Manifest,
    /// The paths of the checkpoints that earlier runs have left.
    checkpoints: BTreeSet<String>,
    findings: Findings,
    has_given_up_standby: AtomicBool,
    /// The new indexes that list erasures.
    with_erasures: Mutex<HashSet<Part>>,
    checks: &'a Checks,
}

/// What this run has of one account.
#[derive(Default)]
struct AccountCuts {
    streams: BTreeMap<String, StreamEntry>,
    nodes: BTreeMap<String, Node>,
    /// Why a stream could not be read.
    failed: BTreeMap<String, String>,
}

/// Starts the cluster's count of the time without a good backup, if it has none. Called before anything that can fail, so
/// that backups which never succeed raise the alert too.
pub async fn announce(cluster: &Cluster, progress: &dyn Progress) {
    report(cluster, Report { is_complete: false }, progress).await;
}

/// Adds a backup to the repository. It is stored even if it has left something out.
pub async fn run(
    repository: &Repository,
    cluster: &Cluster,
    options: &Options,
    progress: &dyn Progress,
) -> Result<Summary, Error> {
    let checks = Checks::default();
    let created = locked(repository, "create", async |lock| {
        repository.write_marker().await?;
        repository.list_parts().await?;
        let findings = Findings::read(repository).await?;
        findings.paths().for_each(|path| repository.distrust(path));
        let checkpoints = repository.checkpoints().await?;
        let previous = latest(repository, progress).await?;
        let (has_given_up_standby, with_erasures) = (AtomicBool::new(false), Mutex::default());
        Run {
            repository,
            cluster,
            options,
            progress,
            previous,
            checkpoints,
            findings,
            has_given_up_standby,
            with_erasures,
            checks: &checks,
        }
        .back_up(lock)
        .await
    })
    .await;
    let is_complete = created.as_ref().is_ok_and(|summary| summary.left_out.is_empty());
    if is_complete {
        report(cluster, Report { is_complete: true }, progress).await;
    } else if let Some(damage) = checks.damage() {
        // The cluster would otherwise count on the last complete backup until that is too old.
        report_check(cluster, damage, progress).await;
    }
    let mut summary = created?;
    let is_due = match options.verify_every {
        Some(interval) => damage::is_verification_due(repository, summary.started.0, interval).await?,
        None => false,
    };
    if is_due {
        summary.verified = Some(verify_and_report(repository, cluster, &summary, progress).await?);
    } else if is_complete {
        // It has no part that is known to be damaged.
        report_check(cluster, Verification { started: summary.started, damaged: 0 }, progress).await;
    }
    Ok(summary)
}

async fn verify_and_report(
    repository: &Repository,
    cluster: &Cluster,
    backup: &Summary,
    progress: &dyn Progress,
) -> Result<Verified, Error> {
    let results = verify::run(repository, Which::One(Some(&backup.id)), progress).await?;
    let verified = results.into_iter().next().expect("one backup has one result");
    let verification = Verification { started: backup.started, damaged: verified.damage.len() as u64 };
    // Without the report the next backup is verified too, because the cluster may still show earlier damage.
    if report_check(cluster, verification, progress).await && verified.damage.is_empty() {
        damage::record_verified(repository, backup.started.0).await?;
    }
    Ok(verified)
}

/// Tells the cluster whether a backup is damaged. False if that has failed.
async fn report_check(cluster: &Cluster, verification: Verification, progress: &dyn Progress) -> bool {
    let Some(operator) = cluster.operator() else { return true };
    let reported = operator.call(call::backup_report_verified(verification)).await;
    reported
        .inspect_err(|error| {
            progress.note(&format!("the cluster has not got the result of the check: {error}"))
        })
        .is_ok()
}

async fn report(cluster: &Cluster, report: Report, progress: &dyn Progress) {
    if let Some(operator) = cluster.operator()
        && let Err(error) = operator.call(call::backup_report(&report)).await
        && report.is_complete
    {
        progress.note(&format!("levee_backup_age_seconds was not updated: {error}"));
    }
}

async fn latest(repository: &Repository, progress: &dyn Progress) -> Result<Manifest, Error> {
    for id in repository.ids().await?.iter().rev() {
        match repository.manifest(id).await {
            Err(error) if error.is_unusable() => {
                progress.note(&format!("{error}; using an earlier one as the base"))
            }
            read => return read,
        }
    }
    Ok(Manifest::default())
}

impl Run<'_> {
    async fn back_up(&self, lock: &Lock<'_>) -> Result<Summary, Error> {
        // Ids must ascend even if the clock has gone back.
        let started = crate::now().max(self.previous.started + 1_000_000);
        let scope = self.cluster.own.as_ref().filter(|own| !own.is_operator).map(|own| own.account.clone());
        let mut manifest = Manifest { started, scope: scope.unwrap_or_default(), ..Manifest::default() };
        let accounts = self.list_accounts(&mut manifest).await?;
        self.check_continuity(&manifest, &accounts)?;
        self.note_unused_exclusions(&accounts);
        let bases = self.load_checkpoints().await?;
        for contents in &accounts {
            let entry = self.account(contents, &bases, &mut manifest.left_out).await?;
            manifest.accounts.push(entry);
        }
        (manifest.finished, manifest.uploaded) = (crate::now().max(started), self.repository.uploaded());
        self.record_erasures(&manifest, lock).await?;
        self.check_new_parts().await?;
        lock.confirm().await?;
        self.repository.write(&format!("{BACKUPS}/{}", manifest.id()), &manifest).await?;
        let summary = self.summarize(&manifest).await?;

        let unfinished: BTreeSet<String> =
            manifest.left_out.iter().map(|one| self.checkpoint_path(&one.account, &one.stream)).collect();
        let mut finished = self.repository.objects(PROGRESS).await?;
        finished.retain(|found| !unfinished.contains(&found.name));
        self.repository.revoke_all(finished).await?;
        self.findings.revoke(self.repository, |path| self.repository.is_known(path)).await?;
        if let Ok(Some(loss)) = loss::between(self.repository, &self.previous, &manifest).await {
            let loss::Loss { description, last_good } = loss;
            self.progress
                .note(&format!("{description}; to get them back, restore with --backup {last_good}"));
        }
        Ok(summary)
    }

    /// Precedes the manifest, because the next backup takes what that lists for known.
    async fn record_erasures(&self, manifest: &Manifest, lock: &Lock<'_>) -> Result<(), Error> {
        let (repository, listing) = (self.repository, std::mem::take(&mut *self.with_erasures.lock()));
        let (before, is_damaged) = Erasures::read(repository).await?;
        let mut erasures = before.clone();
        for stream in
            erasures.learn(repository, &self.previous, manifest, |index| listing.contains(index)).await?
        {
            self.progress.note(&format!(
                "{stream}: it has had more erasures since the last backup than it lists, so a restore of an earlier backup \
                 may bring erased messages back; make a backup with --full, and prune the earlier ones"
            ));
        }
        if !erasures.entries.is_empty() {
            erasures
                .drop_unneeded(&repository.ids().await?.into_iter().next().unwrap_or_else(|| manifest.id()));
        }
        if is_damaged {
            self.progress.note("the record of erasures is damaged, and is collected from the backups again");
        }
        lock.confirm().await?;
        // Also if nothing has changed: every restore needs these objects, so they must not age into an archive or out of their lock.
        if is_damaged
            || repository.may_have_erasures()
            || !(before.entries.is_empty() && erasures.entries.is_empty())
        {
            erasures.write(repository).await
        } else {
            repository.set_format(PLAIN).await
        }
    }

    /// The contents of each account. One that can not be listed keeps its entry of the backup before.
    async fn list_accounts(&self, manifest: &mut Manifest) -> Result<Vec<Contents>, Error> {
        let names = match (&self.cluster.own, self.cluster.operator()) {
            (None, Some(system)) => {
                let listed = system.call(call::backup_accounts()).await?;
                manifest.cluster = listed.cluster;
                listed.accounts
            }
            (own, _) => own.iter().map(|own| own.account.clone()).collect(),
        };
        let mut accounts = Vec::new();
        for name in names.iter().filter(|name| !self.options.exclude.contains(&format!("{name}/"))) {
            match self.cluster.account(name).call(call::backup_contents()).await {
                Ok(contents)
                    if self.options.exclude.iter().any(|one| in_account(one, &contents) == Some("")) => {}
                Ok(contents) => {
                    manifest.cluster.clone_from(&contents.cluster);
                    accounts.push(contents);
                }
                Err(error) if error.ends_command() => return Err(error),
                Err(error) => {
                    manifest.left_out.push(Omission::new(name, "", error));
                    manifest.accounts.extend(self.previous.account(name).cloned());
                }
            }
        }
        Ok(accounts)
    }

    fn note_unused_exclusions(&self, accounts: &[Contents]) {
        for exclusion in self.options.exclude.iter().filter(|one| !one.ends_with('/')) {
            let is_used = |contents: &Contents| {
                contents.streams.iter().any(|stream| excludes(exclusion, contents, stream))
            };
            if !accounts.iter().any(is_used) {
                self.progress.note(&format!("--exclude {exclusion} matches no stream"));
            }
        }
    }

    /// Refuses a backup that would become the latest in place of one that holds something else. A restore would choose it,
    /// and a prune would delete the others.
    fn check_continuity(&self, manifest: &Manifest, accounts: &[Contents]) -> Result<(), Error> {
        let previous = &self.previous;
        if previous.started != 0 && previous.scope != manifest.scope {
            let of = |scope: &str| {
                if scope.is_empty() { "all accounts".to_owned() } else { format!("account {scope}") }
            };
            let (theirs, own) = (of(&previous.scope), of(&manifest.scope));
            return Err(Error::Refused(format!(
                "the backups at this URL are of {theirs}, and this user reaches {own}; use another URL"
            )));
        }
        // Any MQTT client makes a cluster create its streams.
        let is_telling = |stream: &str| !stream.starts_with("$MQTT_");
        let shares_stream = accounts.iter().any(|contents| {
            let known = previous.account(&contents.account);
            contents
                .streams
                .iter()
                .any(|name| is_telling(name) && known.is_some_and(|known| known.stream(name).is_some()))
        });
        if previous.cluster != manifest.cluster
            && !shares_stream
            && previous.streams().any(|one| is_telling(&one.name))
        {
            return Err(Error::Refused(
                "the backups at this URL are of another cluster, and this one has none of their streams; restore first, or use another URL"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// The usable checkpoints, by path.
    async fn load_checkpoints(&self) -> Result<BTreeMap<&str, StreamIndex>, Error> {
        let mut bases = BTreeMap::new();
        for path in &self.checkpoints {
            match self.repository.read::<Checkpoint>(path).await {
                Ok(Checkpoint { index, is_full }) if is_full || !self.options.full => {
                    if let Some(error) = self.flaw_of(&index).await? {
                        self.progress
                            .note(&format!("{error}; the unfinished backup of its stream is not continued"));
                    } else {
                        bases.insert(path.as_str(), index);
                    }
                }
                Ok(_) => {}
                Err(error) if error.is_unusable() => {}
                Err(error) => return Err(error),
            }
        }
        if self.options.full {
            self.repository.distrust_all();
        }
        Ok(bases)
    }

    async fn account(
        &self,
        contents: &Contents,
        checkpoints: &BTreeMap<&str, StreamIndex>,
        left_out: &mut Vec<Omission>,
    ) -> Result<AccountEntry, Error> {
        let (name, api) = (contents.account.as_str(), self.cluster.account(&contents.account));
        let previous = self.previous.account(name);
        // Before the streams, so that no trigger lacks its consumer.
        let (resources, part) = match self.resources(contents).await {
            Ok(resources) if resources.is_empty() => (resources, None),
            Ok(resources) => {
                let list = List { resources, ..List::default() };
                let part = self.repository.put_shared(&list).await?;
                self.note_used(once(&part));
                (list.resources, Some(part))
            }
            Err(error) if error.ends_command() => return Err(error),
            Err(error) => {
                left_out.push(Omission::new(name, "", format_args!("{OF_RESOURCES}: {error}")));
                (Vec::new(), previous.and_then(|previous| previous.resources.clone()))
            }
        };
        let is_excluded =
            |stream: &str| self.options.exclude.iter().any(|one| excludes(one, contents, stream));
        let streams: Vec<&str> =
            contents.streams.iter().map(String::as_str).filter(|one| !is_excluded(one)).collect();
        let mut cuts = AccountCuts::default();
        self.cut_all(name, &api, &streams, checkpoints, &mut cuts).await?;
        // A stream that has grown since it was listed would be restored without its new partitions.
        let added = added_partitions(&cuts, contents);
        let added: Vec<&str> = added.iter().map(String::as_str).filter(|one| !is_excluded(one)).collect();
        self.cut_all(name, &api, &added, checkpoints, &mut cuts).await?;
        let flow = Flow::of(&api.domain, &cuts.nodes, &resources);
        let fed = flow.levels().into_iter().filter(|(_, level)| *level > 0);
        for wave in waves(fed, |(_, level)| *level) {
            let again: Vec<&str> = wave.into_iter().map(|(name, _)| name).collect();
            self.cut_all(name, &api, &again, checkpoints, &mut cuts).await?;
        }
        for (stream, reason) in cuts.failed {
            left_out.push(Omission::new(name, &stream, reason));
            if let Some(earlier) = previous.and_then(|previous| previous.stream(&stream)) {
                cuts.streams.entry(stream).or_insert_with(|| earlier.clone());
            }
        }
        Ok(AccountEntry {
            name: name.to_owned(),
            streams: cuts.streams.into_values().collect(),
            resources: part,
            name_tag: contents.name_tag.clone(),
        })
    }

    /// An account's resources as of one moment.
    async fn resources(&self, contents: &Contents) -> Result<Vec<BackedUpResource>, Error> {
        if contents.resources == 0 || self.options.no_resources {
            return Ok(Vec::new());
        }
        let operator = self.cluster.operator().ok_or_else(|| {
            Error::Refused("only the system account may read them; use it, or pass --no-resources".to_owned())
        })?;
        let (mut resources, mut version) = (Vec::new(), None);
        // An account has at most 64 pages.
        for _ in 0..1024 {
            let request = ResourcesRequest { offset: resources.len() };
            let page = operator.call(call::backup_resources(&contents.account, &request)).await?;
            if *version.get_or_insert((page.total, page.revision)) != (page.total, page.revision) {
                (resources, version) = (Vec::new(), None);
                continue;
            }
            resources.extend(page.resources);
            if resources.len() >= page.total {
                return Ok(resources);
            }
        }
        Err(Error::Refused("they keep changing".to_owned()))
    }

    async fn cut_all(
        &self,
        account: &str,
        api: &Api,
        streams: &[&str],
        checkpoints: &BTreeMap<&str, StreamIndex>,
        cuts: &mut AccountCuts,
    ) -> Result<(), Error> {
        let captures = futures::stream::iter(streams).map(async |stream| {
            let checkpoint = self.checkpoint_path(account, stream);
            let previous = self.previous.account(account).and_then(|known| known.stream(stream));
            let index = match (cuts.streams.get(*stream), checkpoints.get(checkpoint.as_str())) {
                (Some(own), _) => self.repository.index(&own.index).await?,
                (None, Some(unfinished)) => unfinished.clone(),
                (None, None) => self.base(previous.filter(|_| !self.options.full)).await?,
            };
            let (repository, progress, state) =
                (self.repository, self.progress, Checkpoint { index, is_full: self.options.full });
            let has_given_up_standby = &self.has_given_up_standby;
            let capture =
                Capture { repository, api, progress, stream, checkpoint, state, has_given_up_standby };
            match self.store(capture).await {
                Err(error) if error.ends_command() => Err(error),
                captured => Ok(((*stream).to_owned(), captured)),
            }
        });
        // With a low limit, each of several cuts would wait so long for its turn that the server ends it.
        let is_slow = self.repository.throttle.bytes_per_second.is_some_and(|rate| rate.get() < 1 << 20);
        let captured: Vec<_> =
            captures.buffer_unordered(if is_slow { 1 } else { CONCURRENT_STREAMS }).try_collect().await?;
        for (stream, captured) in captured {
            match captured {
                Ok(Some((entry, node))) => {
                    cuts.nodes.insert(stream.clone(), node);
                    cuts.streams.insert(stream, entry);
                }
                Ok(None) => drop(cuts.streams.remove(&stream)),
                Err(error) => drop(cuts.failed.insert(stream, error.to_string())),
            }
        }
        Ok(())
    }

    /// `None` if there is nothing to keep: the stream was deleted, or is a standby that has never reached its origin.
    async fn store(&self, capture: Capture<'_>) -> Result<Option<(StreamEntry, Node)>, Error> {
        let name = capture.stream.to_owned();
        let index = match capture.run().await {
            Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => return Ok(None),
            Ok(index) if index.head.config.is_empty() => return Ok(None),
            index => index?,
        };
        let (messages, bytes, config) = (index.head.messages, index.head.bytes, index.config()?);
        let entry = StreamEntry { name, index: self.repository.put_shared(&index).await?, messages, bytes };
        self.note_used(index.parts().chain([&entry.index]));
        self.with_erasures.lock().extend(index.erasures.is_some().then(|| entry.index.clone()));
        Ok(Some((entry, Node { config, dead_letters: index.dead_letters })))
    }

    /// The index of an earlier backup, or an empty one if that is of no use.
    async fn base(&self, entry: Option<&StreamEntry>) -> Result<StreamIndex, Error> {
        let Some(entry) = entry else { return Ok(StreamIndex::default()) };
        let flaw = match self.repository.index(&entry.index).await {
            Ok(index) if is_mostly_dead(&index.segments) => return Ok(StreamIndex::default()),
            Ok(index) => match self.flaw_of(&index).await? {
                Some(flaw) => flaw,
                None => return Ok(index),
            },
            Err(error) if error.is_unusable() => error,
            Err(error) => return Err(error),
        };
        self.progress.note(&format!("{flaw}; stream {} is read in full", entry.name));
        self.note_flaw(&flaw).await?;
        Ok(StreamIndex::default())
    }

    fn checkpoint_path(&self, account: &str, stream: &str) -> String {
        format!(
            "{PROGRESS}/{}",
            self.repository.key.name_of("progress", format!("{account}/{stream}").as_bytes())
        )
    }
}

/// The name of a partitioned stream excludes its partitions.
fn excludes(exclusion: &str, contents: &Contents, stream: &str) -> bool {
    let is_named = |name: &str| exclusion == name || in_account(exclusion, contents) == Some(name);
    let whole = family_name(stream);
    is_named(stream) || (is_named(whole) && !contents.streams.iter().any(|one| one == whole))
}

/// What follows `ACCOUNT/` in an exclusion, if that is this account's name or the one in its JWT.
fn in_account<'a>(exclusion: &'a str, contents: &Contents) -> Option<&'a str> {
    let (account, rest) = exclusion.split_once('/')?;
    (!account.is_empty() && (account == contents.account || account == contents.name_tag)).then_some(rest)
}

/// The partitions that the configurations in the cuts imply, and that were not listed.
fn added_partitions(cuts: &AccountCuts, contents: &Contents) -> BTreeSet<String> {
    let partitions = cuts.nodes.values().filter_map(|node| node.config.partition());
    let counts: BTreeSet<(&str, u32)> = partitions.map(|one| (one.stream, one.count)).collect();
    let listed: BTreeSet<&String> = contents.streams.iter().collect();
    let implied = counts
        .into_iter()
        .flat_map(|(stream, count)| (0..count).map(move |index| partition_name(stream, index)));
    implied.filter(|name| !listed.contains(name)).collect()
}

/// Whether removed messages fill most of the segments. Reading the rest again then costs less than the changes did.
fn is_mostly_dead(segments: &[Segment]) -> bool {
    let stored: u64 = segments.iter().map(|segment| segment.data.bytes).sum();
    let live: u64 =
        segments.iter().map(|segment| segment.data.bytes * segment.messages / segment.stored.max(1)).sum();
    stored >= REWRITE_BYTES_MIN && live < stored / 3
}
