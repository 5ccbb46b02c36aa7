//! Accounts that have streams, and that this server lacks or gives no JetStream, or would after a start or a reload.

use std::collections::{BTreeMap, BTreeSet};

use levee_broker_core::meta::MetaMachine;
use levee_config::Config;
use levee_config::account::Accounts;
use levee_config::jwt::KeyKind;
use levee_protocol::ids::AccountName;
use levee_reports::problemz::missing_account::purge_command;
use levee_reports::problemz::{Affected, Problem, kinds};

use crate::JetStream;

/// One problem for each such account.
#[must_use]
pub fn missing_accounts(jetstream: &JetStream) -> Vec<Problem> {
    let (accounts, server) = (jetstream.server.accounts(), &jetstream.nodes.identity().name);
    let missing =
        jetstream.nodes.meta().read(|meta| streams_of(meta, |account| !accounts.may_have_streams(account)));
    let problems = missing.into_iter().map(|(account, streams)| {
        let cause = cause(&account, accounts.exists(&account), &streams);
        kinds::ACCOUNT_MISSING
            .of(Affected { account: Some(account.to_string()), ..Affected::server(server) }, cause)
    });
    problems.collect()
}

/// Why the server must not run with the configuration `new`, with a line for each account whose streams it would leave behind. A
/// later account of that name would get them. `old` is the configuration before a reload.
pub fn check_accounts(meta: &MetaMachine, old: Option<&Config>, new: &Config) -> Result<(), String> {
    // In operator mode the accounts come from the resolver, and a name is a key that no other tenant can get.
    if new.operator.is_some() {
        return Ok(());
    }
    let (before, after) = (old.map(accounted_for), accounted_for(new));
    // A running server may lack an account that only its peers have got yet.
    let is_orphaned = |account: &AccountName| {
        !after.contains(account.as_str())
            && before.as_ref().is_none_or(|names| names.contains(account.as_str()))
    };
    let lines: Vec<String> = streams_of(meta, is_orphaned)
        .into_iter()
        .map(|(account, streams)| {
            let remedy = if account == AccountName::global() {
                "configure no accounts"
            } else {
                "have the account with JetStream in this server's file"
            };
            format!(
                "account {account} would have no JetStream, so clients could not reach {streams}. Either {remedy}, or \
                 add `removed_accounts: [\"{account}\"]` to the `levee` block until you have deleted its data with `{}` as a \
                 user of the system account",
                purge_command(account.as_str(), None)
            )
        })
        .collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

/// The accounts that have JetStream, or are declared as removed.
fn accounted_for(config: &Config) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = config.levee.removed_accounts.iter().cloned().collect();
    names.extend(Accounts::of(config).with_streams().map(|(name, _)| name.to_string()));
    names
}

/// Each chosen account that has streams, with a phrase that names them.
fn streams_of(meta: &MetaMachine, is_chosen: impl Fn(&AccountName) -> bool) -> Vec<(AccountName, String)> {
    let mut found = BTreeMap::<AccountName, BTreeSet<String>>::new();
    for stream in meta.all_streams().filter(|stream| is_chosen(&stream.account)) {
        found.entry(stream.account.clone()).or_default().insert(stream.config.whole_name().to_owned());
    }
    let phrases = found.into_iter().map(|(account, mut streams)| {
        let first = streams.pop_first().unwrap_or_default();
        let phrase = match streams.len() {
            0 => format!("its stream {first}"),
            more => format!("{first} and {more} more of its streams"),
        };
        (account, phrase)
    });
    phrases.collect()
}

/// The server does not know whether its peers have the account, so the deletion comes second and with its condition.
fn cause(account: &AccountName, exists: bool, streams: &str) -> String {
    // In operator mode an account is named by its key, and a reload does not bring it back.
    let (fault, remedy) = match (KeyKind::Account.is_key(account.as_str()), exists) {
        _ if *account == AccountName::global() => {
            ("has no JetStream once accounts are configured", "remove the accounts again and reload")
        }
        (false, true) => ("has no JetStream", "enable its JetStream and reload"),
        (false, false) => ("is not configured", "add the account under this name and reload"),
        (true, true) => ("has no JetStream", "give the resolver a JWT that allows JetStream"),
        (true, false) => ("has no JWT here", "check that the resolver is reachable and has its JWT"),
    };
    format!(
        "account {account} {fault}, so clients cannot reach {streams}. Either {remedy}, or, if its data is \
         no longer needed on any server, run `{}` as a user of the system account",
        purge_command(account.as_str(), None)
    )
}
