//! Options that requests have removed by leaving them out. Only the server that handled a request knows of it, until it restarts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use levee_protocol::api::kept_options::Metadata;
use levee_protocol::api::options::{PREFIX, Scope};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId};
use levee_protocol::time::Timestamp;
use levee_reports::problemz::shell_word;
use parking_lot::Mutex;
use tokio::time::Instant;

const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);
/// An account's oldest record makes way for a further one.
const PER_ACCOUNT_MAX: usize = 256;

/// What had the options. Another stream or consumer with the same name is a different one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Owner {
    /// The stream, or its first partition.
    pub(crate) group: GroupId,
    /// The consumer, and when it was created.
    pub(crate) consumer: Option<(ConsumerName, Timestamp)>,
}

/// What one request has dropped.
#[derive(Clone, Debug)]
pub(crate) struct Dropped {
    pub(crate) owner: Owner,
    pub(crate) stream: String,
    /// With their former values. All are in the table of options.
    pub(crate) options: Metadata,
    /// The sender of the request, in words.
    pub(crate) client: String,
    pub(crate) at: Instant,
}

impl Dropped {
    pub(crate) fn scope(&self) -> Scope {
        if self.owner.consumer.is_some() { Scope::Consumer } else { Scope::Stream }
    }

    /// The keys of those options that protected data.
    pub(crate) fn protections(&self) -> Vec<&str> {
        let protects = |key: &&str| self.scope().find(key).is_some_and(|option| option.protects_data);
        self.options.keys().map(String::as_str).filter(protects).collect()
    }

    /// The command that sets the options again.
    pub(crate) fn command(&self) -> String {
        let stream = shell_word(&self.stream);
        let consumer =
            self.owner.consumer.iter().map(|(name, _)| format!("--consumer={}", shell_word(name.as_str())));
        // The name of a stream must not be taken for a flag.
        let mut words: Vec<String> = if self.stream.starts_with('-') {
            consumer.chain(["--".to_owned(), stream]).collect()
        } else {
            std::iter::once(stream).chain(consumer).collect()
        };
        for (key, value) in &self.options {
            words.push(shell_word(&format!("{}={}", &key[PREFIX.len()..], value.trim())));
        }
        format!("levee option set {}", words.join(" "))
    }
}

/// The last day's requests that dropped a protection.
#[derive(Default)]
pub(crate) struct DroppedOptions(Mutex<BTreeMap<AccountName, VecDeque<Dropped>>>);

impl DroppedOptions {
    pub(crate) fn record(&self, account: &AccountName, mut dropped: Dropped) {
        let mut accounts = self.0.lock();
        let records = accounts.entry(account.clone()).or_default();
        let earlier = records.iter().position(|earlier| earlier.owner == dropped.owner);
        if let Some(mut earlier) = earlier.and_then(|at| records.remove(at)) {
            earlier.options.append(&mut dropped.options);
            dropped.options = earlier.options;
        }
        if records.len() == PER_ACCOUNT_MAX {
            records.pop_front();
        }
        records.push_back(dropped);
    }

    /// Evicts the old records, and returns the others.
    pub(crate) fn recent(&self, now: Instant) -> Vec<Dropped> {
        let mut accounts = self.0.lock();
        accounts.retain(|_, records| {
            records.retain(|dropped| now < dropped.at + REMEMBERED_FOR);
            !records.is_empty()
        });
        accounts.values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    fn dropped(group: u64, key: &str, value: &str) -> Dropped {
        Dropped {
            owner: Owner { group: GroupId(group), consumer: None },
            stream: "$S".to_owned(),
            options: [(key.to_owned(), value.to_owned())].into(),
            client: String::new(),
            at: clock::monotonic(),
        }
    }

    #[test]
    fn one_quoted_command_restores_what_several_requests_dropped() {
        let (records, account) = (DroppedOptions::default(), AccountName::global());

        records.record(&account, dropped(2, "levee.sync_site", "it's;\nwest"));
        records.record(&account, dropped(2, "levee.republish", "confirmed"));

        let commands: Vec<String> = records.recent(clock::monotonic()).iter().map(Dropped::command).collect();
        assert_eq!(commands, [r"levee option set '$S' republish=confirmed 'sync_site=it'\''s; west'"]);
    }

    #[test]
    fn records_are_bounded_and_end_after_a_day() {
        let (records, account) = (DroppedOptions::default(), AccountName::global());

        for group in 0..1000 {
            records.record(&account, dropped(group, "levee.sync_site", "west"));
        }

        assert_eq!(records.recent(clock::monotonic() + REMEMBERED_FOR / 2).len(), PER_ACCOUNT_MAX);
        assert!(records.recent(clock::monotonic() + REMEMBERED_FOR).is_empty());
    }
}
