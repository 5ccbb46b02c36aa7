//! The resources that a backup holds, the record of the last good backup, and the replacement of a stream by a restore.

use std::collections::BTreeSet;

use levee_protocol::api::ApiError;
use levee_protocol::api::backup::{BackedUpResource, Verification, staged_name};
use levee_protocol::command::meta::{ResourceChange, StreamAssignment};
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_protocol::time::Timestamp;

use super::streams::parse_name;
use super::{MetaMachine, MetaReply, Resource};
use crate::resource_copies::RECEIPTS;

/// The collection of the resource that records the last good backup. Stored from feature level 3 on.
pub const BACKUPS: &str = "backups";
/// The names of that resource, and of the one with the last verification.
const LAST: &str = "last";
const VERIFIED: &str = "verified";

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
        self.resource(&AccountName::system(), &record_path(LAST))?.body.parse().ok().map(Timestamp)
    }

    /// The change that sets [`Self::last_backup`].
    #[must_use]
    pub fn record_backup(&self, now: Timestamp) -> ResourceChange {
        self.record(LAST, now.0.to_string())
    }

    /// The result of the last verification that `levee backup create` has reported.
    #[must_use]
    pub fn last_verification(&self) -> Option<Verification> {
        serde_json::from_str(&self.resource(&AccountName::system(), &record_path(VERIFIED))?.body).ok()
    }

    /// The change that sets [`Self::last_verification`].
    #[must_use]
    pub fn record_verification(&self, verification: &Verification) -> ResourceChange {
        self.record(VERIFIED, serde_json::json!(verification).to_string())
    }

    fn record(&self, name: &str, body: String) -> ResourceChange {
        let (account, path) = (AccountName::system(), record_path(name));
        let revision = self.resource(&account, &path).map_or(0, |record| record.revision);
        ResourceChange { account, path, revision, body: Some(body) }
    }

    /// The stream or partition of this name, or else the partitions of that stream.
    #[must_use]
    pub fn streams_named(&self, account: &AccountName, name: &str) -> Vec<StreamAssignment> {
        match StreamName::parse(name).ok().and_then(|name| self.stream(account, &name)) {
            Some(single) => vec![single.clone()],
            None => self.partitions(account, name).cloned().collect(),
        }
    }

    /// Deletes a stream and renames the one that is staged for it, or changes nothing. Feature level 4.
    pub(super) fn replace_with_staged(
        &mut self,
        account: &AccountName,
        name: &StreamName,
        checked: &BTreeSet<GroupId>,
    ) -> Result<MetaReply, ApiError> {
        let old = self.streams_named(account, name.as_str());
        let are_checked = |streams: &[StreamAssignment]| {
            streams.len() == checked.len() && streams.iter().all(|stream| checked.contains(&stream.group))
        };
        if checked.is_empty() {
            return Err(ApiError::bad_request());
        }
        // The response to an earlier attempt was lost.
        if are_checked(&old) {
            return Ok(MetaReply::Partitions(old));
        }
        let (present, mut renamed) = (self.streams_named(account, &staged_name(name.as_str())), Vec::new());
        if !are_checked(&present) {
            return Err(ApiError::replication_refused(
                "the staged copy that was checked has been deleted or changed, perhaps by another restore",
            ));
        }
        for mut staged in present {
            let former = parse_name(&staged.config)?;
            staged.config.name =
                staged.config.staged_for().ok_or_else(ApiError::stream_not_found)?.to_owned();
            staged.revision += 1;
            let new = parse_name(&staged.config)?;
            // A partition also needs the name of its stream to be free.
            let whole = StreamName::parse(staged.config.whole_name()).ok();
            let is_taken = |name| {
                self.stream(account, name).is_some_and(|other| old.iter().all(|old| old.group != other.group))
            };
            if whole.iter().chain([&new]).any(is_taken) {
                return Err(ApiError::stream_name_exists());
            }
            renamed.push((former, new, staged));
        }
        for stream in &old {
            self.take_stream(&(account.clone(), parse_name(&stream.config)?));
        }
        // The record of a partitioned stream ends with its last partition, as in a deletion.
        self.refresh_partitioned();
        for (former, new, stream) in &renamed {
            self.take_stream(&(account.clone(), former.clone()));
            self.put_stream(stream.clone(), new);
        }
        Ok(MetaReply::Partitions(renamed.into_iter().map(|(.., stream)| stream).collect()))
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

fn record_path(name: &str) -> Vec<String> {
    vec![BACKUPS.to_owned(), name.to_owned()]
}
