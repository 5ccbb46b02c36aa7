//! Opens a node's store. Everything that can refuse the start is checked before the first write, so a refused start leaves the
//! directory unchanged.

use std::sync::Arc;

use levee_config::Config;
use levee_config::memory::{self, Memory};
use levee_meta::bootstrap::Membership;
use levee_meta::{Meta, early_start};
use levee_protocol::ids::GroupId;
use levee_runtime::tasks;
use levee_storage::{Options, Storage, Sync, VerifiedStore};

use super::{StartError, new_node_id, node_id};
use crate::volume::Volumes;

/// Locks and checks the store without writing to it. `None` without JetStream.
pub(super) async fn verify(config: &Arc<Config>) -> Result<Option<VerifiedStore>, StartError> {
    if let Err(ignored) = memory::stated_limit() {
        tracing::warn!("{ignored}");
    }
    let Some(dir) = config.jetstream.as_ref().map(levee_config::JetStream::data_dir) else { return Ok(None) };
    if let Some(reason) = config.missing_store_marker() {
        return Err(levee_storage::Error::Open { dir, reason }.into());
    }
    let (memory, caches) = (Memory::of_process().bytes() >> 20, config.levee.cache_bytes >> 20);
    tracing::info!("Memory: {memory} MiB, of which up to {caches} MiB are for the store's caches");
    let config = Arc::clone(config);
    let encryption = config.jetstream.as_ref().and_then(|jetstream| jetstream.encryption.clone());
    let sizes = Options::default().with_cache_bytes(config.levee.cache_bytes);
    // The queue takes the proposals of this server's leaders, and as much from those of its peers.
    let queue_bytes = sizes.queue_bytes.max(2 * Memory::of_process().proposals());
    let cores = tokio::runtime::Handle::current().metrics().num_workers();
    let options = Options { has_peers: config.cluster.is_some(), encryption, queue_bytes, cores, ..sizes };
    let verify = move || VerifiedStore::verify(&dir, options, |storage| dry_run(storage, &config));
    blocking(verify).await.map(Some)
}

/// Recovers, salvages, replaces or creates the store.
pub(super) async fn open(
    verified: Option<VerifiedStore>,
    config: &Config,
) -> Result<Option<Arc<Storage>>, StartError> {
    let Some(verified) = verified else { return Ok(None) };
    // A server without routes is the one that the others join.
    let has_routes = config.cluster.as_ref().is_some_and(|cluster| !cluster.routes.is_empty());
    let dir = config.jetstream.as_ref().map(levee_config::JetStream::data_dir);
    blocking(move || {
        let storage = verified.open()?;
        if let Some(dir) = &dir {
            Volumes::of_process().remember(dir);
        }
        if has_routes && early_start::unbind_if_unused(&storage)? {
            tracing::info!(
                "the store is that of a single server and has never held data, so it starts as a new one"
            );
            // Machines that were cloned after that start have the same id.
            new_node_id(Some(&storage))?;
        }
        Ok(Some(storage))
    })
    .await
}

/// Reads the state that a node needs to start.
fn dry_run(storage: &Arc<Storage>, config: &Config) -> Result<(), StartError> {
    node_id(Some(storage), config)?;
    Membership::load(storage)?;
    Meta::load(storage)?;
    storage.entry_log(GroupId::META, Sync::Always)?;
    Ok(())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // Blocking tasks are not cancelled while the runtime runs, so an error is a panic.
    tasks::offload(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
