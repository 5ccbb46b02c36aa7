//! `levee { rate_limits: [...] }`: how fast the clients of an account or user may publish on this server.

use levee_protocol::ids::AccountName;

use crate::Config;
use crate::grammar::{Element, Entry, Problem, Value};
use crate::options::{all_or_problems, credential, each, mismatch, other, positive};

/// The rates of a pair of token buckets.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Rate {
    /// Default: no limit.
    pub messages_per_second: Option<u64>,
    /// Of headers and payloads. Default: no limit.
    pub bytes_per_second: Option<u64>,
    /// The messages that may arrive at once. Default: those of one second.
    pub burst: Option<u64>,
}

/// The limit of either an account or a user.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RateLimit {
    /// The account.
    pub account: Option<AccountName>,
    /// The user.
    pub user: Option<String>,
    /// The limit.
    pub rate: Rate,
}

impl RateLimit {
    /// Checks that the account or user exists, so that a typo does not leave it unlimited.
    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        if config.operator.is_some() {
            // Accounts and users arrive at run time.
            return Ok(());
        }
        let has_account = |name: &&AccountName| {
            **name == AccountName::global() || config.accounts.iter().any(|account| account.name == **name)
        };
        if let Some(account) = self.account.as_ref().filter(|name| !has_account(name)) {
            return Err(format!("levee.rate_limits: the account \"{account}\" is not in `accounts`"));
        }
        match &self.user {
            Some(user)
                if config.auth_callout.is_none()
                    && !config.logins().any(|(login, _)| login.user == *user) =>
            {
                Err(format!("levee.rate_limits: there is no user {user:?}"))
            }
            _ => Ok(()),
        }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<Vec<RateLimit>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    list.iter().map(|element| read_limit(config, element)).collect()
}

fn read_limit(config: &mut Config, element: &Element) -> Result<RateLimit, Vec<Problem>> {
    let refuse = |message: &str| Err(vec![element.problem(message)]);
    let Value::Block(block) = &element.value else { return refuse("a rate limit is a block") };
    let (mut account, mut user, mut rate) = (None, None, Rate::default());
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "account" => credential(entry)
                .and_then(|name| AccountName::parse(&name).map_err(|error| entry.problem(error.to_string())))
                .map(|name| account = Some(name)),
            "user" => credential(entry).map(|name| user = Some(name)),
            "messages_per_second" => positive(entry).map(|limit| rate.messages_per_second = Some(limit)),
            "bytes_per_second" => positive(entry).map(|limit| rate.bytes_per_second = Some(limit)),
            "burst" => positive(entry).map(|limit| rate.burst = Some(limit)),
            _ => other(config, entry, key, &[], &[], "levee.rate_limits."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    if account.is_some() == user.is_some() {
        return refuse("a rate limit names either an account or a user");
    }
    if rate.messages_per_second.is_none() && (rate.bytes_per_second.is_none() || rate.burst.is_some()) {
        return refuse("a rate limit needs messages_per_second, or bytes_per_second without a burst");
    }
    Ok(RateLimit { account, user, rate })
}
