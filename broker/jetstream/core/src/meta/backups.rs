//! The resources that a backup holds, and the record of the last good backup.

use levee_protocol::api::backup::BackedUpResource;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;

use super::{MetaMachine, Resource};
use crate::resource_copies::RECEIPTS;

/// The collection of the resource that records the last good backup. Stored from feature level 3 on.
pub const BACKUPS: &str = "backups";

impl MetaMachine {
    /// An account's resources, without those that only make sense in this cluster.
    pub fn resources_to_back_up<'a>(
        &'a self,
        account: &AccountName,
    ) -> impl Iterator<Item = &'a Resource> + use<'a> {
        self.resources_of(account).filter(|resource| may_back_up(&resource.path))
    }

    /// A resource as a backup holds it.
    #[must_use]
    pub fn backed_up(&self, resource: &Resource) -> BackedUpResource {
        let (account, path) = (resource.account.clone(), resource.path.clone());
        let streams = self.streams_of_change(&ResourceChange { account, path, revision: 0, body: None });
        BackedUpResource {
            path: resource.path.clone(),
            stream: streams.into_iter().next().unwrap_or_default(),
            body: format!("{{{}", resource.members()),
        }
    }

    /// When the last good backup ended or, before there was one, when the first began.
    #[must_use]
    pub fn last_backup(&self) -> Option<Timestamp> {
        self.resource(&AccountName::system(), &record_path())?.body.parse().ok().map(Timestamp)
    }

    /// The change that sets [`Self::last_backup`].
    #[must_use]
    pub fn record_backup(&self, now: Timestamp) -> ResourceChange {
        let (account, path) = (AccountName::system(), record_path());
        let revision = self.resource(&account, &path).map_or(0, |record| record.revision);
        ResourceChange { account, path, revision, body: Some(now.0.to_string()) }
    }
}

/// Whether a backup may hold a resource of this path.
#[must_use]
pub fn may_back_up(path: &[String]) -> bool {
    let is_name = |name: &String| (1..=255).contains(&name.len()) && !name.contains(char::is_control);
    matches!(path.len(), 2 | 4)
        && path.iter().all(is_name)
        && ![RECEIPTS, BACKUPS].contains(&path[0].as_str())
}

fn record_path() -> Vec<String> {
    vec![BACKUPS.to_owned(), "last".to_owned()]
}
