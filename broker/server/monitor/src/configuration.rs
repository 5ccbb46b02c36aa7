//! The problems of a server's configuration (broker/design/operations.md). The program reports those of its files, because
//! only it can read them. The comparison with the other servers is here.

mod cluster_block;
mod differences;
mod masking;
mod peers;

use std::sync::Arc;

use levee_reports::problemz::{Affected, Problem, kinds};
use parking_lot::Mutex;

pub(crate) use self::cluster_block::explain_isolation;
use self::masking::without_values;
use crate::Monitor;

/// The latest results of the checks that do not run for each list of problems.
#[derive(Default)]
pub struct ConfigurationProblems(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    reload: Option<String>,
    variables: Option<String>,
    restart: Option<String>,
    certificate: Option<String>,
    of_peers: Vec<Problem>,
}

impl ConfigurationProblems {
    /// Records the error of the last reload, if it had one.
    pub fn set_reload_error(&self, error: Option<&str>) {
        self.0.lock().reload = error
            .map(|error| format!("a reload failed, so the old settings apply: {}", without_values(error)));
    }

    /// Records the environment variables whose new values a reload could not apply.
    pub fn set_outdated_variables(&self, names: &[&str]) {
        self.0.lock().variables = (!names.is_empty()).then(|| {
            let names = names.join(", ");
            format!("a reload kept the old value of {names}: a changed environment variable needs a restart")
        });
    }

    /// Records the error with which a start would fail now, if it would.
    pub fn set_start_error(&self, error: Option<&str>) {
        self.0.lock().restart =
            error.map(|error| format!("it would fail after a restart: {}", without_values(error)));
    }

    /// Records why a certificate will be refused, if one will.
    pub fn set_certificate_fault(&self, fault: Option<String>) {
        self.0.lock().certificate = fault;
    }

    pub(crate) fn list(&self, server: &str) -> Vec<Problem> {
        let latest = self.0.lock();
        let own = [
            (kinds::RELOAD_FAILED, if latest.reload.is_some() { &latest.reload } else { &latest.variables }),
            (kinds::RESTART_WILL_FAIL, &latest.restart),
            (kinds::CERTIFICATE_UNUSABLE, &latest.certificate),
        ];
        let own = own
            .into_iter()
            .filter_map(|(kind, cause)| Some(kind.of(Affected::server(server), cause.as_ref()?)));
        own.chain(latest.of_peers.iter().cloned()).collect()
    }
}

impl Monitor {
    /// Where the program reports the problems of its files.
    #[must_use]
    pub fn configuration_problems(&self) -> Arc<ConfigurationProblems> {
        Arc::clone(&self.configuration)
    }
}
