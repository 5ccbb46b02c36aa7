//! The calls of `levee backup`.

use prost::Message as _;

use super::{Call, Target, command, json, typed};
use crate::api::backup::{
    Accounts, Contents, Merged, Put, PutRequest, ReadRequest, ReplaceRequest, Report, Resources,
    ResourcesRequest, Verification, VerificationReport,
};
use crate::api::endpoints::Endpoint;
use crate::record::Block;

/// The prefix under which the system account makes the requests of a backup or restore in another account.
#[must_use]
pub fn backup_prefix(prefix: &str, account: &str) -> String {
    Endpoint::BackupAccount.target(&[account]).subject_under(prefix)
}

/// What the account has to back up.
#[must_use]
pub fn backup_contents() -> Call<Contents> {
    typed(Endpoint::BackupContents, &[], Vec::new())
}

/// The target and the body of a request for a [`Page`](crate::api::backup::Page), which is not JSON.
#[must_use]
pub fn backup_read(stream: &str, request: &ReadRequest) -> (Target, Vec<u8>) {
    (Endpoint::BackupRead.target(&[stream]), request.encode_to_vec())
}

/// Deletes a stream, a partitioned stream or a partition, and gives its name to the one that is staged for it.
#[must_use]
pub fn backup_replace(stream: &str, request: &ReplaceRequest) -> Call<()> {
    command(Endpoint::BackupReplace.target(&[stream]), json(request))
}

/// Adds messages of a backup to a stream or a partition. Only their ids make a repetition harmless.
#[must_use]
pub fn backup_merge(stream: &str, messages: &Block) -> Call<Merged> {
    typed(Endpoint::BackupMerge, &[stream], messages.as_bytes().to_vec())
}

/// The accounts that have something to back up.
#[must_use]
pub fn backup_accounts() -> Call<Accounts> {
    typed(Endpoint::BackupAccounts, &[], Vec::new())
}

/// A page of an account's event gateway resources, with their secrets.
#[must_use]
pub fn backup_resources(account: &str, request: &ResourcesRequest) -> Call<Resources> {
    typed(Endpoint::BackupResources, &[account], json(request))
}

/// Restores one event gateway resource.
#[must_use]
pub fn backup_put(account: &str, request: &PutRequest) -> Call<Put> {
    typed(Endpoint::BackupPut, &[account], json(request))
}

/// Records that a backup of all accounts begins or is complete.
#[must_use]
pub fn backup_report(request: &Report) -> Call<()> {
    command(Endpoint::BackupReport.target(&[]), json(request))
}

/// Records the result of verifying a backup of all accounts.
#[must_use]
pub fn backup_report_verified(verification: Verification) -> Call<()> {
    command(Endpoint::BackupReport.target(&[]), json(&VerificationReport { verified: Some(verification) }))
}
