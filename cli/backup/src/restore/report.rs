//! What a restore tells the operator: its plan, and then its result. A partitioned stream appears once.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::plan::Step;
use super::{Account, Outcomes};
use crate::format::family_name;
use crate::{NameTags, Omission};

/// What a restore will do, or has done.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The id of the backup that gives the state; of the oldest, if the streams of a point in time start from several.
    pub backup: String,
    /// The streams that it fills.
    pub plan: Vec<Planned>,
    /// The streams that are in place.
    pub streams: Vec<Restored>,
    /// The number of gateway resources that are in place.
    pub resources: usize,
    /// What is not restored, or only as of an earlier backup.
    pub left_out: Vec<Omission>,
    /// What is restored, but not as the operator might expect.
    pub notices: Vec<Omission>,
    /// What the operator must accept before anything changes.
    pub questions: Vec<Omission>,
    /// What the accounts are called.
    #[serde(skip_serializing_if = "NameTags::is_empty")]
    pub name_tags: NameTags,
}

/// A stream that a restore fills.
#[derive(Clone, Debug, Serialize)]
pub struct Planned {
    /// Its account in the backup.
    pub account: String,
    /// Its name in the cluster.
    pub stream: String,
    /// How it gets there.
    pub action: Action,
    /// The messages that it will have, or that a merge adds.
    pub messages: u64,
    /// The further ones that are past their age or their TTL, and expire at once.
    pub expired: u64,
    /// The messages of the stream that it replaces which it will lack.
    pub discarded: u64,
    /// Whether it continues after a gap in its sequences.
    pub leaves_gap: bool,
    /// The id of the backup that gives its state.
    pub backup: String,
}

/// How a restore puts a stream in place.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// The cluster has no stream of its name.
    Create,
    /// An earlier run has begun it.
    Resume,
    /// The stream that exists is deleted when the new one is whole.
    Replace,
    /// The stream that exists is deleted before the new one is filled.
    DeleteFirst,
    /// The stream that exists gets back what was purged or deleted.
    Merge,
}

/// A stream that is in place.
#[derive(Clone, Debug, Serialize)]
pub struct Restored {
    /// Its account in the backup.
    pub account: String,
    /// Its name now.
    pub stream: String,
    /// How many partitions it has, if it is partitioned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partitions: Option<usize>,
    /// What this run did.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// What a run did for a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "outcome")]
pub enum Outcome {
    /// It restored the stream.
    Restored {
        /// The messages that it put there, and that the stream's limits have kept.
        messages: u64,
        /// The further ones that were past their age or their TTL, and expired at once.
        expired: u64,
    },
    /// An earlier run had restored it from this backup.
    AlreadyRestored,
    /// It added messages to the stream that exists.
    Merged {
        /// How many.
        messages: u64,
    },
}

impl Report {
    pub(super) fn add_plan(&mut self, Account { name: account, plan, discarded, .. }: &Account) {
        let mut units: BTreeMap<&str, Planned> = BTreeMap::new();
        for Step { saved, replaces, is_begun, gap_end, .. } in plan.steps.values() {
            let planned = units.entry(saved.unit()).or_insert_with(|| Planned {
                account: account.clone(),
                stream: saved.unit().to_owned(),
                action: match (*replaces, plan.deletes_first, *is_begun) {
                    (true, true, _) => Action::DeleteFirst,
                    (true, false, _) => Action::Replace,
                    (false, _, true) => Action::Resume,
                    (false, _, false) => Action::Create,
                },
                messages: 0,
                expired: 0,
                discarded: discarded.get(saved.unit()).copied().unwrap_or(0),
                leaves_gap: gap_end.is_some(),
                backup: saved.backups.id.clone(),
            });
            planned.messages += saved.messages - saved.expired;
            planned.expired += saved.expired;
            self.left_out
                .extend(saved.skipped.iter().map(|what| Omission::new(account, &saved.config.name, what)));
            if saved.backups.id < planned.backup {
                planned.backup.clone_from(&saved.backups.id);
            }
        }
        self.plan.extend(units.into_values());
        if let Some(oldest) = self.plan.iter().map(|planned| &planned.backup).min() {
            self.backup = oldest.clone();
        }
        let of_account = |(stream, text): &(String, String)| Omission::new(account, stream, text);
        self.notices.extend(plan.notices.iter().map(of_account));
        self.questions.extend(plan.questions.iter().map(of_account));
    }

    /// Gives a partitioned stream one outcome in place of those of its partitions, if all are in place or fail alike.
    pub(super) fn add_outcomes(
        &mut self,
        Account { name: account, plan, .. }: &Account,
        mut outcomes: Outcomes,
    ) {
        let mut counts = BTreeMap::new();
        for (whole, names) in &plan.wholes {
            let own: Vec<_> = outcomes.iter().filter(|(name, _)| family_name(name) == whole).collect();
            let errors: BTreeSet<Option<&String>> = own.iter().map(|(_, one)| one.as_ref().err()).collect();
            let is_uniform = errors.len() == 1 && own.len() == names.len();
            let outcome = match errors.first().filter(|_| is_uniform) {
                Some(Some(error)) => Err((*error).clone()),
                Some(None) => Ok(own
                    .iter()
                    .filter_map(|(_, one)| one.as_ref().ok())
                    .fold(Outcome::AlreadyRestored, add)),
                None => continue,
            };
            outcomes.retain(|name, _| family_name(name) != whole);
            outcomes.insert(whole.clone(), outcome);
            counts.insert(whole, names.len());
        }
        for (stream, outcome) in outcomes {
            let partitions = counts.get(&stream).copied();
            match outcome {
                Ok(outcome) => {
                    self.streams.push(Restored { account: account.clone(), stream, partitions, outcome })
                }
                Err(why) => self.left_out.push(Omission::new(account, &stream, why)),
            }
        }
    }

    /// Whether it names no stream at all.
    pub(super) const fn is_empty(&self) -> bool {
        self.plan.is_empty() && self.streams.is_empty() && self.left_out.is_empty()
    }

    /// The result of a plan that the operator has not accepted.
    pub(super) fn declined(mut self) -> Self {
        let declined = self.questions.iter().map(|question| Omission {
            reason: format!("nothing was changed: {}; pass --yes to accept that", question.reason),
            ..question.clone()
        });
        self.left_out.extend(declined);
        if self.questions.is_empty() {
            self.left_out.push(Omission::new(
                "",
                "",
                "nothing was changed, because the plan was not confirmed; pass --yes to accept it",
            ));
        }
        self.notices.clear();
        self
    }
}

const fn add(sum: Outcome, other: &Outcome) -> Outcome {
    match (sum, *other) {
        (Outcome::Restored { messages, expired }, Outcome::Restored { messages: more, expired: also }) => {
            Outcome::Restored {
                messages: messages.saturating_add(more),
                expired: expired.saturating_add(also),
            }
        }
        (Outcome::AlreadyRestored, either) | (either, _) => either,
    }
}
