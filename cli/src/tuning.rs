//! Operating system settings applied before a node starts, and the share of open files left for clients.

use levee_config::{Config, JetStream, disk_free};
use levee_runtime::net::descriptors;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::serve::END_WITH_PARENT;

/// Files besides clients and messages: up to 512 tables of the store and its logs, links to other nodes,
/// monitoring, worker processes, a few connections to webhooks, and connections that are being rejected.
const FILES_RESERVED: u64 = 1024;
/// Messages are stored in files of this size, each of which is open twice.
const SEGMENT_BYTES: u64 = 128 << 20;

/// How many files this process may have open, and how many of them are not for clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Files {
    /// `None` if unlimited.
    max: Option<u64>,
    reserved: u64,
    /// The `max_file` that `reserved` is for.
    max_storage: Option<u64>,
}

/// Tunes this process. No failure here prevents the start.
pub(crate) fn apply(config: &Config) -> Files {
    // The kernel would back sparse buffers with 2 MiB pages; thousands of connections then hold gigabytes they
    // do not use, and the page being assembled stalls the write that touched it.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!("can not disable transparent huge pages: {error}");
    }
    // Sockets and store files: the soft limit of a shell is often 1024.
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("can not raise the limit of open files above {:?}: {error}", limit.current);
        }
    }
    let files = Files::of(config);
    files.enforce();
    files
}

/// The number of file descriptors that message files may eventually need.
fn store_files(jetstream: &JetStream) -> u64 {
    let dir = jetstream.data_dir();
    let there = std::fs::read_dir(dir.join("values")).map_or(0, |files| files.count() as u64);
    let room = jetstream.max_storage.map_or(u64::MAX, |max| max.saturating_sub(there * SEGMENT_BYTES));
    2 * (there + disk_free(&dir).min(room) / SEGMENT_BYTES)
}

impl Files {
    fn of(config: &Config) -> Self {
        let jetstream = config.jetstream.as_ref();
        Self {
            max: getrlimit(Resource::Nofile).current,
            reserved: FILES_RESERVED + jetstream.map_or(0, store_files),
            max_storage: jetstream.and_then(|jetstream| jetstream.max_storage),
        }
    }

    /// The budget for a reloaded configuration. It changes only with `max_file`, so that newly stored messages do not cause
    /// clients to be disconnected.
    pub(crate) fn after_reload(self, config: &Config) -> Self {
        let reloaded = Self::of(config);
        if reloaded.max_storage == self.max_storage { self } else { reloaded }
    }

    /// Limits the descriptors of connections to this budget.
    pub(crate) fn enforce(self) {
        descriptors::set_budget(self.for_connections().unwrap_or(u64::MAX));
    }

    /// Connections get a share even if the store may eventually need nearly all descriptors.
    fn for_connections(self) -> Option<u64> {
        self.max.map(|max| max.saturating_sub(self.reserved).max(max / 4))
    }

    /// Lowers `max_connections`, with a warning, if clients could exhaust the file descriptors: a store that
    /// can't open its next file stops the node.
    pub(crate) fn limit(self, max_connections: &mut Option<u64>) {
        let Some(warning) = self.clamp_connections(max_connections) else { return };
        // The nodes of `levee dev` serve few clients, and their user did not choose the limit.
        if std::env::var_os(END_WITH_PARENT).is_some() {
            tracing::debug!("{warning}");
        } else {
            tracing::warn!("{warning}");
        }
    }

    /// Like [`Self::limit`], but returns the warning.
    pub(crate) fn clamp_connections(self, max_connections: &mut Option<u64>) -> Option<String> {
        let (max, kept, most) = (self.max?, self.reserved, self.for_connections()?);
        let wanted = max_connections.replace(max_connections.map_or(most, |wanted| wanted.min(most)));
        if wanted.is_some_and(|wanted| wanted <= most) {
            return None;
        }
        let wanted = wanted.map_or_else(|| "unlimited".to_owned(), |wanted| wanted.to_string());
        Some(format!(
            "max_connections is {most} instead of {wanted}: this process may have {max} files open, and the store may need \
             {kept} of them; for more clients raise the limit (LimitNOFILE= of the systemd unit, ulimit -n)"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_the_store_the_files_that_it_may_need() {
        let left = |wanted, max, store_files| {
            let mut max_connections = wanted;
            let files = Files { max: Some(max), reserved: FILES_RESERVED + store_files, max_storage: None };
            let warning = files.clamp_connections(&mut max_connections);
            (max_connections, warning.is_some())
        };

        assert_eq!(left(Some(65_536), 1 << 20, 16_000), (Some(65_536), false));
        assert_eq!(left(Some(65_536), 65_536, 1600), (Some(62_912), true));
        assert_eq!(left(None, 65_536, 1600), (Some(62_912), true));
        assert_eq!(left(Some(100), 4096, 1600), (Some(100), false));
        assert_eq!(left(Some(65_536), 4096, 1600), (Some(1472), true));
        assert_eq!(left(Some(65_536), 4096, 16_000), (Some(1024), true), "not nobody");
    }
}
