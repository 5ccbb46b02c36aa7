//! What a site remembers of a protected name, also after its stream was replaced or deleted (broker/design/sites.md).
//! Feature level 5.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::ApiError;
use levee_protocol::api::site::{IMPORT_SITE, Replication, Role};
use levee_protocol::command::Undecodable;
use levee_protocol::command::codec::meta::DocumentKey;
use levee_protocol::command::meta::{MetaCommand, ProtectedNameChange, StreamAssignment};
use levee_protocol::feed::{Home, Lineage};
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use super::{MetaMachine, MetaReply, document_rows};
use crate::old_rules::Rules;
use crate::rows::StateRow;

/// The limit on the records of an account. Those of deleted streams pile up while another site is unreachable.
const NAMES_MAX: usize = if cfg!(test) { 2 } else { 200_000 };

/// The last stream of a name that concerned other sites. Field names are persisted, and sent between sites.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ProtectedName {
    /// Its [`Lineage::identity`].
    pub identity: String,
    /// Its Raft group.
    pub group: u64,
    /// The highest epoch that it has had here.
    pub epoch: u64,
    /// The promotion that entitles this site to write to it. `None` if it was a standby or fenced.
    pub tenure: Option<Tenure>,
    /// The latest promotion of it that this site has seen.
    pub seen: Tenure,
    /// The sites in which it has had a standby or its origin.
    pub peers: BTreeSet<String>,
    /// Its identity as a reader of other streams.
    pub home: Option<Home>,
}

/// A change of sites. The later one wins, and the default is that of a stream which has never moved.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Tenure {
    /// The epoch that it began.
    pub epoch: u64,
    /// Orders two promotions to the same epoch.
    pub at: i64,
}

impl Tenure {
    fn of(lineage: &Lineage) -> Self {
        let last = lineage.promotions.iter().rfind(|promotion| !promotion.is_rollback);
        last.map_or_else(Self::default, |last| Self { epoch: last.epoch, at: last.at })
    }
}

impl ProtectedName {
    /// What a stream's own state says, together with the record if that is of the same stream. So a stream that was restored
    /// from a backup keeps the tenure of the one that it replaced. `None` while it is being filled, or has no lineage.
    #[must_use]
    pub fn of(state: &Replication, recorded: Option<&Self>) -> Option<Self> {
        let lineage = state.lineage.as_ref().filter(|_| state.site != IMPORT_SITE)?;
        let mut name =
            recorded.filter(|known| known.identity == lineage.identity).cloned().unwrap_or_default();
        let (own, is_writable) = (Tenure::of(lineage), matches!(state.role, Role::Origin | Role::Mirror));
        name.identity.clone_from(&lineage.identity);
        name.tenure = name.tenure.max(Some(own)).filter(|_| is_writable);
        (name.epoch, name.seen) = (name.epoch.max(lineage.epoch()), name.seen.max(own));
        let standbys = state.standbys.iter().filter(|lag| !lag.is_rival()).map(|lag| &lag.site);
        let sites = standbys.chain([&state.unfenced_site]).chain((!is_writable).then_some(&state.site));
        name.peers.extend(sites.filter(|site| !site.is_empty()).cloned());
        Some(name)
    }

    /// Whether this site took the stream over from another.
    #[must_use]
    pub fn has_taken_over(&self) -> bool {
        self.tenure > Some(Tenure::default())
    }
}

#[derive(Debug, Default)]
pub(super) struct ProtectedNames {
    /// Each with the log index of its last change.
    all: BTreeMap<AccountName, BTreeMap<String, (u64, ProtectedName)>>,
    dirty: BTreeSet<(AccountName, String)>,
}

impl MetaMachine {
    /// The record of a name.
    #[must_use]
    pub fn protected_name(&self, account: &AccountName, name: &str) -> Option<&ProtectedName> {
        self.protected.get(account, name).map(|(_, record)| record)
    }

    /// All records, by account and name.
    pub fn protected_names(&self) -> impl Iterator<Item = (&AccountName, &str, &ProtectedName)> {
        self.protected.all.iter().flat_map(|(account, names)| {
            names.iter().map(move |(name, (_, record))| (account, name.as_str(), record))
        })
    }

    /// The command that brings the record of a stream in the site `here` up to date, if it needs one.
    #[must_use]
    pub fn record_name(
        &self,
        stream: &StreamAssignment,
        state: &Replication,
        here: &str,
    ) -> Option<MetaCommand> {
        let (account, name) = (&stream.account, &stream.config.name);
        // The state may be that of the stream's successor.
        self.stream_of_group(stream.group)
            .filter(|current| self.keeps_names() && current.config.name == *name)?;
        let recorded = self.protected_name(account, name);
        let own = || Home { site: here.to_owned(), created: stream.created.0 };
        let home = Some(state.home.clone().unwrap_or_else(own));
        let new = ProtectedName { group: stream.group.0, home, ..ProtectedName::of(state, recorded)? };
        let reads_site = stream.config.origins().any(|origin| origin.site().is_some_and(|site| site != here));
        // A stream that was created again keeps its predecessor's record until it is protected itself.
        let is_needed =
            !new.peers.is_empty() || (reads_site && recorded.is_none_or(|old| old.peers.is_empty()));
        (is_needed && recorded != Some(&new)).then(|| self.protected.command(account, name, Some(&new)))
    }

    /// The command that drops a record, unless it changes first.
    #[must_use]
    pub fn forget_name(&self, account: &AccountName, name: &str) -> MetaCommand {
        self.protected.command(account, name, None)
    }

    /// Frees the names that were shared with a site, except those that this site has taken over and may have to fence there. A
    /// stream that still has a standby or its origin there records that again.
    pub(super) fn forget_peer(&mut self, account: &AccountName, site: &str) {
        let ProtectedNames { all, dirty } = &mut self.protected;
        for (name, (_, record)) in all.get_mut(account).into_iter().flatten() {
            if !record.has_taken_over() && record.peers.remove(site) {
                dirty.insert((account.clone(), name.clone()));
            }
        }
    }

    pub(super) fn keeps_names(&self) -> bool {
        self.level.has_protected_names()
    }
}

impl ProtectedNames {
    fn get(&self, account: &AccountName, name: &str) -> Option<&(u64, ProtectedName)> {
        self.all.get(account)?.get(name)
    }

    fn revision(&self, account: &AccountName, name: &str) -> u64 {
        self.get(account, name).map_or(0, |(revision, _)| *revision)
    }

    fn command(&self, account: &AccountName, name: &str, record: Option<&ProtectedName>) -> MetaCommand {
        let (revision, document) = (self.revision(account, name), record.map(to_document));
        let (account, name) = (account.clone(), name.to_owned());
        MetaCommand::ChangeProtectedName(ProtectedNameChange { account, name, revision, document })
    }

    pub(super) fn change(
        &mut self,
        log_index: u64,
        change: &ProtectedNameChange,
    ) -> Result<MetaReply, ApiError> {
        let ProtectedNameChange { account, name, revision, document } = change;
        if self.revision(account, name) != *revision {
            return Err(ApiError::resource_changed());
        }
        let names = self.all.entry(account.clone()).or_default();
        match document {
            Some(_) if *revision == 0 && names.len() >= NAMES_MAX => {
                return Err(ApiError::replication_refused(format_args!(
                    "the account has {NAMES_MAX} protected names"
                )));
            }
            Some(document) => {
                let record = serde_json::from_str(document).map_err(|_| ApiError::bad_request())?;
                names.insert(name.clone(), (log_index, record));
            }
            None => drop(names.remove(name)),
        }
        self.dirty.insert((account.clone(), name.clone()));
        Ok(MetaReply::ResourceChanged)
    }

    pub(super) fn load(
        &mut self,
        (account, name): (AccountName, String),
        revision: u64,
        document: &str,
    ) -> Result<(), Undecodable> {
        let record = serde_json::from_str(document)
            .map_err(|error| Undecodable(format!("protected name: {error}")))?;
        self.all.entry(account).or_default().insert(name, (revision, record));
        Ok(())
    }

    pub(super) fn dirty_rows(&mut self) -> Vec<StateRow> {
        std::mem::take(&mut self.dirty).iter().map(|(account, name)| self.row(account, name)).collect()
    }

    pub(super) fn all_rows(&self) -> impl Iterator<Item = StateRow> {
        self.all
            .iter()
            .flat_map(move |(account, names)| names.keys().map(move |name| self.row(account, name)))
    }

    fn row(&self, account: &AccountName, name: &str) -> StateRow {
        let document = self.get(account, name).map(|(revision, record)| (*revision, to_document(record)));
        document_rows::encode(account, DocumentKey::ProtectedName(name.to_owned()), document)
    }
}

fn to_document(record: &ProtectedName) -> String {
    serde_json::to_string(record).expect("a record is plain JSON")
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::feed::Promotion;
    use levee_protocol::ids::StreamName;

    use super::*;

    fn promoted(identity: &str, epoch: u64, from: &str) -> Replication {
        let promotions = (2..=epoch).map(|epoch| Promotion { epoch, ..Promotion::default() }).collect();
        let lineage = Some(Lineage { identity: identity.to_owned(), born: 0, promotions });
        Replication { lineage, unfenced_site: from.to_owned(), ..Replication::default() }
    }

    /// Gives the name to a new stream with this state, and returns whether that has changed the record.
    fn record(meta: &mut MetaMachine, name: &str, state: &Replication) -> bool {
        let config = StreamConfig { name: name.to_owned(), ..StreamConfig::default() };
        let (account, name) = (AccountName::global(), StreamName::parse(name).unwrap());
        let stream = meta.add_unplaced(&account, &name, config);
        let command = meta.record_name(&stream, state, "west");
        meta.delete_stream(&account, &name).unwrap();
        command.is_some_and(|command| meta.apply(stream.group.0, &command) == MetaReply::ResourceChanged)
    }

    #[test]
    fn a_tenure_outlives_its_stream_until_the_site_yields() {
        let mut meta = MetaMachine::new();
        let tenure =
            |meta: &MetaMachine| Some(meta.protected_name(&AccountName::global(), "S")?.tenure?.epoch);
        meta.level = FeatureLevel(4);
        assert!(!record(&mut meta, "S", &promoted("a", 3, "east")));
        meta.level = FeatureLevel(5);

        assert!(record(&mut meta, "S", &promoted("a", 3, "east")));
        assert!(!record(&mut meta, "S", &promoted("created again", 1, "")));
        assert!(record(&mut meta, "S", &promoted("a", 1, "")), "restored from an older backup");

        let loaded = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
        assert_eq!((tenure(&meta), tenure(&loaded), loaded.resources().count()), (Some(3), Some(3), 0));
        assert!(record(&mut meta, "S", &Replication { role: Role::Fenced, ..promoted("a", 1, "") }));
        assert_eq!(tenure(&meta), None);
    }

    #[test]
    fn records_are_limited_and_a_changed_one_is_not_forgotten() {
        let (mut meta, account, state) =
            (MetaMachine::new(), AccountName::global(), promoted("a", 2, "east"));
        meta.level = FeatureLevel(5);
        assert_eq!(["A", "B", "C"].map(|name| record(&mut meta, name, &state)), [true, true, false]);
        let commands = ["A", "B"].map(|name| meta.forget_name(&account, name));

        assert!(record(&mut meta, "A", &state));
        for command in &commands {
            meta.apply(100, command);
        }

        let loaded = MetaMachine::load(meta.dirty_rows().into_iter()).unwrap();
        assert_eq!(loaded.protected_names().map(|(_, name, _)| name).collect::<Vec<_>>(), ["A"]);
    }
}
