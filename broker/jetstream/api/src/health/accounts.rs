//! Accounts that have streams, and that this server lacks or gives no JetStream.

use std::collections::BTreeMap;

use levee_config::jwt::KeyKind;
use levee_protocol::ids::AccountName;
use levee_reports::problemz::missing_account::purge_command;
use levee_reports::problemz::{Affected, Problem, kinds};

use crate::JetStream;

/// One problem for each such account.
#[must_use]
pub fn missing_accounts(jetstream: &JetStream) -> Vec<Problem> {
    let (accounts, server) = (jetstream.server.accounts(), &jetstream.nodes.identity().name);
    let mut hidden = BTreeMap::<AccountName, Vec<String>>::new();
    jetstream.nodes.meta().read(|meta| {
        for stream in meta.all_streams().filter(|stream| !accounts.may_have_streams(&stream.account)) {
            hidden.entry(stream.account.clone()).or_default().push(stream.config.whole_name().to_owned());
        }
    });
    let problems = hidden.into_iter().map(|(account, mut streams)| {
        streams.sort_unstable();
        streams.dedup();
        let cause = cause(&account, accounts.exists(&account), &streams);
        kinds::ACCOUNT_MISSING
            .of(Affected { account: Some(account.to_string()), ..Affected::server(server) }, cause)
    });
    problems.collect()
}

/// The server does not know whether its peers have the account, so the deletion comes second and with its condition.
fn cause(account: &AccountName, exists: bool, streams: &[String]) -> String {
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
    let streams = match streams {
        [first, _, ..] => format!("{first} and {} more of its streams", streams.len() - 1),
        _ => format!("its stream {}", streams.concat()),
    };
    format!(
        "account {account} {fault}, so clients cannot reach {streams}. Either {remedy}, or, if its data is \
         no longer needed on any server, run `{}` as a user of the system account",
        purge_command(account.as_str(), None)
    )
}
