//! Checks the files of a running server as its next start would, and reports what would fail. It applies nothing.

use std::sync::Arc;
use std::time::Duration;

use levee_config::{Config, ConfigError, JetStream, Source};
use levee_monitor::configuration::ConfigurationProblems;
use levee_storage::match_key;

use super::inputs::UsedFiles;
use crate::check::handshake::{self, Fault};
use crate::check::{files, network};

const INTERVAL: Duration = Duration::from_secs(3);

/// Reads the configuration of this process.
pub(crate) type Read = Arc<dyn Fn(&dyn Source) -> Result<Config, ConfigError> + Send + Sync>;

/// What the server started with, and so is known to work.
pub(crate) struct Watch {
    read: Read,
    store: Option<JetStream>,
    /// Such as a certificate whose authority only the other side knows.
    harmless: Vec<Fault>,
}

impl Watch {
    pub(crate) fn new(started: &Config, read: Read) -> Self {
        let mut harmless = handshake::faults(started, &UsedFiles::default());
        harmless.retain(|fault| !fault.is_certain());
        Self { read, store: started.jetstream.clone(), harmless }
    }

    /// Watches until the process exits. It has a thread, because a file system can hang.
    pub(crate) fn start(self, problems: Arc<ConfigurationProblems>) {
        let thread = std::thread::Builder::new().name("configuration".to_owned());
        if let Err(error) = thread.spawn(move || self.run(&problems)) {
            tracing::warn!("can not watch the configuration: {error}");
        }
    }

    fn run(&self, problems: &ConfigurationProblems) {
        let mut logged = None;
        loop {
            let used = UsedFiles::default();
            let loaded = self.load(&used);
            let mut fault = None;
            for round in 0_u64.. {
                // Files are not replaced atomically, so they count only once they have been unchanged for an interval.
                std::thread::sleep(INTERVAL);
                if used.have_changed() {
                    break;
                }
                let error = match &loaded {
                    Ok(config) => {
                        // A certificate can become valid by time alone.
                        if round == 0 || fault.is_some() {
                            fault = self.certificate_fault(config, &used);
                            problems.set_certificate_fault(fault.clone());
                        }
                        config
                            .missing_store_marker()
                            .or_else(|| levee_node::passed_over_store(config))
                            .or_else(|| files::faults(config).pop())
                            .or_else(|| network::foreign_address(config))
                    }
                    Err(error) => (!used.is_inconclusive()).then(|| error.clone()),
                };
                problems.set_start_error(error.as_deref());
                if error != logged {
                    for line in error.iter().flat_map(|error| error.lines()) {
                        tracing::warn!("this server would fail after a restart: {line}");
                    }
                    logged = error;
                }
            }
        }
    }

    fn load(&self, source: &dyn Source) -> Result<Config, String> {
        let config = (self.read)(source).map_err(|error| error.to_string())?;
        // Deriving a key is slow on purpose.
        if let Some((old, new)) = self.store.as_ref().zip(config.jetstream.as_ref())
            && old.encryption != new.encryption
        {
            match_key(&new.data_dir(), new.encryption.as_ref()).map_err(|error| error.to_string())?;
        }
        Ok(config)
    }

    fn certificate_fault(&self, config: &Config, source: &dyn Source) -> Option<String> {
        let fault =
            handshake::faults(config, source).into_iter().find(|fault| !self.harmless.contains(fault));
        fault.map(|fault| format!("its certificate {fault}"))
    }
}
