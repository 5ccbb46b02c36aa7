//! The [site records](levee_protocol::api::site::records). Neither frontends, backups nor other sites see them. Feature level 6.
//!
//! Only readers parse a record. So one that does not parse fails what depends on it, but neither an entry nor a start, and can be
//! replaced like any other.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::ApiError;
use levee_protocol::api::site::records::{RecordKind, SiteRecord, UnreadableRecord};
use levee_protocol::command::codec::meta::DocumentKey;
use levee_protocol::command::meta::SiteRecordChange;
use levee_protocol::ids::AccountName;

use super::resources::{RECORDS_MAX, check_capacity};
use super::{MetaMachine, MetaReply, document_rows};
use crate::rows::StateRow;

/// The account, the kind and the name.
type Key = (AccountName, RecordKind, String);

#[derive(Debug, Default)]
pub(super) struct SiteRecords {
    all: BTreeMap<Key, Stored>,
    dirty: BTreeSet<Key>,
}

#[derive(Debug)]
struct Stored {
    /// The log index of its last change.
    revision: u64,
    document: String,
}

impl MetaMachine {
    /// One record.
    pub fn site_record<T: SiteRecord>(
        &self,
        account: &AccountName,
        name: &str,
    ) -> Result<Option<T>, UnreadableRecord> {
        let key = (account.clone(), T::KIND, name.to_owned());
        self.site_records.all.get(&key).map(|stored| parse(&key, stored)).transpose()
    }

    /// The records of a kind, by account and name.
    pub fn site_records<T: SiteRecord>(
        &self,
    ) -> impl Iterator<Item = (&AccountName, &str, Result<T, UnreadableRecord>)> {
        let of_kind = self.site_records.all.iter().filter(|(key, _)| key.1 == T::KIND);
        of_kind.map(|(key, stored)| (&key.0, key.2.as_str(), parse(key, stored)))
    }

    /// An account's records of a kind, by name.
    pub(super) fn site_records_of<'a, T: SiteRecord>(
        &'a self,
        account: &'a AccountName,
    ) -> impl Iterator<Item = (&'a str, Result<T, UnreadableRecord>)> {
        let of_kind = self.site_records.of(account).filter(|(key, _)| key.1 == T::KIND);
        of_kind.map(|(key, stored)| (key.2.as_str(), parse(key, stored)))
    }

    /// The records of all accounts that do not parse.
    pub fn unreadable_site_records(&self) -> impl Iterator<Item = UnreadableRecord> {
        self.site_records.all.iter().filter_map(check)
    }

    /// Those of one account.
    pub(super) fn unreadable_site_records_of<'a>(
        &'a self,
        account: &'a AccountName,
    ) -> impl Iterator<Item = UnreadableRecord> {
        self.site_records.of(account).filter_map(check)
    }

    /// The change that writes or deletes a record, also one that does not parse, unless it changes first. `None` if it is as wanted.
    pub fn set_site_record<T: SiteRecord>(
        &self,
        account: &AccountName,
        name: &str,
        wanted: Option<&T>,
    ) -> Result<Option<SiteRecordChange>, ApiError> {
        if self.site_record::<T>(account, name).is_ok_and(|stored| stored.as_ref() == wanted) {
            return Ok(None);
        }
        let key = (account.clone(), T::KIND, name.to_owned());
        let revision = self.site_records.revision(&key);
        let document = wanted.map(serde_json::to_string).transpose().map_err(ApiError::stream_general)?;
        let (account, kind, name) = key;
        Ok(Some(SiteRecordChange { account, kind, name, revision, document }))
    }
}

impl SiteRecords {
    pub(super) fn change(
        &mut self,
        log_index: u64,
        change: &SiteRecordChange,
    ) -> Result<MetaReply, ApiError> {
        let SiteRecordChange { account, kind, name, revision, document } = change;
        let key = (account.clone(), kind.clone(), name.clone());
        if self.revision(&key) != *revision {
            return Err(ApiError::resource_changed());
        }
        if let Some(document) = document {
            let others = self.of(account).filter(|(other, _)| **other != key);
            check_capacity(others.map(|(_, other)| &other.document).chain([document]), RECORDS_MAX)?;
            self.load(key.clone(), log_index, document.clone());
            self.dirty.insert(key);
        } else if self.all.remove(&key).is_some() {
            self.dirty.insert(key);
        }
        Ok(MetaReply::ResourceChanged)
    }

    fn revision(&self, key: &Key) -> u64 {
        self.all.get(key).map_or(0, |stored| stored.revision)
    }

    fn of<'a>(&'a self, account: &'a AccountName) -> impl Iterator<Item = (&'a Key, &'a Stored)> {
        let later = self.all.range((account.clone(), RecordKind::FIRST, String::new())..);
        later.take_while(move |(key, _)| key.0 == *account)
    }

    pub(super) fn load(&mut self, key: Key, revision: u64, document: String) {
        self.all.insert(key, Stored { revision, document });
    }

    pub(super) fn dirty_rows(&mut self) -> Vec<StateRow> {
        std::mem::take(&mut self.dirty).iter().map(|key| self.row(key)).collect()
    }

    pub(super) fn all_rows(&self) -> impl Iterator<Item = StateRow> {
        self.all.keys().map(|key| self.row(key))
    }

    fn row(&self, key @ (account, kind, name): &Key) -> StateRow {
        let document = self.all.get(key).map(|stored| (stored.revision, stored.document.clone()));
        document_rows::encode(account, DocumentKey::SiteRecord(kind.clone(), name.clone()), document)
    }
}

fn parse<T: SiteRecord>(key: &Key, stored: &Stored) -> Result<T, UnreadableRecord> {
    serde_json::from_str(&stored.document).map_err(|error| unreadable(key, &error))
}

fn check((key, stored): (&Key, &Stored)) -> Option<UnreadableRecord> {
    key.1.check(&stored.document).err().map(|error| unreadable(key, &error))
}

fn unreadable(key: &Key, error: &serde_json::Error) -> UnreadableRecord {
    let (account, kind, name) = key.clone();
    UnreadableRecord { account, kind, name, reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::site::ProtectRule;
    use levee_protocol::api::site::clients::{Home, HomeState};
    use levee_protocol::api::site::protection::{Exclusions, Notice, Policy};
    use levee_protocol::api::site::records::Stopped;
    use levee_protocol::command::MetaCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::StreamName;

    use super::*;
    use crate::meta::protection;

    fn apply(meta: &mut MetaMachine, index: u64, change: SiteRecordChange) -> MetaReply {
        meta.apply(index, &MetaCommand::ChangeSiteRecord(change))
    }

    /// A machine that has restarted with a record about `east` that does not parse.
    fn with_unreadable(account: &AccountName, kind: RecordKind) -> MetaMachine {
        let (mut meta, document) = (MetaMachine::new(), Some("[1".to_owned()));
        meta.level = FeatureLevel(6);
        let change =
            SiteRecordChange { account: account.clone(), kind, name: "east".into(), revision: 0, document };
        assert_eq!(apply(&mut meta, 1, change), MetaReply::ResourceChanged);
        MetaMachine::load(meta.all_rows().into_iter()).unwrap()
    }

    #[test]
    fn a_record_survives_a_checkpoint_and_is_no_resource() {
        let (mut meta, account, mark) = (MetaMachine::new(), AccountName::global(), Some(&Stopped::MARK));
        meta.level = FeatureLevel(6);
        let change = meta.set_site_record(&account, "west", mark).unwrap().unwrap();
        assert_eq!(change.document.as_deref(), Some("true"));

        assert_eq!(apply(&mut meta, 1, change.clone()), MetaReply::ResourceChanged);
        assert_eq!(apply(&mut meta, 2, change), MetaReply::Rejected(ApiError::resource_changed()));

        assert_eq!(meta.set_site_record(&account, "west", mark), Ok(None));
        for rows in [meta.all_rows(), meta.dirty_rows()] {
            let loaded = MetaMachine::load(rows.into_iter()).unwrap();
            assert_eq!(loaded.site_records().collect::<Vec<_>>(), [(&account, "west", Ok(Stopped::MARK))]);
            assert_eq!(loaded.resources().count(), 0);
        }
    }

    #[test]
    fn a_record_that_does_not_parse_is_an_error_until_it_is_replaced_or_deleted() {
        fn check<T: SiteRecord + std::fmt::Debug>(record: &T) {
            let account = AccountName::global();
            for wanted in [Some(record), None] {
                let mut meta = with_unreadable(&account, T::KIND);
                let error = meta.site_record::<T>(&account, "east").unwrap_err();
                let named = format!("{}/east of account {account} does not parse", T::KIND.as_str());
                assert!(error.to_string().contains(&named), "{error}");
                assert_eq!(protection::of_account(&meta, &account).unreadable, std::slice::from_ref(&error));
                assert_eq!(meta.unreadable_site_records().collect::<Vec<_>>(), [error]);

                let change = meta.set_site_record(&account, "east", wanted).unwrap().unwrap();
                assert_eq!(apply(&mut meta, 2, change), MetaReply::ResourceChanged);

                assert_eq!(meta.site_record::<T>(&account, "east").unwrap().as_ref(), wanted);
                assert_eq!(meta.unreadable_site_records().count(), 0);
            }
        }

        check(&Exclusions(vec!["TMP_*".to_owned()]));
        check(&Notice::default());
        check(&Policy::default());
        check(&Stopped::MARK);
        check(&Home { version: 1, site: "east".into(), others: BTreeSet::new(), state: HomeState::Moved });
    }

    #[test]
    fn no_decision_takes_a_record_that_does_not_parse_for_absent() {
        let (account, name) = (AccountName::global(), StreamName::parse("S").unwrap());
        let policy = Policy {
            rule: ProtectRule { from: "east".into(), ..ProtectRule::default() },
            ..Policy::default()
        };
        let [excluded, mut notice, stopped] =
            [RecordKind::Exclusions, RecordKind::Notice, RecordKind::Stopped]
                .map(|kind| with_unreadable(&account, kind));
        let stream = notice.add_unplaced(
            &account,
            &name,
            StreamConfig { name: "S".into(), ..StreamConfig::default() },
        );
        let later = with_unreadable(&AccountName::system(), RecordKind::LaterAccounts);

        assert!(excluded.is_excluded(&account, "east", "S").is_err());
        assert_eq!(excluded.is_excluded(&account, "north", "S"), Ok(false));
        assert!(protection::is_covered(&notice, &account, "east", "S").is_err());
        assert!(protection::standby_sites(&notice, &stream).is_err());
        assert!(protection::is_new_account(&notice, &account, &policy).is_err());
        assert!(protection::is_new_account(&stopped, &account, &policy).is_err());
        assert!(
            protection::of_account(&later, &account)
                .require_readable(&RecordKind::LaterAccounts, "east")
                .is_err()
        );
    }
}
