//! The problems of a server's configuration (broker/design/operations.md). The program reports those of its files, because
//! only it can read them. The comparison with the other servers is here.

mod differences;
mod peers;

use std::sync::Arc;

use levee_config::Config;
use levee_reports::problemz::{Affected, Problem, kinds};
use parking_lot::Mutex;

use crate::Monitor;

/// The latest results of the checks that do not run for each list of problems.
#[derive(Default)]
pub struct ConfigurationProblems(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    reload: Option<String>,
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

    /// Records the error with which a start would fail now, if it would.
    pub fn set_start_error(&self, error: Option<&str>) {
        self.0.lock().restart =
            error.map(|error| format!("it would fail after a restart: {}", without_values(error)));
    }

    /// Records why a certificate will be refused, if one will.
    pub fn set_certificate_fault(&self, fault: Option<String>) {
        self.0.lock().certificate = fault;
    }

    pub(crate) fn list(&self, server: &str, config: &Config) -> Vec<Problem> {
        let unencrypted = config.unencrypted_passwords();
        let latest = self.0.lock();
        let own = [
            (kinds::RELOAD_FAILED, &latest.reload),
            (kinds::RESTART_WILL_FAIL, &latest.restart),
            (kinds::CERTIFICATE_UNUSABLE, &latest.certificate),
            (kinds::PASSWORDS_UNENCRYPTED, &unencrypted),
        ];
        let own = own
            .into_iter()
            .filter_map(|(kind, cause)| Some(kind.of(Affected::server(server), cause.as_ref()?)));
        own.chain(latest.of_peers.iter().cloned()).collect()
    }
}

impl Monitor {
    /// Where the program reports the problems of its files.
    #[doc(hidden)]
    #[must_use]
    pub fn configuration_problems(&self) -> Arc<ConfigurationProblems> {
        Arc::clone(&self.scraper.configuration)
    }
}

/// The first line of an error, up to where it quotes the file. The monitoring port needs no login, and after a misplaced
/// quote or `$`, the parser quotes a password.
fn without_values(error: &str) -> String {
    let line = error.lines().next().unwrap_or_default();
    if let Some((setting, _)) = line.split_once(": old=") {
        return format!("{setting}; that needs a restart");
    }
    let is_apostrophe = |at: usize| line[at..].starts_with('\'') && line[..at].ends_with(char::is_alphabetic);
    match line.match_indices(['"', '\'']).find(|(at, _)| !is_apostrophe(*at)) {
        Some((at, _)) => format!("{}... (see the log)", &line[..at]),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_shown_without_the_values_of_the_file() {
        for (error, shown) in [
            (
                "a:1:2: variable reference for 'ecret' on line 1",
                "a:1:2: variable reference for ... (see the log)",
            ),
            ("a:1:2: unknown field \"secret\"", "a:1:2: unknown field ... (see the log)"),
            (
                "not supported for Websocket: old=a, new=b",
                "not supported for Websocket; that needs a restart",
            ),
            ("can't specify both\nsecond", "can't specify both"),
        ] {
            assert_eq!(without_values(error), shown);
        }
    }
}
