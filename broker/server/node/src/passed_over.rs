//! Finds the stores that a start would pass over. The server would look healthy without their streams, and its cluster may need
//! the vote in them. Nothing is locked or written, so the server may be running.

use std::path::{Path, PathBuf};

use levee_config::{Config, JetStream};
use levee_storage::{is_store, streams_of_nats_server};

use crate::volume::Volumes;

/// The default `store_dir` of `levee serve` up to 0.7.0.
const WORKING_STORE_DIR: &str = "levee-data";

/// Why the server must not start, and the remedy, if it would leave a store unread.
#[must_use]
pub fn passed_over_store(config: &Config) -> Option<String> {
    let Some(jetstream) = &config.jetstream else {
        let store_dir = config.unmentioned_jetstream.as_ref()?.store_dir.as_deref();
        let store_dir = with_store(store_dir.unwrap_or_else(|| Path::new(WORKING_STORE_DIR)))?;
        return Some(format!(
            "{dir} holds a store, but a file that does not mention JetStream runs none. To use the store, add \
             `jetstream {{ store_dir: \"{dir}\" }}` to the file. To run without it, add `jetstream: disabled`",
            dir = store_dir.display()
        ));
    };
    let own = jetstream.data_dir();
    let refusal = Volumes::of_process().unmounted(&own).or_else(|| unmigrated(&own));
    refusal.or_else(|| if jetstream.store_dir.is_none() { in_other_default(&own) } else { None })
}

/// For a server without `store_dir`, whose data goes to `own`.
fn in_other_default(own: &Path) -> Option<String> {
    // The default of nats-server, and up to 0.7.0 that of Levee under its name.
    let temporary = std::env::temp_dir().join("nats");
    let mut found = [Path::new(WORKING_STORE_DIR), temporary.as_path()].into_iter().filter_map(with_store);
    // One may be a link to the other.
    let is_own = |store_dir: &Path| data_dir(store_dir).canonicalize().ok() == own.canonicalize().ok();
    let Some(store_dir) = found.find(|store_dir| !is_own(store_dir)) else {
        // Beside a store of this server, they are those of some other server on this machine.
        return if is_store(own) { None } else { unmigrated(&data_dir(&temporary)) };
    };
    Some(format!(
        "{dir} holds a store, but without `store_dir` this server would use {}. To use that store, add the line \
         `store_dir: \"{dir}\"` to the file, or pass `--store_dir {dir}`. To run without it, name another directory",
        own.display(),
        dir = store_dir.display()
    ))
}

fn unmigrated(dir: &Path) -> Option<String> {
    let count = streams_of_nats_server(dir);
    (count > 0).then(|| {
        format!(
            "{} holds streams of nats-server ({count}), which Levee cannot read. Give Levee a `store_dir` of its own, run both \
             servers, and copy the streams with `levee migrate --from NATS_URL --server LEVEE_URL`. If they are not needed, move \
             the directories of their accounts elsewhere",
            dir.display()
        )
    })
}

/// The absolute path of a `store_dir`, if it has a store.
fn with_store(store_dir: &Path) -> Option<PathBuf> {
    is_store(&data_dir(store_dir))
        .then(|| std::path::absolute(store_dir).unwrap_or_else(|_| store_dir.to_owned()))
}

fn data_dir(store_dir: &Path) -> PathBuf {
    JetStream { store_dir: Some(store_dir.to_owned()), ..JetStream::default() }.data_dir()
}
