//! The configured accounts, their limits, and which of them may operate the cluster.

use std::collections::BTreeMap;

use levee_protocol::api::AccountLimits;
use levee_protocol::api::endpoints::{Caller, Request};
use levee_protocol::ids::AccountName;

use crate::Config;

/// The streams that share a storage limit: those of an account, or those with one replica count.
pub type QuotaScope = (AccountName, Option<usize>);

/// The accounts of a configuration. They have to be the same on all nodes.
#[derive(Debug)]
pub struct Accounts {
    system: AccountName,
    /// All accounts, with their limits if they have JetStream.
    known: BTreeMap<AccountName, Option<AccountLimits>>,
    /// The limits by replica count of the accounts that have tiers.
    tiers: BTreeMap<AccountName, BTreeMap<usize, AccountLimits>>,
    /// In operator mode, the names in the accounts' JWTs.
    name_tags: BTreeMap<AccountName, String>,
    /// Whether all clients share one account, whose unrestricted users then operate the cluster.
    is_shared: bool,
}

impl Accounts {
    /// The accounts of a configuration, including the global and the system account.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let system = config.system_account();
        let global = config.has_global_account_only().then(AccountLimits::default);
        let mut known = BTreeMap::from([(AccountName::global(), global), (system.clone(), None)]);
        known.extend(config.accounts.iter().map(|account| (account.name.clone(), account.jetstream)));
        let tiered = config.accounts.iter().filter(|account| !account.tiers.is_empty());
        let tiers = tiered.map(|account| (account.name.clone(), account.tiers.clone())).collect();
        let name_tags = config
            .accounts
            .iter()
            .filter_map(|account| Some((account.name.clone(), account.jwt.as_ref()?.token.name.clone())))
            .collect();
        let is_shared = config.accounts.is_empty() && config.operator.is_none();
        Self { system, known, tiers, name_tags, is_shared }
    }

    /// The name in an account's JWT, or empty.
    #[must_use]
    pub fn name_tag(&self, account: &AccountName) -> &str {
        self.name_tags.get(account).map_or("", String::as_str)
    }

    /// The system account, which operates the cluster.
    #[must_use]
    pub fn system(&self) -> &AccountName {
        &self.system
    }

    /// The account whose clients can operate the cluster: the global one if no accounts are configured.
    #[must_use]
    pub fn operator(&self) -> AccountName {
        if self.is_shared { AccountName::global() } else { self.system.clone() }
    }

    /// The names of all accounts.
    pub fn names(&self) -> impl Iterator<Item = &AccountName> {
        self.known.keys()
    }

    /// An account's JetStream limits. `None` if it has no JetStream.
    #[must_use]
    pub fn limits(&self, account: &AccountName) -> Option<AccountLimits> {
        self.known.get(account).copied().flatten()
    }

    /// An account's tiers by replica count, if it has any. Their storage limits count one replica.
    #[must_use]
    pub fn tiers(&self, account: &AccountName) -> Option<&BTreeMap<usize, AccountLimits>> {
        self.tiers.get(account)
    }

    /// The limits for an account's streams with this replica count, where storage counts all replicas. `None` if the
    /// account has tiers, but not this one.
    #[must_use]
    pub fn stream_limits(&self, account: &AccountName, replicas: usize) -> Option<AccountLimits> {
        let Some(tiers) = self.tiers(account) else { return Some(self.limits(account).unwrap_or_default()) };
        let tier = *tiers.get(&replicas)?;
        let all = |bytes: i64| bytes.saturating_mul(i64::try_from(replicas).unwrap_or(i64::MAX));
        Some(AccountLimits { max_memory: all(tier.max_memory), max_storage: all(tier.max_storage), ..tier })
    }

    /// The limits of each account with JetStream, or of each of its tiers.
    pub fn quotas(&self) -> impl Iterator<Item = (QuotaScope, AccountLimits)> {
        let tiers =
            self.tiers.iter().flat_map(|(name, tiers)| tiers.keys().map(move |replicas| (name, *replicas)));
        let tiers = tiers.filter_map(|(name, replicas)| {
            Some(((name.clone(), Some(replicas)), self.stream_limits(name, replicas)?))
        });
        self.with_streams().map(|(name, limits)| ((name, None), limits)).chain(tiers)
    }

    /// Whether an account has JetStream. If it loses it, its existing streams stay on disk but are
    /// unreachable.
    #[must_use]
    pub fn may_have_streams(&self, account: &AccountName) -> bool {
        self.known.get(account).is_some_and(Option::is_some)
    }

    /// Whether there is an account of this name.
    #[must_use]
    pub fn exists(&self, account: &AccountName) -> bool {
        self.known.contains_key(account)
    }

    /// The accounts that have JetStream, with their limits.
    pub fn with_streams(&self) -> impl Iterator<Item = (AccountName, AccountLimits)> {
        self.known.iter().filter_map(|(name, limits)| Some((name.clone(), (*limits)?)))
    }

    /// Whether a client of this account may make the request. `is_unrestricted` says that its user is known to have no
    /// permissions, which makes it an operator if there are no accounts.
    #[must_use]
    pub fn may_request(&self, account: &AccountName, is_unrestricted: bool, request: &Request<'_>) -> bool {
        let is_system = *account == self.system;
        let is_operator = is_system || (self.is_shared && is_unrestricted);
        match request.endpoint.caller() {
            Caller::Anyone => true,
            Caller::Owner => is_operator || account.as_str() == request.account,
            Caller::System => is_operator,
            Caller::SystemOnly => is_system,
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::endpoints::Endpoint;

    use super::*;
    use crate::Account;

    fn account(name: &str, jetstream: Option<AccountLimits>) -> Account {
        Account { jetstream, ..Account::named(name_of(name)) }
    }

    fn name_of(name: &str) -> AccountName {
        AccountName::parse(name).unwrap()
    }

    fn may_call(accounts: &Accounts, account: &AccountName, call: &str) -> bool {
        accounts.may_request(account, true, &Endpoint::parse(&format!("$JS.API.{call}"), None).unwrap())
    }

    #[test]
    fn without_accounts_all_users_have_streams_and_unrestricted_ones_operate_the_cluster() {
        let accounts = Accounts::of(&Config::default());

        assert!(accounts.limits(&AccountName::global()).is_some());
        assert!(accounts.limits(&AccountName::system()).is_none());
        assert!(may_call(&accounts, &AccountName::global(), "META.LEADER.STEPDOWN"));
    }

    #[test]
    fn a_system_account_alone_leaves_the_streams_where_they_were() {
        let config = Config {
            accounts: vec![account("OPS", None)],
            system_account: Some(name_of("OPS")),
            ..Config::default()
        };
        let accounts = Accounts::of(&config);

        assert!(accounts.limits(&AccountName::global()).is_some());
        assert!(!may_call(&accounts, &AccountName::global(), "ACCOUNT.PURGE.A"));
        assert!(may_call(&accounts, &name_of("OPS"), "ACCOUNT.PURGE.A"));
    }

    #[test]
    fn with_accounts_streams_are_for_those_that_are_given_them() {
        let limits = AccountLimits { max_streams: 3, ..AccountLimits::default() };
        let config =
            Config { accounts: vec![account("A", Some(limits)), account("B", None)], ..Config::default() };
        let accounts = Accounts::of(&config);

        assert_eq!(accounts.limits(&name_of("A")), Some(limits));
        assert_eq!(accounts.limits(&name_of("B")), None);
        assert_eq!(accounts.limits(&AccountName::global()), None);
        assert_eq!(accounts.limits(&name_of("unheard-of")), None);
        assert!(may_call(&accounts, &name_of("A"), "STREAM.CREATE.S"));
        assert!(!may_call(&accounts, &name_of("A"), "META.LEADER.STEPDOWN"));
        assert!(may_call(&accounts, &name_of("A"), "ACCOUNT.STREAM.MOVE.A.S"));
        assert!(!may_call(&accounts, &name_of("B"), "ACCOUNT.STREAM.MOVE.A.S"));
        assert!(may_call(&accounts, &AccountName::system(), "ACCOUNT.STREAM.MOVE.A.S"));
    }
}
