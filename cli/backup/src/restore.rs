//! `levee backup restore` (broker/design/backups.md).
//!
//! | step | modules |
//! |---|---|
//! | read what the backups have | `point`, `histories`, `partitions`, `saved`, `removals`, `erased`, `salvage` |
//! | read what the cluster has | `target`, `discards` |
//! | decide, without I/O | `plan` |
//! | carry it out, once all accounts are planned | `execute`, `stream`, `import`, `bucket`, `readers`, `watchers`, `resources` |
//! | or, with `--merge`, add to the streams that exist | `merge` |
//! | sum up | `report` |

mod bucket;
mod discards;
mod erased;
mod execute;
mod held;
pub(crate) mod histories;
mod import;
mod merge;
mod partitions;
mod passed;
mod plan;
mod point;
mod readers;
mod removals;
mod report;
mod resources;
mod salvage;
mod saved;
mod stream;
mod target;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::backup::BackedUpResource;
use levee_protocol::ids::StreamName;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{PartitionName, partition_name};

use self::bucket::Renaming;
use self::plan::{Plan, Request};
use self::point::Point;
pub use self::report::{Action, Outcome, Planned, Report, Restored};
use self::saved::Saved;
use self::target::{Capacity, Target};
use crate::cluster::Api;
use crate::format::{Erasures, family_name};
use crate::repository::CONCURRENT_REQUESTS;
use crate::{CONCURRENT_STREAMS, Cluster, Error, NameTags, Omission, Progress, Repository, loss};

/// What to restore, and how.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The id of the backup. Default: the latest.
    pub backup: Option<String>,
    /// Leave out the messages after this time.
    pub until: Option<Timestamp>,
    /// The only account to restore.
    pub account: Option<String>,
    /// The only streams to restore. Empty for all.
    pub streams: Vec<String>,
    /// Another name for the one stream.
    pub rename: Option<String>,
    /// Replace streams and resources that exist.
    pub overwrite: bool,
    /// Add what purges and deletes have removed from the streams, instead of replacing them.
    pub merge: bool,
    /// The filters of the only subjects to merge. Empty for all.
    pub subjects: Vec<String>,
    /// Also merge the values and jobs that are in doubt.
    pub force: bool,
    /// Restore standbys and fenced streams as origins.
    pub promote: bool,
    /// The replicas of each stream. Default: as many as it had.
    pub replicas: Option<i32>,
    /// Drop the tags that place streams and their leaders.
    pub no_placement: bool,
    /// Leave out the event gateway's resources.
    pub no_resources: bool,
    /// Delete the streams that are replaced before the new ones are filled.
    pub delete_first: bool,
    /// Continue with the sequences after the backup, which clients may have seen. A mirror and a copy always do.
    pub no_gap: bool,
    /// Restore a stream without its damaged parts, instead of leaving it out.
    pub skip_damaged: bool,
    /// Accept the plan's questions.
    pub yes: bool,
    /// Return the plan, and change nothing.
    pub dry_run: bool,
}

struct Run<'a> {
    repository: &'a Repository,
    cluster: &'a Cluster,
    options: &'a Options,
    progress: &'a dyn Progress,
    point: Point,
    erasures: Erasures,
    /// The largest request that the cluster takes. Known once the plan is accepted.
    payload_max: usize,
}

/// One account of the backup, planned.
struct Account {
    name: String,
    api: Api,
    plan: Plan,
    /// How many live messages the replacement of each stream deletes.
    discarded: BTreeMap<String, u64>,
    resources: Vec<BackedUpResource>,
}

/// The result for each stream or partition, by its name in the cluster. An error is the reason why it is left out.
type Outcomes = BTreeMap<String, Result<Outcome, String>>;

/// Restores from a backup, or continues an interrupted restore.
pub async fn run(
    repository: &Repository,
    cluster: &Cluster,
    options: &Options,
    progress: &dyn Progress,
) -> Result<Report, Error> {
    let point = Point::find(repository, options).await?;
    let (erasures, _) = Erasures::read(repository).await?;
    let mut run = Run { repository, cluster, options, progress, point, erasures, payload_max: 0 };
    if options.merge {
        return Box::pin(run.merge()).await;
    }
    let (accounts, mut report) = run.plan().await?;
    let mut planned = report.clone();
    for account in &accounts {
        planned.add_outcomes(account, account.plan.settled.clone());
    }
    if options.until.is_some() && planned.is_empty() {
        return Err(Error::Refused("the backups have no stream that existed at that time".to_owned()));
    }
    if options.dry_run {
        return Ok(planned);
    }
    progress.show(&planned);
    let needs_consent = !planned.questions.is_empty()
        || planned.plan.iter().any(|stream| stream.discarded > 0)
        || accounts.iter().any(|account| account.plan.affects_sources);
    if needs_consent && !(options.yes || progress.ask()) {
        return Ok(planned.declined());
    }
    if let Some(account) = accounts.iter().find(|account| !account.plan.steps.is_empty()) {
        run.payload_max = account.api.payload_max(import::UPDATE_BYTES).await?;
    }
    for account in &accounts {
        let outcomes = run.execute(account, &mut report).await?;
        run.put_resources(account, &outcomes, &mut report).await?;
        report.add_outcomes(account, outcomes);
    }
    Ok(report)
}

impl Run<'_> {
    /// Plans all accounts. The report has what is known by then, but no outcomes.
    async fn plan(&self) -> Result<(Vec<Account>, Report), Error> {
        let names = self.checked_accounts().await?;
        let mut report =
            Report { backup: self.point.first().id(), name_tags: self.name_tags(), ..Report::default() };
        self.check_own_account(&names, &mut report)?;
        self.repository.list_parts().await?;
        let omitted = self.point.manifests.iter().flat_map(|manifest| &manifest.left_out);
        for one in omitted.filter(|one| self.selects_in(&names, &one.account, &one.stream)) {
            let reason = format!("the backup lacks it, or has an earlier state: {}", one.reason);
            report.left_out.push(Omission { reason, ..one.clone() });
        }
        let capacity = match self.cluster.operator() {
            Some(operator) => operator.server_report().await.as_ref().and_then(Capacity::of),
            None => None,
        };
        let mut accounts = Vec::new();
        for name in &names {
            let account = self.plan_account(name, capacity, &mut report).await?;
            report.add_plan(&account);
            accounts.push(account);
        }
        Ok((accounts, report))
    }

    async fn plan_account(
        &self,
        name: &str,
        capacity: Option<Capacity>,
        report: &mut Report,
    ) -> Result<Account, Error> {
        let (api, now) = (self.cluster.account(name), crate::now());
        let (saved, unreadable) = self.read_streams(name, &api.domain, now).await?;
        let resources = match self.read_resources(name).await {
            Err(error) if !error.ends_command() => {
                report.left_out.push(Omission::new(name, "", format_args!("its gateway resources: {error}")));
                Vec::new()
            }
            resources => resources?,
        };
        let target = Target::read(&api, &saved, capacity).await?;
        let request = Request {
            options: self.options,
            time: self.point.time(),
            now,
            unreadable,
            resources: &resources,
        };
        let mut plan = plan::plan(saved, &target, request);
        let is_of_account = |one: &Omission| one.account == name && one.stream.is_empty();
        if self.point.first().left_out.iter().any(is_of_account)
            && self.options.overwrite
            && !self.options.no_resources
            && self.cluster.operator().is_some()
            && resources.iter().any(|resource| self.selects(&resource.stream))
        {
            let text = "the backup could not read its gateway resources, so they go back to an earlier one";
            plan.questions.push((String::new(), text.to_owned()));
        }
        let discarded = discards::count(&api, self.repository, &target, &mut plan).await?;
        let passed = passed::notices(&target, &plan, &discarded);
        plan.affects_sources = !passed.is_empty();
        plan.notices.extend(passed);
        let deleted = readers::deleted(&api, &plan).await;
        plan.notices.extend(deleted);
        Ok(Account { name: name.to_owned(), api, plan, discarded, resources })
    }

    /// Like [`Self::accounts`], but fails if no backup was named, and the one that gives the state may be that of a lost cluster's successor.
    async fn checked_accounts(&self) -> Result<Vec<&str>, Error> {
        let names = self.accounts();
        if self.options.backup.is_some() || matches!(names, Err(Error::Invalid(_))) {
            return names;
        }
        // A loss may be the reason why the backup lacks an account or a stream that the options name.
        let is_selected = |account: &str, stream: &str| match &names {
            Ok(names) => self.selects_in(names, account, stream),
            Err(_) => self.selects(stream),
        };
        let mut search = loss::before(self.repository, self.point.first(), is_selected).await?;
        if search.losses.is_empty() && search.unread.is_empty() {
            return names;
        }
        let latest = self.repository.choose(None).await?;
        let without_time = if self.options.until.is_some() { " and leave out --until" } else { "" };
        let losses = String::from_iter(search.losses.iter().map(|loss::Loss { description, last_good }| {
            format!("{description}; for that cluster, pass --backup {last_good}{without_time}; ")
        }));
        Err(match search.unread.pop() {
            Some(error) => error.advising(&format!(
                "it may be the last backup of a lost cluster, so to go on without it, name a backup with --backup; \
                 {losses}the latest is {latest}"
            )),
            None => Error::Refused(format!("{losses}for the new cluster, pass --backup {latest}")),
        })
    }

    /// The accounts of the backup that are to be restored. Fails if the options name something else.
    fn accounts(&self) -> Result<Vec<&str>, Error> {
        let (options, refuse) = (self.options, |why: String| Err(Error::Refused(why)));
        let entries = self.point.manifests.iter().flat_map(|manifest| &manifest.accounts);
        let mut accounts: BTreeSet<&str> = entries.map(|account| account.name.as_str()).collect();
        let own = self.cluster.own.as_ref().map(|own| &own.account).filter(|_| accounts.len() > 1);
        if let Some(only) = options.account.as_ref().or(own) {
            let tags = self.name_tags();
            let all = accounts.iter().map(|account| tags.get(*account).map_or(*account, String::as_str));
            let all = Vec::from_iter(all).join(", ");
            accounts.retain(|account| account == only || tags.get(*account) == Some(only));
            if accounts.len() > 1 {
                return refuse(format!("several accounts are called {only}; give --account its public key"));
            }
            if accounts.is_empty() {
                return refuse(format!(
                    "the backup has no account {only}; choose one of these with --account: {all}"
                ));
            }
        }
        let has = |account: &str, name: &str| {
            let entries = self.point.manifests.iter().filter_map(|manifest| manifest.account(account));
            entries.flat_map(|entry| &entry.streams).any(|stream| self.names(name, &stream.name))
        };
        if let Some(unknown) =
            options.streams.iter().find(|one| !accounts.iter().any(|account| has(account, one)))
        {
            return refuse(format!("the backup has no stream {unknown}"));
        }
        accounts.retain(|account| {
            options.streams.is_empty() || options.streams.iter().any(|one| has(account, one))
        });
        if !options.streams.is_empty() && accounts.len() > 1 {
            return refuse("several accounts have such streams; choose one with --account".to_owned());
        }
        let invalid = |why: String| Err(Error::Invalid(why));
        match options.rename.as_deref().map(StreamName::parse) {
            Some(Err(error)) => invalid(format!("--as: {error}")),
            Some(Ok(_)) if options.streams.len() != 1 => {
                invalid("--as needs exactly one --stream".to_owned())
            }
            Some(Ok(_)) if options.rename.as_ref() == options.streams.first() => {
                invalid("--as needs another name than the stream's own".to_owned())
            }
            _ => Ok(accounts.into_iter().collect()),
        }
    }

    /// Whether a stream is to be restored, given the [`Self::accounts`].
    fn selects_in(&self, accounts: &[&str], account: &str, stream: &str) -> bool {
        let is_whole_restore = self.options.account.is_none() && self.cluster.own.is_none();
        // If the backup lacks the user's own account, that is not among `accounts`.
        let own = self.cluster.own.as_ref().filter(|_| self.options.account.is_none());
        let is_own = own.is_some_and(|own| own.account == account);
        (is_whole_restore || is_own || accounts.contains(&account)) && self.selects(stream)
    }

    fn selects(&self, stream: &str) -> bool {
        self.options.streams.is_empty() || self.options.streams.iter().any(|one| self.names(one, stream))
    }

    /// Whether `--stream name` means this stream. The name of a partitioned stream means all its partitions.
    fn names(&self, name: &str, stream: &str) -> bool {
        let mut accounts = self.point.manifests.iter().flat_map(|manifest| &manifest.accounts);
        name == stream
            || (name == family_name(stream)
                && !accounts
                    .any(|account| account.stream(name).is_some() && account.stream(stream).is_some()))
    }

    /// Whether all partitions of this stream are selected, and not only some by their own names.
    fn selects_whole(&self, stream: &str) -> bool {
        self.options.streams.is_empty() || self.options.streams.iter().any(|one| one == stream)
    }

    fn name_tags(&self) -> NameTags {
        self.point.manifests.iter().flat_map(crate::format::Manifest::name_tags).collect()
    }

    /// A user of an ordinary account restores into that account. With the wrong credentials, it would replace unrelated streams.
    fn check_own_account(&self, accounts: &[&str], report: &mut Report) -> Result<(), Error> {
        let Some(own) = &self.cluster.own else { return Ok(()) };
        let Some(other) = accounts.iter().find(|account| **account != own.account) else { return Ok(()) };
        let own = if own.name_tag.is_empty() { &own.account } else { &own.name_tag };
        let name = report.name_tags.get(*other).map_or(*other, String::as_str);
        if self.options.merge {
            return Err(Error::Refused(format!(
                "--merge would add messages of account {name} to this user's account {own}; connect as another user"
            )));
        }
        if self.options.overwrite {
            return Err(Error::Refused(format!(
                "--overwrite would replace streams of this user's account {own} with those of account {name}; \
                 connect as another user, or delete the streams and leave out --overwrite"
            )));
        }
        report.notices.push(Omission::new(
            other,
            "",
            format_args!("its streams go into this user's account {own}"),
        ));
        Ok(())
    }

    /// The selected streams and the origins that they read, and why each other selected stream cannot be read.
    async fn read_streams(
        &self,
        account: &str,
        domain: &str,
        now: i64,
    ) -> Result<(Vec<Saved>, BTreeMap<String, String>), Error> {
        let entries = self.point.manifests.iter().filter_map(|manifest| manifest.account(account));
        let names = entries.flat_map(|entry| &entry.streams).map(|stream| stream.name.as_str());
        let mut wanted: BTreeSet<String> =
            names.filter(|name| self.selects(name)).map(|name| family_name(name).to_owned()).collect();
        let (mut streams, mut unreadable) = (Vec::<Saved>::new(), BTreeMap::new());
        let (mut seen, mut missing) = (BTreeSet::new(), self.options.streams.clone());
        while !wanted.is_empty() {
            let reads =
                futures::stream::iter(&wanted).map(async |family| self.read_family(account, family).await);
            let families: Vec<_> = reads.buffered(CONCURRENT_REQUESTS).try_collect().await?;
            for (name, read) in families.into_iter().flatten() {
                missing.retain(|one| !self.names(one, &name));
                match read {
                    Ok(saved) => streams.push(self.as_requested(saved)),
                    Err(error) if self.selects(&name) => {
                        unreadable.insert(self.restored_name(&name), error.to_string());
                    }
                    Err(_) => {}
                }
            }
            seen.append(&mut wanted);
            let origins = streams.iter().flat_map(|saved| saved.config.near_origins(domain)).map(family_name);
            wanted.extend(origins.filter(|name| !seen.contains(*name)).map(str::to_owned));
        }
        unreadable.extend(missing.into_iter().map(|name| (name, "it did not exist at that time".to_owned())));

        let mirrors = streams.iter().filter_map(|one| Some([&*one.config.name, one.mirrored(domain)?]));
        let aligned: BTreeSet<String> = mirrors.flatten().map(str::to_owned).collect();
        let inspections = futures::stream::iter(&mut streams).map(async |saved| {
            let is_aligned = aligned.contains(&saved.config.name);
            saved.inspect(self.repository, is_aligned, now).await
        });
        inspections.buffer_unordered(CONCURRENT_STREAMS).try_collect::<()>().await?;
        Ok((streams, unreadable))
    }

    /// A stream and those that are named like its partitions, by name.
    async fn read_family(
        &self,
        account: &str,
        family: &str,
    ) -> Result<Vec<(String, Result<Saved, Error>)>, Error> {
        let (mut streams, members) = (Vec::new(), self.point.family(self.repository, account, family).await?);
        let of_first = self.later_erasures_of_first(account, family, &members).await;
        for (name, read) in members {
            streams.push(match read {
                Ok(saved) => keep(&name, self.without_erased(account, saved, &of_first).await)?,
                Err(error) => (name, Err(error)),
            });
        }
        Ok(streams)
    }

    /// Applies `--stream` and `--as`.
    fn as_requested(&self, mut saved: Saved) -> Saved {
        saved.is_selected = self.selects(&saved.config.name);
        let index =
            saved.config.partition().filter(|own| self.selects_whole(own.stream)).map(|own| own.index);
        saved.is_part_of_whole = index.is_some();
        if let Some(other) = self.options.rename.as_ref().filter(|_| saved.is_selected) {
            saved.bucket = Renaming::of(&saved.config, other);
            saved.make_copy(other, index, self.point.time());
            if let Some(Ok(bucket)) = &saved.bucket {
                bucket.configure(&mut saved.config, saved.messages);
            }
        }
        saved
    }

    /// The name that a stream or partition of the backup has in the cluster.
    fn restored_name(&self, name: &str) -> String {
        let Some(other) = &self.options.rename else { return name.to_owned() };
        let partition = PartitionName::parse(name).filter(|own| self.selects_whole(own.stream));
        partition.map_or_else(|| other.clone(), |own| partition_name(other, own.index))
    }
}

/// Keeps a stream's failure as its result, unless it ends the command.
fn keep<T>(stream: &str, result: Result<T, Error>) -> Result<(String, Result<T, Error>), Error> {
    match result {
        Err(error) if error.ends_command() => Err(error),
        result => Ok((stream.to_owned(), result)),
    }
}
