//! Carries out the plan of one account. After a kill at any point, the next run continues it.
//!
//! | phase | the streams that are replaced | the restored ones |
//! |---|---|---|
//! | fill | work as before | are standbys, which neither fire schedules nor feed others |
//! | replace | are deleted, once all standbys are whole | take their names, each in one step with that deletion |
//! | promote | | begin to work, downstream first |
//!
//! All are replaced before any is promoted, so that no restored stream reads what the restore undoes.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::backup::ReplaceRequest;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::{ApiError, RetentionPolicy, call, code};
use levee_protocol::feed::{Changes, ConsumerState};

use super::import::Import;
use super::plan::{Step, check_role, unchanged_because_of};
use super::stream::{Filled, unreserved};
use super::{Account, Outcome, Outcomes, Report, Run, keep, readers, salvage};
use crate::cluster::Api;
use crate::format::family_name;
use crate::verify::Verifier;
use crate::{CONCURRENT_STREAMS, Error, Omission};

/// The steps of an account that have not failed, and why the others have.
struct Work<'a> {
    account: &'a Account,
    steps: BTreeMap<&'a str, &'a Step>,
    failed: BTreeMap<&'a str, String>,
    /// Those of the failed ones that a damaged part has stopped, and those that wait for another stream.
    damaged: BTreeSet<&'a str>,
    waiting: BTreeSet<&'a str>,
}

impl Run<'_> {
    pub(super) async fn execute(&self, account: &Account, report: &mut Report) -> Result<Outcomes, Error> {
        let (api, plan) = (&account.api, &account.plan);
        let steps = plan.steps.iter().map(|(name, step)| (name.as_str(), step)).collect();
        let mut work = Work {
            account,
            steps,
            failed: BTreeMap::new(),
            damaged: BTreeSet::new(),
            waiting: BTreeSet::new(),
        };
        for name in &plan.leftovers {
            // If it stays, the creation of its successor fails and says why.
            drop(keep(name, api.find(call::stream_delete(name)).await)?);
        }
        let readers = if plan.deletes_first { self.delete_first(&mut work).await? } else { BTreeMap::new() };
        let filled = self.fill_all(&mut work, &readers).await?;
        let not_updated =
            if plan.deletes_first { BTreeMap::new() } else { self.replace_all(&mut work).await? };
        work.each(|_| true, async |name, step| self.complete(account, step, &filled[name]).await).await?;
        let counts = work.promote().await?;
        work.delete_unfinishable().await?;

        let mut outcomes = plan.settled.clone();
        for (name, Step { saved, .. }) in work.steps {
            let (mut messages, expired) = (saved.messages - saved.expired, saved.expired);
            // It may have got lower limits from the stream that it joins. A queue may have passed its messages on already.
            if saved.config.retention == RetentionPolicy::Limits {
                messages = counts.get(name).map_or(messages, |count| messages.min(*count));
            }
            let removed = saved.messages - expired - messages;
            if removed > 0 && self.options.until.is_some() {
                let text = format!("its limits have removed {removed} of its messages");
                report.notices.push(Omission::new(&account.name, name, text));
            }
            outcomes.insert(name.to_owned(), Ok(Outcome::Restored { messages, expired }));
            if let Some(why) = not_updated.get(name) {
                report.notices.push(Omission::new(
                    &account.name,
                    name,
                    format!("restart its watchers, because {why}"),
                ));
            }
            if let Some(left_out) =
                filled.get(name).map(|one| &one.left_out).filter(|names| !names.is_empty())
            {
                let text = format!(
                    "the copy lacks the consumers that publish by themselves: {}",
                    left_out.join(", ")
                );
                report.notices.push(Omission::new(&account.name, name, text));
            }
        }
        outcomes.extend(work.failed.into_iter().map(|(name, why)| (name.to_owned(), Err(why))));
        Ok(outcomes)
    }

    /// Deletes the streams that are replaced, unless a rehearsal finds a flaw. Returns the readers that they had.
    async fn delete_first<'a>(
        &self,
        work: &mut Work<'a>,
    ) -> Result<BTreeMap<&'a str, Vec<ConsumerState>>, Error> {
        let (account, replaces) = (work.account, |step: &Step| step.replaces);
        let rehearsal = async |_: &str, step: &Step| {
            self.rehearse(&account.api, step).await?;
            self.check_role_again(&account.api, step).await?;
            readers::of_replaced(&account.api, &step.saved.config, self.progress).await
        };
        let readers = work.each(replaces, rehearsal).await?;
        if work.call_off_replacements() {
            return Ok(readers);
        }
        for unit in account.plan.replaced() {
            match keep(unit, account.api.find(call::stream_delete(unit)).await)?.1 {
                Ok(_) => self.progress.note(&format!("{unit}: the stream that existed is deleted")),
                Err(error) => work.fail_where(|step| step.saved.unit() == unit, &error.to_string()),
            }
        }
        Ok(readers)
    }

    /// Another site may have taken the stream over since the plan was made.
    async fn check_role_again(&self, api: &Api, step: &Step) -> Result<(), Error> {
        let Some(name) = &step.predecessor else { return Ok(()) };
        let old = api.find(call::site_info(name, &InfoRequest::default())).await?;
        old.map_or(Ok(()), |old| check_role(&old, self.options)).map_err(Error::Refused)
    }

    /// Reads all parts, and creates and deletes an empty stream like the restored one, since the API has no dry run.
    async fn rehearse(&self, api: &Api, step: &Step) -> Result<(), Error> {
        let saved = &step.saved;
        // The same name in each run, so that the next one removes what a killed one has left.
        let name =
            format!("RESTORE_TEST_{}", self.repository.key.name_of("test", saved.config.name.as_bytes()));
        let mut config = unreserved(&saved.config);
        config.set_partition_count(1);
        let created = async {
            api.find(call::stream_delete(&name)).await?;
            api.call(call::stream_create(&self.standby(&config, &name))).await?;
            api.find(call::stream_delete(&name)).await
        };
        match created.await {
            Err(error) if error.ends_command() => return Err(error),
            Err(error) if !needs_deletion(&error) => return Err(Error::Refused(not_created(&error))),
            Ok(_) | Err(_) => {}
        }
        let (mut verifier, mut damage) = (Verifier::new(self.repository, self.progress), Vec::new());
        verifier.lists(saved.cut.parts(), &mut damage).await?;
        verifier.segments(saved.segments(), &mut damage).await?;
        damage.into_iter().next().map_or(Ok(()), Err)
    }

    async fn fill_all<'a>(
        &self,
        work: &mut Work<'a>,
        readers: &BTreeMap<&str, Vec<ConsumerState>>,
    ) -> Result<BTreeMap<&'a str, Filled>, Error> {
        let api = &work.account.api;
        let fill = async |name: &str, step: &Step| {
            let readers = readers.get(name).map_or(&[][..], Vec::as_slice);
            self.fill(api, step, readers).await.map_err(|error| match error {
                error if error.is_unusable() && (!step.replaces || step.is_staged()) => error,
                error if error.ends_command() || !step.replaces => error,
                error if step.is_staged() => Error::Refused(not_created(&error)),
                error => Error::Refused(format!(
                    "the stream that existed was deleted, and then its restore failed: {error}"
                )),
            })
        };
        work.each(|_| true, fill).await
    }

    /// Puts the staged streams in place if all streams are whole, and otherwise deletes them. Returns the buckets whose watchers
    /// are not updated, with the reasons.
    async fn replace_all<'a>(&self, work: &mut Work<'a>) -> Result<BTreeMap<&'a str, String>, Error> {
        let Account { api, plan, .. } = work.account;
        let prepare = async |_: &str, step: &Step| {
            let group = Self::check_staged(api, step).await?;
            let consumers = readers::of_replaced(api, &step.saved.config, self.progress).await?;
            if !consumers.is_empty() {
                let mut import = Import::new(self, api, &step.saved, &step.standby);
                import.change(Changes { consumers, ..Changes::default() }).await?;
            }
            let obstacle =
                if step.updates_watchers() { Box::pin(self.update_watchers(api, step)).await? } else { None };
            self.check_role_again(api, step).await?;
            Ok((group, obstacle))
        };
        let (mut requests, mut not_updated) = (BTreeMap::<&str, ReplaceRequest>::new(), BTreeMap::new());
        if work.failed.is_empty() {
            for (name, (group, obstacle)) in work.each(Step::is_staged, prepare).await? {
                not_updated.extend(obstacle.map(|why| (name, why)));
                requests.entry(plan.steps[name].saved.unit()).or_default().staged.insert(group);
            }
        }
        let mut is_called_off = work.call_off_replacements();
        for (at, (unit, request)) in requests.into_iter().enumerate() {
            if is_called_off {
                break;
            }
            match keep(unit, api.call(call::backup_replace(unit, &request)).await)?.1 {
                Ok(()) => self.progress.note(&format!("{unit}: the stream that existed is replaced")),
                // It may have been replaced, so the next run needs what is staged.
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => {
                    work.fail_where(|step| step.saved.unit() == unit, &not_created(&error));
                    is_called_off = at == 0 && work.call_off_replacements();
                }
            }
        }
        // They would take the room that the other streams need.
        for step in work.failed.keys().map(|name| &plan.steps[*name]).filter(|step| step.is_staged()) {
            drop(keep(&step.standby, api.find(call::stream_delete(&step.standby)).await)?);
        }
        Ok(not_updated)
    }
}

impl<'a> Work<'a> {
    /// Runs a task for the chosen steps. A step whose task fails takes no further part.
    async fn each<T>(
        &mut self,
        is_chosen: impl Fn(&Step) -> bool,
        task: impl AsyncFn(&str, &Step) -> Result<T, Error>,
    ) -> Result<BTreeMap<&'a str, T>, Error> {
        let chosen: Vec<(&'a str, &'a Step)> = self
            .steps
            .iter()
            .map(|(name, step)| (*name, *step))
            .filter(|(_, step)| is_chosen(step))
            .collect();
        let tasks = futures::stream::iter(chosen)
            .map(async |(name, step)| keep(name, task(name, step).await).map(|(_, result)| (name, result)));
        let mut done = BTreeMap::new();
        for (name, result) in tasks.buffer_unordered(CONCURRENT_STREAMS).try_collect::<Vec<_>>().await? {
            match result {
                Ok(value) => drop(done.insert(name, value)),
                Err(error) if error.is_unusable() => {
                    self.damaged.insert(name);
                    self.fail(name, format!("{error}; {}", salvage::ADVICE));
                }
                Err(error) => self.fail(name, error.to_string()),
            }
        }
        Ok(done)
    }

    fn fail(&mut self, name: &'a str, why: String) {
        self.steps.remove(name);
        self.failed.insert(name, why);
    }

    fn fail_where(&mut self, is_meant: impl Fn(&Step) -> bool, why: &str) {
        let meant: Vec<_> =
            self.steps.iter().filter(|(_, step)| is_meant(step)).map(|(name, _)| *name).collect();
        for name in meant {
            self.fail(name, why.to_owned());
        }
    }

    /// Leaves all existing streams as they are if a step has failed, and returns whether one has.
    fn call_off_replacements(&mut self) -> bool {
        let Some(why) = self.failed.keys().next().map(|cause| unchanged_because_of(cause)) else {
            return false;
        };
        self.fail_where(|step| step.replaces, &why);
        true
    }

    /// Deletes the streams that this run has created and that damage keeps from being finished. Later backups would leave them out.
    async fn delete_unfinishable(&self) -> Result<(), Error> {
        let Account { api, plan, .. } = self.account;
        if self.damaged.is_empty() && !plan.has_damage {
            return Ok(());
        }
        for name in self.damaged.union(&self.waiting) {
            // An earlier run may have got the part before it was damaged.
            if !plan.steps[*name].replaces && !plan.steps[*name].is_begun {
                drop(keep(name, api.find(call::stream_delete(name)).await)?);
            }
        }
        Ok(())
    }

    /// Returns how many messages each stream has then.
    async fn promote(&mut self) -> Result<BTreeMap<&'a str, u64>, Error> {
        let Account { api, plan, .. } = self.account;
        let (levels, mut counts) = (plan.flow.levels(), BTreeMap::new());
        let level_of = |name: &str| levels.get(name).copied().unwrap_or(0);
        for level in (0..=levels.values().copied().max().unwrap_or(0)).rev() {
            // What a stream passed to one that is not there would be lost.
            let mut absent: Vec<&str> =
                plan.absent.iter().map(String::as_str).chain(self.failed.keys().copied()).collect();
            while let Some(cause) = absent.pop() {
                let partitions =
                    plan.wholes.get(family_name(cause)).into_iter().flatten().map(String::as_str);
                for name in plan.flow.neighbors(cause).chain(partitions) {
                    if level_of(name) <= level && self.steps.contains_key(name) {
                        let why = format!(
                            "it waits for stream {cause}; to go on without that, name it with --stream"
                        );
                        self.fail(name, why);
                        self.waiting.insert(name);
                        absent.push(name);
                    }
                }
            }
            let is_due = |step: &Step| level_of(&step.saved.config.name) == level;
            counts.extend(self.each(is_due, async |name, _| Run::promote(api, name).await).await?);
        }
        Ok(counts)
    }
}

/// Whether a restore that deletes the existing stream first may get past this.
fn needs_deletion(error: &Error) -> bool {
    let no_room = [
        ApiError::maximum_streams_reached().err_code,
        code::ACCOUNT_RESOURCES_EXCEEDED,
        code::INSUFFICIENT_RESOURCES,
        code::MEMORY_EXCEEDED,
        code::STORAGE_EXCEEDED,
    ];
    error.has_code(&no_room) || matches!(error, Error::Denied(_))
}

fn not_created(error: &Error) -> String {
    let advice = if needs_deletion(error) {
        "; --delete-first does without that, at the risk of the stream"
    } else {
        ""
    };
    format!("it is unchanged, because it could not be created again beside the old one: {error}{advice}")
}
