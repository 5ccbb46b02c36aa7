//! The rows of resources, protected names and site records. All three were released in the form of a [`Resource`], and the
//! [`DocumentKey`] in its path tells them apart.

use levee_protocol::command::Undecodable;
use levee_protocol::command::codec::meta::DocumentKey;
use levee_protocol::ids::AccountName;

use super::state::{from_value, to_value};
use super::{MetaMachine, Resource};
use crate::rows::{RowKind, StateRow};

/// The row of a document with its revision, or its deletion.
pub(super) fn encode(account: &AccountName, key: DocumentKey, document: Option<(u64, String)>) -> StateRow {
    let path = key.into_path();
    // Names contain no control characters.
    let key = format!("{}\0{}", account.as_str(), path.join("\0")).into_bytes();
    let value = document
        .map(|(revision, body)| to_value(&Resource { account: account.clone(), path, revision, body }));
    StateRow { kind: RowKind::MetaResource, key, value }
}

/// Adds the document of a row to the machine.
pub(super) fn load(machine: &mut MetaMachine, value: &[u8]) -> Result<(), Undecodable> {
    let Resource { account, path, revision, body } = from_value(RowKind::MetaResource, value)?;
    match DocumentKey::from_path(path) {
        DocumentKey::Resource(path) => machine.resources.load(Resource { account, path, revision, body }),
        DocumentKey::ProtectedName(name) => machine.protected.load((account, name), revision, &body)?,
        DocumentKey::SiteRecord(kind, name) => {
            machine.site_records.load((account, kind, name), revision, body)
        }
    }
    Ok(())
}
