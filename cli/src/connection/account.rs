//! `--account`, for the commands that work in one account. The others work on the whole cluster, and some of them have a
//! flag of this name that selects what they work on.

use std::ops::Deref;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use levee_auth::account_access::NAME_MARKER;
use levee_client::Client;
use levee_protocol::ids::AccountName;
use serde_json::Value;

use super::{Connection, HEADING};

const FLAG: &str = "account";

/// The connection flags, and `--account`.
#[derive(Clone, Debug)]
pub(crate) struct AccountConnection(Connection);

impl Deref for AccountConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

impl Args for AccountConnection {
    fn augment_args(command: Command) -> Command {
        let flag = Arg::new(FLAG)
            .long(FLAG)
            .value_name("NAME")
            .value_parser(|name: &str| AccountName::parse(name).map_err(|error| error.to_string()))
            .help("Account to act in, for a user of the system account that levee.account_access names")
            .help_heading(HEADING);
        Connection::augment_args(command).arg(flag)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for AccountConnection {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let account = matches.get_one::<AccountName>(FLAG).cloned();
        Ok(Self(Connection { account, ..Connection::from_arg_matches(matches)? }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Connection {
    /// The name in CONNECT, which asks for the account.
    pub(super) fn client_name(&self, name: &str) -> String {
        self.account
            .as_ref()
            .map_or_else(|| name.to_owned(), |account| format!("{name} {NAME_MARKER}{account}"))
    }

    /// nats-server ignores the name, and the command would then change the user's own account.
    pub(super) async fn confirm_account(&self, client: &Client) -> anyhow::Result<()> {
        let Some(account) = &self.account else { return Ok(()) };
        let response = client.request("$SYS.REQ.USER.INFO".to_owned(), Bytes::new()).await;
        let info: Value = serde_json::from_slice(&response.context("confirm --account")?)?;
        ensure!(
            info["data"]["account"] == account.as_str(),
            "the server does not support --account: connect as a user of {account}"
        );
        Ok(())
    }
}
