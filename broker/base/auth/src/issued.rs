//! The rules for users that a JWT describes, whether the client or an auth callout service supplied it. No I/O and no
//! clock.

use std::sync::Arc;

use levee_config::connection_limits::ConnectionLimits;
use levee_config::jwt::{PermissionClaims, Restrictions, SigningKey, Token, UserClaims, template};
use levee_config::operator::AccountToken;
use levee_config::permissions::{subject, subject_and_queue};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::{Grant, Permissions, Responses};
use levee_protocol::time::{Nanos, Timestamp};

use crate::{ClientDetails, Expiry, Identity, Rejection};

/// The JWTs behind an identity.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Issued {
    /// The user's claims.
    pub user: Token<UserClaims>,
    /// The account's JWT when the user was last checked; `None` without an operator.
    pub account: Option<Arc<AccountToken>>,
    /// Whether an auth callout service issued the user.
    pub is_from_callout: bool,
}

impl Issued {
    /// The user's restrictions: the template of its signing key, or else its own.
    pub(super) fn restrictions(&self) -> &Restrictions {
        self.template().unwrap_or(&self.user.claims.restrictions)
    }

    /// The template of the scoped signing key that issued the user.
    pub(super) fn template(&self) -> Option<&Restrictions> {
        match self.account.as_ref()?.token.signing_key(&self.user.issuer)? {
            SigningKey::Plain(_) => None,
            SigningKey::Scoped { template, .. } => Some(template),
        }
    }

    /// Checks the restrictions on the connection itself, which do not change while it lasts.
    pub(super) fn admit(&self, client: &ClientDetails<'_>) -> Result<(), Rejection> {
        let restrictions = self.restrictions();
        let (types, own) = (&restrictions.allowed_connection_types, client.connection.name());
        if !types.is_empty() && !types.iter().any(|allowed| allowed.eq_ignore_ascii_case(own)) {
            return Err(Rejection::Other(format!("the user may not use connection type {own}")));
        }
        if !restrictions.allows_address(client.address) {
            return Err(Rejection::other("the user may not connect from this address"));
        }
        if restrictions.proxy_required {
            return Err(Rejection::other("the user requires a trusted proxy, which Levee does not support"));
        }
        Ok(())
    }

    /// The user's identity in `account` at this time, on a server of this JetStream domain.
    pub(super) fn identity(
        &self,
        account: AccountName,
        domain: Option<&str>,
        now: Timestamp,
    ) -> Result<Identity, Rejection> {
        let user = &self.user;
        if let Some(account) = &self.account {
            self.check_chain(account, now)?;
        }
        if user.has_expired(now) {
            return Err(Rejection::UserExpired);
        }
        if user.is_premature(now) {
            return Err(Rejection::other("the user JWT is not valid yet"));
        }
        let window_end = self.restrictions().window_end(now).map_err(Rejection::Other)?;
        let of_account = self.account.as_ref().and_then(|account| account.token.expiry());
        let ends = [(user.expiry(), false), (window_end, false), (of_account, true)];
        let ends = ends.into_iter().filter_map(|(at, is_account)| Some(Expiry { at: at?, is_account }));
        let mut grant =
            self.grant().map_err(|error| Rejection::Other(format!("invalid permissions: {error}")))?;
        if let Some((grant, domain)) = grant.as_mut().zip(domain) {
            grant.publish.deny_without_domain(domain);
        }
        let name = if self.is_from_callout && !user.name.is_empty() { &user.name } else { &user.subject };
        Ok(Identity {
            account,
            user: name.clone(),
            permissions: grant.map(|grant| Arc::new(Permissions::new(grant))),
            limits: self.limits(),
            expires: ends.min_by_key(|expiry| expiry.at),
            issued: Some(Arc::new(self.clone())),
        })
    }

    /// Checks that the account is valid, and has issued and not revoked the user.
    fn check_chain(&self, account: &AccountToken, now: Timestamp) -> Result<(), Rejection> {
        let (user, token) = (&self.user, &account.token);
        if token.has_expired(now) {
            return Err(Rejection::AccountExpired);
        }
        if token.is_premature(now) {
            return Err(Rejection::other("the account JWT is not valid yet"));
        }
        if !token.has_key(&user.issuer) {
            return Err(Rejection::Other(format!(
                "{} is not a signing key of account {}",
                user.issuer, account.key
            )));
        }
        if account.requires_signing_key && user.issuer == token.subject {
            return Err(Rejection::other("the operator requires that a signing key issues the user"));
        }
        if token.claims.revocations.covers(user) {
            return Err(Rejection::Revoked);
        }
        if self.template().is_some() && !user.claims.restrictions.is_empty() {
            return Err(Rejection::other("a user of a scoped signing key may not set permissions or limits"));
        }
        if token.claims.limits.disallow_bearer && self.restrictions().bearer_token && !self.is_from_callout {
            return Err(Rejection::other("the account does not allow bearer tokens"));
        }
        Ok(())
    }

    fn grant(&self) -> Result<Option<Grant>, String> {
        let own = &self.user.claims.restrictions.permissions;
        let Some(account) = &self.account else { return grant(own) };
        let own = match self.template() {
            Some(scope) => grant(&template::expand(&scope.permissions, &self.user, &account.token)?)?,
            None => grant(own)?,
        };
        if own.is_some() { Ok(own) } else { grant(&account.token.claims.default_permissions) }
    }

    fn limits(&self) -> ConnectionLimits {
        // As in nats-server, the limits in a callout's response do not apply: services leave them at zero.
        if self.is_from_callout && self.template().is_none() {
            return ConnectionLimits::default();
        }
        let (restrictions, if_absent) = (self.restrictions(), if self.template().is_some() { -1 } else { 0 });
        let limit = |limit: Option<i64>| u64::try_from(limit.unwrap_or(if_absent)).ok();
        ConnectionLimits {
            max_subscriptions: limit(restrictions.subs),
            max_payload: limit(restrictions.payload),
            ..ConnectionLimits::default()
        }
    }
}

/// `None` if the claims set no permissions.
fn grant(claims: &PermissionClaims) -> Result<Option<Grant>, String> {
    fn all<T>(texts: &[String], parse: fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
        texts.iter().map(|text| parse(text)).collect()
    }
    if *claims == PermissionClaims::default() {
        return Ok(None);
    }
    let default = Responses::default();
    let responses = claims.responses.map(|rule| Responses {
        max: if rule.max == 0 { default.max } else { rule.max },
        expires: if rule.ttl == 0 { default.expires } else { Nanos(rule.ttl) },
    });
    let mut grant = Grant { responses, ..Grant::default() };
    grant.publish.allow = all(&claims.publish.allow, subject)?;
    grant.publish.deny = all(&claims.publish.deny, subject)?;
    grant.subscribe.allow = all(&claims.subscribe.allow, subject_and_queue)?;
    grant.subscribe.deny = all(&claims.subscribe.deny, subject_and_queue)?;
    Ok(Some(grant))
}
