//! `levee { default_fsync, require_fsync }`: which streams may acknowledge publishes before they are synced.

use std::collections::BTreeSet;

use levee_protocol::api::fsync::{ALWAYS, BACKGROUND, KEY};
use levee_protocol::ids::AccountName;

use crate::Config;
use crate::grammar::Entry;
use crate::options::{Read, text, texts};

const ALL: &str = "*";

/// What the operator has decided about the stream option `levee.fsync`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FsyncPolicy {
    is_background_default: bool,
    required_in: BTreeSet<String>,
}

impl FsyncPolicy {
    /// Whether the account's streams must sync before each ack.
    #[must_use]
    pub fn requires_sync(&self, account: &AccountName) -> bool {
        self.required_in.contains(ALL) || self.required_in.contains(account.as_str())
    }

    /// Whether the account's new streams get `levee.fsync=background`.
    #[must_use]
    pub fn defaults_to_background(&self, account: &AccountName) -> bool {
        self.is_background_default && !self.requires_sync(account)
    }

    pub(super) fn read_default(&mut self, entry: &Entry) -> Read<()> {
        self.is_background_default = match text(entry)?.as_str() {
            ALWAYS => false,
            BACKGROUND => true,
            _ => return Err(entry.problem(format!("levee.default_fsync must be {ALWAYS} or {BACKGROUND}"))),
        };
        Ok(())
    }

    pub(super) fn read_required(&mut self, entry: &Entry) -> Read<()> {
        self.required_in = texts(entry)?.into_iter().map(|(_, name)| name.to_owned()).collect();
        Ok(())
    }

    /// Checks that the accounts exist, so that a typo does not leave one unprotected. In operator mode they arrive at run time.
    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        let exists = |name: &str| {
            name == ALL
                || name == AccountName::global().as_str()
                || config.accounts.iter().any(|account| account.name.as_str() == name)
        };
        match self.required_in.iter().find(|name| config.operator.is_none() && !exists(name)) {
            Some(name) => Err(format!("levee.require_fsync: the account {name:?} is not in `accounts`")),
            None => Ok(()),
        }
    }
}

impl Config {
    /// A hint for a file that asks for acks before the sync in nats-server's way, unless it has decided on Levee's option.
    pub(crate) fn fsync_advice(&self) -> Option<String> {
        (self.jetstream.is_some() && self.levee.fsync == FsyncPolicy::default()).then(|| {
            format!(
                "sync_interval has no effect, so each PubAck waits for a sync; for acks before the sync, set the option \
                 {KEY}={BACKGROUND} on a stream, or `levee {{ default_fsync: {BACKGROUND} }}` for all new streams"
            )
        })
    }
}
