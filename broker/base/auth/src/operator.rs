//! Logins in operator mode: from the user JWT through its account to a trusted operator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_config::Config;
use levee_config::jwt::{self, Token, UserClaims};
use levee_config::operator::{AccountToken, Sentinel};
use levee_protocol::time::Timestamp;

use crate::callout::{self, Service};
use crate::{Credentials, ExternalAuth, Identity, Issued, Rejection, nkey};

/// How a port authenticates in operator mode.
#[derive(Clone, Debug)]
pub struct OperatorAuth {
    default_sentinel: Option<Sentinel>,
    /// The only accounts that may connect; all if empty.
    pinned_accounts: BTreeSet<String>,
    callout_timeout: Duration,
    domain: Option<String>,
}

impl OperatorAuth {
    /// The settings of a configuration, if it has an operator.
    #[must_use]
    pub fn of(config: &Config) -> Option<Self> {
        let operator = config.operator.as_ref()?;
        let mut pinned_accounts = operator.pinned_accounts.clone();
        if !pinned_accounts.is_empty() {
            pinned_accounts.insert(config.system_account().to_string());
        }
        let default_sentinel = operator.default_sentinel.clone();
        let domain = config.jetstream_domain().map(str::to_owned);
        Some(Self { default_sentinel, pinned_accounts, callout_timeout: config.auth_timeout, domain })
    }

    /// Checks a client's JWT and signature, and asks the account's callout service if it has one.
    pub(super) async fn login(
        &self,
        external: &ExternalAuth,
        given: Credentials<'_>,
    ) -> Result<Identity, Rejection> {
        let encoded = self.user_jwt(&given).ok_or_else(|| Rejection::other("the client has no user JWT"))?;
        let user = Token::<UserClaims>::decode(encoded)?;
        let account = self.resolve(external, &user).await?;
        let issued = Issued { user, account: Some(Arc::clone(&account)), is_from_callout: false };
        if !issued.restrictions().bearer_token {
            nkey::verify(&issued.user.subject, &given)?;
        }
        let identity = self.identity(&issued, &account, external.now())?;
        issued.admit(&given.client)?;
        let exempt = &account.token.claims.authorization.auth_users;
        if exempt.is_empty() || exempt.contains(&issued.user.subject) {
            return Ok(identity);
        }
        self.call_out(external, &account, Credentials { jwt: encoded, ..given }, &issued.user.subject).await
    }

    /// The identity of a connected client under its account's current JWT.
    pub(super) fn recheck(
        &self,
        external: &ExternalAuth,
        before: &Identity,
        issued: &Issued,
    ) -> Result<Identity, Rejection> {
        self.check_pinned(before.account.as_str())?;
        let account = external.account(&before.account).ok_or(Rejection::AccountExpired)?;
        if issued.account.as_ref().is_some_and(|known| Arc::ptr_eq(known, &account)) {
            return Ok(before.clone());
        }
        let current = Issued { account: Some(Arc::clone(&account)), ..issued.clone() };
        let identity = self.identity(&current, &account, external.now())?;
        // The login was checked against the old template, which may have waived the signature.
        if current.template() != issued.template() {
            return Err(Rejection::other("the scope of the user's signing key has changed"));
        }
        Ok(identity)
    }

    /// MQTT and HTTP have no field for a JWT, so it may come as the password or the token.
    fn user_jwt<'a>(&'a self, given: &Credentials<'a>) -> Option<&'a str> {
        if !given.jwt.is_empty() {
            return Some(given.jwt);
        }
        let other = Some(given.bearer()).filter(|text| jwt::has_nats_header(text));
        other.or_else(|| self.default_sentinel.as_ref().map(|sentinel| sentinel.0.as_str()))
    }

    async fn resolve(
        &self,
        external: &ExternalAuth,
        user: &Token<UserClaims>,
    ) -> Result<Arc<AccountToken>, Rejection> {
        self.check_pinned(user.account())?;
        external.resolve(user.account()).await
    }

    pub(super) fn check_pinned(&self, account: &str) -> Result<(), Rejection> {
        if self.pinned_accounts.is_empty() || self.pinned_accounts.contains(account) {
            return Ok(());
        }
        Err(Rejection::other("the account is not in resolver_pinned_accounts"))
    }

    async fn call_out(
        &self,
        external: &ExternalAuth,
        account: &AccountToken,
        given: Credentials<'_>,
        user_key: &str,
    ) -> Result<Identity, Rejection> {
        let settings = &account.token.claims.authorization;
        let service = Service {
            account: &account.key,
            subject: account.key.as_str(),
            xkey: Some(settings.xkey.as_str()).filter(|xkey| !xkey.is_empty()),
            timeout: self.callout_timeout,
        };
        let is_signer = |key: &str| account.token.has_key(key);
        let user = external.callout()?.ask(&service, is_signer, &given, user_key, external.now()).await?;
        let is_allowed = |allowed: &String| allowed == "*" || allowed == user.account();
        if user.account() != account.key.as_str() && !settings.allowed_accounts.iter().any(is_allowed) {
            return Err(Rejection::Other(format!(
                "auth callout: account {:?} is not allowed",
                user.account()
            )));
        }
        let target = self.resolve(external, &user).await?;
        let issued = Issued { user, account: Some(Arc::clone(&target)), is_from_callout: true };
        issued.admit(&given.client)?;
        self.identity(&issued, &target, external.now())
    }

    pub(super) fn identity(
        &self,
        issued: &Issued,
        account: &AccountToken,
        now: Timestamp,
    ) -> Result<Identity, Rejection> {
        let identity = issued.identity(account.key.clone(), self.domain.as_deref(), now)?;
        let has_callout = !account.token.claims.authorization.auth_users.is_empty();
        Ok(if has_callout { callout::deny_requests(identity) } else { identity })
    }
}
