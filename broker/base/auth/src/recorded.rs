//! The current rights of a user that logged in earlier, for work that goes on in its name without a connection.
//!
//! Such work keeps a [`LoginRecord`], which holds no credential, and is checked by the rules of a connection that stayed open.

use std::collections::HashMap;
use std::sync::Arc;

use levee_config::jwt::{Token, UserClaims};
use levee_config::operator::{AccountToken, AccountTokens};
use levee_config::{Authorization, Config};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use crate::account_access::AccountAccess;
use crate::users::TOKEN_USER;
use crate::{CalloutAuth, ClientDetails, ExternalAuth, Identity, Issued, OperatorAuth, Rejection};

/// How a user logged in. The names are stored.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginRecord {
    /// Release 0.2 kept only the user's name.
    #[default]
    Unrecorded,
    /// As a user of the configuration, with its token, or without credentials.
    Configured,
    /// With a JWT of these claims. Without their signature, no client can log in with them.
    Jwt(Box<Token<UserClaims>>),
    /// Through an auth callout service, which issued these claims.
    Callout(Box<Token<UserClaims>>),
}

impl LoginRecord {
    /// The record of a client's login.
    #[must_use]
    pub fn of(identity: &Identity) -> Self {
        match &identity.issued {
            None => Self::Configured,
            Some(issued) if issued.is_from_callout => Self::Callout(Box::new(issued.user.clone())),
            Some(issued) => Self::Jwt(Box::new(issued.user.clone())),
        }
    }

    /// Whether nothing was recorded.
    #[must_use]
    pub fn is_unrecorded(&self) -> bool {
        *self == Self::Unrecorded
    }
}

/// The outcome of a check that a user has passed.
#[derive(Debug)]
pub struct Standing {
    /// `None` if the login is unrecorded and may have had a JWT. Its permissions and expiry are then unknown.
    pub identity: Option<Identity>,
    /// When the outcome expires.
    pub until: Option<Timestamp>,
    /// The account's JWT that it depends on.
    account: Option<Arc<AccountToken>>,
}

/// Checks recorded logins against one configuration. It knows the users of all ports.
pub struct RecordedUsers {
    /// By name, each with the digest of its password or token.
    users: HashMap<String, (Identity, [u8; 32])>,
    access: AccountAccess,
    is_open: bool,
    operator: Option<OperatorAuth>,
    callout: Option<CalloutAuth>,
    external: Arc<ExternalAuth>,
}

impl RecordedUsers {
    /// Looks users up in `config`, and in the JWTs that `external` knows.
    pub fn new(config: &Config, external: Arc<ExternalAuth>) -> Self {
        let mut users = HashMap::new();
        let mut add = |identity: Identity, secret: &str| {
            let digest: [u8; 32] = Sha256::digest(secret).into();
            users.entry(identity.user.clone()).or_insert((identity, digest));
        };
        for (login, account) in config.logins() {
            let permissions = login.permissions.clone().map(|grant| Arc::new(Permissions::new(grant)));
            add(Identity { permissions, ..Identity::unrestricted(account, &login.user) }, &login.password);
        }
        if let Authorization::Token(token) = &config.authorization {
            add(Identity::unrestricted(AccountName::global(), TOKEN_USER), token);
        }
        if config.lets_strangers_in() {
            add(Identity::unrestricted(AccountName::global(), ""), "");
        }
        let (operator, callout) = (OperatorAuth::of(config), CalloutAuth::of(config));
        let is_open = !config.has_credentials() && operator.is_none() && callout.is_none();
        Self { users, access: AccountAccess::of(config), is_open, operator, callout, external }
    }

    /// Fetches the JWT of an account if the resolver loads them on first use. It precedes [`Self::check`]. Cancel safe.
    pub async fn load(&self, account: &AccountName) -> Result<(), Rejection> {
        if self.operator.is_some() {
            self.external.resolve(account.as_str()).await?;
        }
        Ok(())
    }

    /// The standing of a user now, or why it has none.
    pub fn check(
        &self,
        account: &AccountName,
        user: &str,
        record: &LoginRecord,
    ) -> Result<Standing, Rejection> {
        if let Some(operator) = &self.operator {
            return self.check_with_operator(operator, account, user, record);
        }
        let identity = match (record, &self.callout) {
            _ if self.is_open => Some(Identity::unrestricted(AccountName::global(), user)),
            (LoginRecord::Callout(claims), Some(callout)) => {
                let issued = Issued { user: (**claims).clone(), account: None, is_from_callout: true };
                Some(callout.identity(&issued, self.external.now())?)
            }
            (LoginRecord::Callout(_) | LoginRecord::Jwt(_), _) => {
                return Err(Rejection::other("the server no longer trusts the issuer of the user"));
            }
            (LoginRecord::Unrecorded, Some(callout))
                if !callout.settings.exempts(user, account)
                    && self.users.get(user).is_none_or(|(known, _)| known.account != *account) =>
            {
                None
            }
            (LoginRecord::Unrecorded | LoginRecord::Configured, _) => {
                let known = self
                    .users
                    .get(user)
                    .ok_or_else(|| Rejection::other("the configuration has no such user"))?;
                Some(self.access.enter(&known.0, account.as_str()).unwrap_or_else(|| known.0.clone()))
            }
        };
        if identity.as_ref().is_some_and(|identity| identity.account != *account) {
            return Err(Rejection::other("the user is no longer in this account"));
        }
        let until = identity.as_ref().and_then(|identity| Some(identity.expires?.at));
        Ok(Standing { identity, until, account: None })
    }

    fn check_with_operator(
        &self,
        operator: &OperatorAuth,
        account: &AccountName,
        user: &str,
        record: &LoginRecord,
    ) -> Result<Standing, Rejection> {
        operator.check_pinned(account.as_str())?;
        let now = self.external.now();
        let known = self.external.account(account).filter(|known| !known.token.has_expired(now));
        let known = known.ok_or(Rejection::AccountExpired)?;
        let (claims, is_from_callout) = match record {
            LoginRecord::Jwt(claims) => (claims, false),
            LoginRecord::Callout(claims) => (claims, true),
            LoginRecord::Configured => return Err(Rejection::other("the user has no JWT")),
            LoginRecord::Unrecorded => {
                // The time of issue is unknown, so a revocation of any time applies.
                let oldest = Token::<()> { subject: user.to_owned(), ..Token::default() };
                if known.token.claims.revocations.covers(&oldest) {
                    return Err(Rejection::Revoked);
                }
                return Ok(Standing { identity: None, until: known.token.expiry(), account: Some(known) });
            }
        };
        let issued = Issued { user: (**claims).clone(), account: Some(Arc::clone(&known)), is_from_callout };
        let identity = operator.identity(&issued, &known, now)?;
        let until = identity.expires.map(|expiry| expiry.at);
        Ok(Standing { identity: Some(identity), until, account: Some(known) })
    }

    /// Whether the outcome of a check still holds. This is much cheaper than another check.
    #[must_use]
    pub fn holds(&self, standing: &Standing) -> bool {
        let is_latest = |known: &Arc<AccountToken>| {
            self.external.account(&known.key).is_some_and(|latest| Arc::ptr_eq(known, &latest))
        };
        standing.until.is_none_or(|until| self.external.now() < until)
            && standing.account.as_ref().is_none_or(is_latest)
    }

    /// Notified when account JWTs change. Apart from that, only time changes the outcome of a check.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<AccountTokens> {
        self.external.changes()
    }

    /// The digest of the password or token that the configuration has for an identity.
    #[must_use]
    pub fn secret_digest(&self, identity: &Identity) -> Option<[u8; 32]> {
        self.users.get(&identity.user).filter(|_| identity.issued.is_none()).map(|(_, digest)| *digest)
    }

    /// Checks the restrictions that a user's JWT puts on connections.
    pub fn admit(identity: &Identity, client: &ClientDetails<'_>) -> Result<(), Rejection> {
        identity.issued.as_ref().map_or(Ok(()), |issued| issued.admit(client))
    }
}

#[cfg(test)]
mod tests {
    use levee_config::operator::{Operator, Resolver, Trust};
    use levee_config::{AuthCallout, Login};
    use levee_runtime::clock::Clock;
    use serde_json::json;

    use super::*;

    /// `Some(false)` for a user that passes with unknown permissions.
    fn is_known(users: &RecordedUsers, user: &str, record: &LoginRecord) -> Option<bool> {
        users.check(&AccountName::global(), user, record).ok().map(|standing| standing.identity.is_some())
    }

    #[test]
    fn an_unrecorded_name_that_is_not_configured_passes_only_if_a_callout_may_have_admitted_it() {
        let login = Login::unrestricted("auth".to_owned(), "pw".to_owned());
        let mut config = Config { authorization: Authorization::User(login), ..Config::default() };
        let plain = RecordedUsers::new(&config, ExternalAuth::new(Clock::system()));
        config.auth_callout = Some(AuthCallout {
            issuer: String::new(),
            account: AccountName::global(),
            auth_users: vec!["auth".to_owned()],
            xkey: None,
            allowed_accounts: Vec::new(),
        });
        let delegating = RecordedUsers::new(&config, ExternalAuth::new(Clock::system()));

        assert_eq!(is_known(&plain, "auth", &LoginRecord::Unrecorded), Some(true));
        assert_eq!(is_known(&plain, "ann", &LoginRecord::Unrecorded), None);
        assert_eq!(is_known(&delegating, "ann", &LoginRecord::Unrecorded), Some(false));
        assert_eq!(is_known(&delegating, "ann", &LoginRecord::Configured), None);
    }

    #[test]
    fn an_unrecorded_user_of_an_operator_passes_until_it_is_revoked() {
        let external = ExternalAuth::new(Clock::system());
        let operator = Operator {
            trust: Trust::default(),
            resolver: Resolver::Memory,
            preload: AccountTokens::new(),
            pinned_accounts: [].into(),
            default_sentinel: None,
        };
        let config = Config { operator: Some(operator), ..Config::default() };
        let users = RecordedUsers::new(&config, Arc::clone(&external));
        assert_eq!(is_known(&users, "UANN", &LoginRecord::Unrecorded), None);

        let token = serde_json::from_value(json!({ "nats": { "revocations": { "UBOB": 5 } } })).unwrap();
        let key = AccountName::global();
        let account =
            AccountToken { encoded: String::new(), key: key.clone(), token, requires_signing_key: false };
        external.set_accounts([(key, Arc::new(account))].into());

        assert_eq!(is_known(&users, "UANN", &LoginRecord::Unrecorded), Some(false));
        assert_eq!(is_known(&users, "UBOB", &LoginRecord::Unrecorded), None);
    }
}
