//! Opens a node's store. Everything that can refuse the start is checked before the first write, so a refused start leaves the
//! directory unchanged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_config::Config;
use levee_config::memory::{self, Memory};
use levee_jetstream::JetStream;
use levee_meta::bootstrap::Membership;
use levee_meta::{Meta, early_start};
use levee_protocol::ids::GroupId;
use levee_runtime::tasks;
use levee_storage::{Options, Storage, Sync, VerifiedStore};

use super::{StartError, new_node_id, node_id};

/// Turns a leaf's dormant JetStream on if its store has streams, or may have.
pub(super) async fn keep_streams(config: &mut Config) -> Result<(), StartError> {
    let Some(dir) = config.dormant_jetstream().map(levee_config::JetStream::data_dir) else { return Ok(()) };
    let examined = dir.clone();
    if blocking(move || is_without_streams(&examined)).await {
        return Ok(());
    }
    if let Err(error) = config.wake_jetstream() {
        let reason = format!(
            "it may have streams, or be in use, so this server must run JetStream, but {error}; write `jetstream: disabled` to \
             start without this store"
        );
        return Err(levee_storage::Error::Open { dir, reason }.into());
    }
    if let Some(warning) = config.jetstream_by_default() {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// A store that cannot be read proves nothing. The start reports or repairs it.
fn is_without_streams(dir: &Path) -> bool {
    match std::fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
        Ok(true) => true,
        Ok(false) => {
            let mut is_without = false;
            let verified = VerifiedStore::verify(dir, Options::default(), |storage| {
                is_without = early_start::has_streams(storage).is_ok_and(|has| !has);
                Ok::<(), levee_storage::Error>(())
            });
            verified.is_ok() && is_without
        }
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Locks and checks the store without writing to it. `None` without JetStream.
pub(super) async fn verify(config: &Arc<Config>) -> Result<Option<VerifiedStore>, StartError> {
    if let Err(ignored) = memory::stated_limit() {
        tracing::warn!("{ignored}");
    }
    let Some(dir) = data_dir(config) else { return Ok(None) };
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
    let options = Options { has_peers: config.cluster.is_some(), encryption, queue_bytes, ..sizes };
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
    blocking(move || {
        let storage = verified.open()?;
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

fn data_dir(config: &Config) -> Option<PathBuf> {
    config.jetstream.as_ref().map(levee_config::JetStream::data_dir)
}

/// A message with the way to migrate, if the store directory holds streams of nats-server.
#[must_use]
pub fn unmigrated_streams(config: &Config) -> Option<String> {
    let dir = data_dir(config)?;
    let count = levee_storage::streams_of_nats_server(&dir);
    (count > 0).then(|| {
        format!(
            "{} holds streams of nats-server ({count}), which Levee does not read and leaves unchanged. To migrate them, run \
             nats-server and Levee side by side, and copy them with `levee migrate --from NATS_URL --server LEVEE_URL`",
            dir.display()
        )
    })
}

/// Logs an error if the server runs empty beside streams of nats-server.
pub(super) fn report_unmigrated_streams(config: &Config, jetstream: &JetStream) {
    if jetstream.nodes.meta().read(|meta| meta.all_streams().next().is_none())
        && let Some(message) = unmigrated_streams(config)
    {
        tracing::error!("{message}");
    }
}
