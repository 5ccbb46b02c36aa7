//! Refuses changes to the resources of a standby or a fenced stream.
//!
//! A fence is in the stream's log and a change in the meta log, so the meta leader orders them: a change that found its stream
//! writable is applied before any later export. The export that precedes a planned promotion follows the fence, and so has
//! every change that was accepted.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::{AccountName, StreamName};
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use crate::resources::Resources;

/// The changes in progress, by account. Each holds a read lock.
#[derive(Default)]
pub(super) struct Changes(Mutex<BTreeMap<AccountName, Arc<RwLock<()>>>>);

impl Changes {
    /// Waits for the changes that have been admitted.
    pub(super) async fn finished(&self, account: &AccountName) {
        let lock = self.0.lock().get(account).cloned();
        if let Some(lock) = lock {
            drop(lock.write().await);
        }
    }
}

/// Checks a change on the meta leader. The caller keeps the result until the change is applied.
pub(super) async fn admit(
    resources: &Resources,
    change: &ResourceChange,
) -> Result<OwnedRwLockReadGuard<()>, ApiError> {
    let account = &change.account;
    let lock = Arc::clone(resources.changes.0.lock().entry(account.clone()).or_default());
    let admitted = lock.read_owned().await;
    let (streams, deletes_own) = resources.server.nodes.meta().read(|meta| {
        let is_own = meta.resource(account, &change.path).is_some_and(|resource| !resource.is_copy());
        (meta.streams_of_change(change), is_own && change.body.is_none())
    });
    for stream in streams {
        match check_writable(resources, account, &stream).await {
            // That resolves a conflict in favor of the other site.
            Err(error) if deletes_own && error.err_code == ApiError::stream_is_standby("").err_code => {}
            checked => checked?,
        }
    }
    Ok(admitted)
}

/// Fails if the resources of a stream belong to another site. A stream that does not exist is writable.
pub(super) async fn check_writable(
    resources: &Resources,
    account: &AccountName,
    stream: &str,
) -> Result<(), ApiError> {
    let Ok(name) = StreamName::parse(stream) else { return Ok(()) };
    // The partitions of a stream have one role.
    let found = resources.server.nodes.meta().read(|meta| {
        let config = &meta.stream(account, &name).or_else(|| meta.partitions(account, stream).next())?.config;
        Some((config.name.clone(), config.standby_of().map(str::to_owned)))
    });
    let Some((first, origin)) = found else { return Ok(()) };
    match origin {
        Some(site) => {
            let description = format!(
                "the stream {stream} is a standby, and its resources are copies; change them in site {site}"
            );
            return Err(ApiError { description, ..ApiError::stream_is_standby(&site) });
        }
        None if resources.server.links().has_remotes() => {}
        None => return Ok(()),
    }
    match resources.api.send::<Replication>(account, Endpoint::SiteInfo, &first, &()).await {
        Ok(Replication { role: Role::Fenced, site, epoch, .. }) => Err(ApiError::stream_fenced(site, epoch)),
        // It has rejoined since meta was read, or is being promoted.
        Ok(Replication { role: Role::Standby, .. }) => Err(ApiError::not_available()),
        Err(error) if error.err_code != ApiError::stream_not_found().err_code => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
