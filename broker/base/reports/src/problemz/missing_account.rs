//! An account that has streams, and that a server lacks or gives no JetStream. The server lists one problem for the account,
//! and a reader derives from it what becomes of each stream.

use std::collections::BTreeMap;

use super::{Affected, Problem, kinds, shell_word};

/// The problems of missing accounts, by account.
pub struct MissingAccounts<'a>(BTreeMap<&'a str, Vec<&'a Problem>>);

impl<'a> MissingAccounts<'a> {
    #[must_use]
    pub fn among(problems: &'a [Problem]) -> Self {
        let mut by_account = BTreeMap::<_, Vec<_>>::new();
        for problem in problems.iter().filter(|problem| problem.is(kinds::ACCOUNT_MISSING)) {
            if let Some(account) = &problem.affected.account {
                by_account.entry(account.as_str()).or_default().push(problem);
            }
        }
        Self(by_account)
    }

    /// The accounts that all of this many servers lack.
    pub fn on_all(&self, servers: usize) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(_, problems)| problems.len() >= servers).map(|(account, _)| *account)
    }

    /// The problems that follow for a stream. A leader that lacks the account runs no consumer and applies no expiry.
    #[must_use]
    pub fn effects(&self, account: &str, stream: &str, leader: Option<&str>) -> Vec<Problem> {
        let effect = |problem: &&Problem| {
            let server = problem.affected.server.as_deref()?;
            let kind =
                if leader == Some(server) { kinds::STREAM_UNAVAILABLE } else { kinds::STREAM_DEGRADED };
            let effect =
                kind.of(Affected::stream(account, stream).on(server), format!("{server} lacks its account"));
            Some(Problem { since: problem.since, ..effect })
        };
        self.0.get(account).into_iter().flatten().filter_map(effect).collect()
    }
}

/// The command that deletes an account's streams. `context` is a context of the system account.
#[must_use]
pub fn purge_command(account: &str, context: Option<&str>) -> String {
    let flag = context.map(|name| format!(" --context {}", shell_word(name))).unwrap_or_default();
    format!("nats{flag} server account purge {}", shell_word(account))
}
