//! `levee backup restore --merge`: adds the messages that a purge or a delete has removed since the backup, and removes nothing
//! (broker/design/backups.md).
//!
//! | module | contents |
//! |---|---|
//! | `live` | what the stream has now |
//! | `selection` | which messages come back |
//! | `message` | how a message that comes back names its original |
//! | `transfer` | the requests that add them |

mod live;
mod message;
mod selection;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;

use self::live::Live;
use self::selection::{Selection, Skipped};
use super::saved::Saved;
use super::{Action, Outcome, Planned, Report, Restored, Run, keep, salvage};
use crate::cluster::Api;
use crate::{Error, NAMES_SHOWN, Omission, format};

/// The merge of a stream or of one of its partitions.
struct Part {
    saved: Saved,
    live: Live,
    selection: Selection,
}

/// The merge of a stream with its partitions.
struct Merge {
    stream: String,
    parts: Vec<Part>,
}

impl Run<'_> {
    pub(super) async fn merge(&self) -> Result<Report, Error> {
        let (options, accounts) = (self.options, self.checked_accounts().await?);
        let ([account], false) = (&accounts[..], options.streams.is_empty()) else {
            return Err(Error::Invalid("--merge needs --stream".to_owned()));
        };
        if let Some(filter) = options.subjects.iter().find(|filter| Filter::parse(filter.as_str()).is_err()) {
            return Err(Error::Invalid(format!("--subject {filter:?} is not a valid filter")));
        }
        let mut report =
            Report { backup: self.point.first().id(), name_tags: self.name_tags(), ..Report::default() };
        self.check_own_account(&accounts, &mut report)?;
        self.repository.list_parts().await?;
        let api = self.cluster.account(account);
        let merges = self.plan_merges(account, &api, &mut report).await?;
        if options.dry_run {
            return Ok(report);
        }
        self.progress.show(&report);
        if !(report.questions.is_empty() || options.yes || self.progress.ask()) {
            return Ok(report.declined());
        }
        for Merge { stream, parts } in merges {
            let mut messages = 0;
            for part in parts {
                let transferred = self.transfer(&api, part).await?;
                messages += transferred.added;
                let about = |text: &String| Omission::new(account, &stream, text);
                report.notices.extend(transferred.notice().as_ref().map(about));
                report.left_out.extend(transferred.failures.iter().map(about));
            }
            let (account, outcome) = ((*account).to_owned(), Outcome::Merged { messages });
            report.streams.push(Restored { account, stream, partitions: None, outcome });
        }
        Ok(report)
    }

    /// The streams that can be merged. One partition that cannot leaves its whole stream unchanged.
    async fn plan_merges(&self, account: &str, api: &Api, report: &mut Report) -> Result<Vec<Merge>, Error> {
        let (saved, unreadable) = self.read_streams(account, &api.domain, crate::now()).await?;
        let mut units: BTreeMap<String, Vec<Saved>> = BTreeMap::new();
        for one in saved.into_iter().filter(|one| one.is_selected) {
            units.entry(one.unit().to_owned()).or_default().push(one);
        }
        for (name, why) in unreadable {
            units.remove(format::family_name(&name));
            report.left_out.push(Omission::new(account, &name, why));
        }
        let mut merges = Vec::new();
        for (stream, members) in units {
            match keep(&stream, self.plan_parts(api, members).await)? {
                (stream, Ok(parts)) => merges.push(Merge { stream, parts }),
                (stream, Err(error)) => report.left_out.push(Omission::new(account, &stream, error)),
            }
        }
        let backups = self.repository.ids().await?;
        merges.iter().for_each(|merge| merge.describe(account, &backups, report));
        Ok(merges)
    }

    async fn plan_parts(&self, api: &Api, members: Vec<Saved>) -> Result<Vec<Part>, Error> {
        let mut parts = Vec::new();
        for saved in members {
            if let Some(damage) = &saved.damage {
                return Err(Error::Refused(format!("{damage}; {}", salvage::ADVICE)));
            }
            let live = Live::read(api, self.repository, &saved).await?;
            let selection = Selection::of(self.repository, &saved, &live, self.options).await?;
            parts.push(Part { saved, live, selection });
        }
        Ok(parts)
    }
}

impl Merge {
    /// Adds its plan to the report. `backups` are the ids of all.
    fn describe(&self, account: &str, backups: &[String], report: &mut Report) {
        let about = |text: String| Omission::new(account, &self.stream, text);
        let count = |why| self.parts.iter().filter_map(|part| part.selection.skipped.get(&why)).sum::<u64>();
        let messages = self.parts.iter().map(|part| part.selection.seqs.count()).sum();
        let backup = self.parts.iter().map(|part| &part.saved.backups.id).min().cloned().unwrap_or_default();
        if messages > 0 && self.parts.iter().any(|part| part.live.is_recreated(&part.saved)) {
            let text = "it was deleted and created again, so it also gets the messages that were removed on purpose after the \
                        backup, and those that applications have published again";
            report.questions.push(about(text.to_owned()));
        }
        for (why, count) in
            Skipped::ALL.map(|why| (why, count(why))).into_iter().filter(|(_, count)| *count > 0)
        {
            let list = if why.is_loss() { &mut report.left_out } else { &mut report.notices };
            list.push(about(format!("{}: {count}", why.describe())));
        }
        report
            .left_out
            .extend(self.parts.iter().flat_map(|part| part.saved.skipped.iter().cloned()).map(about));
        if messages > 0 {
            report.questions.extend(self.audience().into_iter().map(about));
        } else if self.parts.iter().all(|part| part.selection.skipped.is_empty()) {
            report.notices.push(about(self.advice(&backup, backups)));
        }
        report.plan.push(Planned {
            account: account.to_owned(),
            stream: self.stream.clone(),
            action: Action::Merge,
            messages,
            expired: count(Skipped::Expired),
            discarded: 0,
            leaves_gap: false,
            backup,
        });
    }

    /// Who will get the messages as new ones.
    fn audience(&self) -> Vec<String> {
        let names: BTreeSet<&str> =
            self.parts.iter().flat_map(|part| &part.selection.consumers).map(String::as_str).collect();
        let consumers = names.iter().copied().filter(|name| !name.starts_with(TRIGGER_PREFIX)).collect();
        let triggers = names.iter().filter_map(|name| name.strip_prefix(TRIGGER_PREFIX)).collect();
        let lists: [(&str, Vec<&str>); 2] = [("consumers", consumers), ("triggers", triggers)];
        let named = lists.into_iter().filter(|(_, names)| !names.is_empty()).map(|(kind, names)| {
            let (shown, rest) = names.split_at(names.len().min(NAMES_SHOWN));
            let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            format!("these {kind} will see the messages as new ones: {}{more}", shown.join(", "))
        });
        let republish = self.parts.iter().find_map(|part| part.live.config.republish.as_ref());
        named
            .chain(republish.map(|rule| format!("it will republish the messages to {}", rule.dest)))
            .collect()
    }

    /// What to try if the stream lacks nothing of the backup. A timer may have made that after the mistake.
    fn advice(&self, backup: &str, backups: &[String]) -> String {
        let removals = self.parts.iter().flat_map(|part| &part.live.log.entries);
        let earlier = removals.map(|removal| removal.at).max().and_then(|at| {
            let before = format::id_at(at);
            Some((Timestamp(at), backups.iter().rfind(|id| **id < before).filter(|id| id.as_str() < backup)?))
        });
        let text = "no purge or delete has removed a message of this backup";
        earlier.map_or_else(
            || text.to_owned(),
            |(at, id)| format!("{text}; to undo the last one, of {at}, pass --backup {id}"),
        )
    }
}
