//! Small documents on how an account stands with other sites, by kind and name. Meta does not interpret them. Feature level 6.
//!
//! A record is written and stored as a [`Resource`](super::Resource) with the path `site`, kind, name. No frontend has a path of three
//! parts, and neither frontends, backups nor other sites see these.

use levee_protocol::api::ApiError;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::command::meta_entry::MetaCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::AccountName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::MetaMachine;

const ROOT: &str = "site";

pub(super) fn is_path(path: &[String]) -> bool {
    matches!(path, [root, _, _] if root == ROOT)
}

fn path(kind: &str, name: &str) -> Vec<String> {
    [ROOT, kind, name].map(str::to_owned).into()
}

impl MetaMachine {
    /// One record.
    #[doc(hidden)]
    #[must_use]
    pub fn site_record<T: DeserializeOwned>(
        &self,
        account: &AccountName,
        kind: &str,
        name: &str,
    ) -> Option<T> {
        serde_json::from_str(&self.site_records.all.get(&(account.clone(), path(kind, name)))?.body).ok()
    }

    /// The records of a kind, by account and name.
    #[doc(hidden)]
    pub fn site_records<'a, T: DeserializeOwned>(
        &'a self,
        kind: &'a str,
    ) -> impl Iterator<Item = (&'a AccountName, &'a str, T)> {
        self.site_records.all.values().filter(move |record| record.path[1] == kind).filter_map(|record| {
            Some((&record.account, record.path[2].as_str(), serde_json::from_str(&record.body).ok()?))
        })
    }

    /// An account's records of a kind, by name.
    pub(super) fn site_records_of<'a, T: DeserializeOwned>(
        &'a self,
        account: &'a AccountName,
        kind: &'a str,
    ) -> impl Iterator<Item = (&'a str, T)> {
        let later =
            self.site_records.all.range((account.clone(), path(kind, ""))..).map(|(_, record)| record);
        later
            .take_while(move |record| record.account == *account && record.path[1] == kind)
            .filter_map(|record| Some((record.path[2].as_str(), serde_json::from_str(&record.body).ok()?)))
    }

    /// The command that writes or deletes a record, unless it changes first.
    #[doc(hidden)]
    pub fn set_site_record<T: Serialize>(
        &self,
        account: &AccountName,
        kind: &str,
        name: &str,
        record: Option<&T>,
    ) -> Result<MetaCommand, ApiError> {
        self.require_level("this setting between sites", FeatureLevel::V6)?;
        let key = (account.clone(), path(kind, name));
        let revision = self.site_records.all.get(&key).map_or(0, |known| known.revision);
        let body = record.map(serde_json::to_string).transpose().map_err(ApiError::stream_general)?;
        Ok(MetaCommand::ChangeResource(ResourceChange { account: key.0, path: key.1, revision, body }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::MetaReply;

    #[test]
    fn a_record_needs_level_6_survives_a_checkpoint_and_is_no_resource() {
        let (mut meta, account) = (MetaMachine::new(), AccountName::global());
        meta.level = FeatureLevel::V5;
        assert!(meta.set_site_record(&account, "kind", "west", Some(&1)).is_err());
        meta.level = FeatureLevel::V6;
        let command = meta.set_site_record(&account, "kind", "west", Some(&1)).unwrap();

        assert_eq!(meta.apply_command(1, &command), MetaReply::ResourceChanged);
        assert_eq!(meta.apply_command(2, &command), MetaReply::Rejected(ApiError::resource_changed()));

        for rows in [meta.all_rows(), meta.dirty_rows()] {
            let loaded = MetaMachine::load(rows.into_iter()).unwrap();
            assert_eq!(loaded.site_records::<u8>("kind").collect::<Vec<_>>(), [(&account, "west", 1)]);
            assert_eq!(loaded.resources().count(), 0);
        }
    }
}
