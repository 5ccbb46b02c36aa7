//! Client authentication: maps credentials to an identity.

use std::sync::Arc;

use foldhash::HashMap;
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

use crate::{CalloutAuth, OperatorAuth, Rejection, nkey};
pub use crate::{Credentials, Identity};

/// The user name that monitoring shows for token authentication.
pub(super) const TOKEN_USER: &str = "[REDACTED]";

/// Client authentication settings. The default accepts all clients.
#[derive(Clone, Debug, Default)]
pub struct AuthConfig {
    /// Users with passwords.
    pub users: Vec<User>,
    /// Users with NKeys. The name of each is its public key, and its password is not used.
    pub nkeys: Vec<User>,
    /// A shared token.
    pub token: Option<Secret>,
    /// The identity of clients without credentials, when authentication is configured.
    pub guest: Option<Identity>,
    /// Whether a client's user comes from its certificate instead of CONNECT. The password is still checked.
    pub maps_certificates: bool,
    /// Whether there are users restricted to other connection types. They can't authenticate here.
    pub has_others: bool,
    /// Set in operator mode, where every client needs a JWT.
    pub operator: Option<OperatorAuth>,
    /// Set if a service decides on all clients but the users that it exempts.
    pub callout: Option<CalloutAuth>,
    /// Whether a client needs a secret or a verified certificate. Set on the other ports of a server whose client port requires
    /// certificates.
    pub needs_proof: bool,
    /// The port's own `no_auth_user`, which needs no proof.
    pub own_guest: Option<String>,
}

/// A user of the configuration.
#[derive(Clone, Debug)]
pub struct User {
    /// The name in CONNECT.
    pub name: String,
    /// The password.
    pub password: Secret,
    /// Its account.
    pub account: AccountName,
    /// Its permissions; `None` if unrestricted.
    pub permissions: Option<Arc<Permissions>>,
}

impl User {
    /// The identity of a client that authenticated as this user.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity {
            permissions: self.permissions.clone(),
            ..Identity::unrestricted(self.account.clone(), self.name.clone())
        }
    }
}

/// A password or token, as configured. It does not show up in logs.
#[derive(Clone, Eq, PartialEq)]
pub struct Secret(String);

impl Secret {
    /// Takes the text of the configuration: the secret itself.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Whether `given` is the secret, compared in constant time. Verifying a hash is deliberately slow and
    /// belongs on a blocking thread.
    #[must_use]
    pub fn is(&self, given: &str) -> bool {
        if self.is_hash() {
            return bcrypt::verify(given, &self.0).unwrap_or(false);
        }
        let (secret, given) = (self.0.as_bytes(), given.as_bytes());
        // Byte by byte, because comparing slices returns early if their lengths differ.
        let mut is_equal = secret.len().ct_eq(&given.len());
        for (at, byte) in given.iter().enumerate() {
            is_equal &= secret.get(at).unwrap_or(&0).ct_eq(byte);
        }
        is_equal.into()
    }

    /// The secret itself, unless only its hash is known.
    pub(crate) fn plaintext(&self) -> Option<&str> {
        (!self.is_hash()).then_some(&self.0)
    }

    /// Whether the configuration gave a bcrypt hash instead of the secret itself.
    #[must_use]
    pub fn is_hash(&self) -> bool {
        ["$2a$", "$2b$", "$2x$", "$2y$"].iter().any(|prefix| self.0.starts_with(prefix))
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Secret")
    }
}

impl AuthConfig {
    /// Whether CONNECT has to carry credentials.
    #[must_use]
    pub fn is_required(&self) -> bool {
        !self.users.is_empty() || self.token.is_some() || self.has_others || self.needs_nonce()
    }

    /// Whether clients must be sent a nonce to sign.
    #[must_use]
    pub fn needs_nonce(&self) -> bool {
        !self.nkeys.is_empty() || self.is_external()
    }

    /// Whether a login may have to wait for a resolver or a callout service.
    pub fn is_external(&self) -> bool {
        self.operator.is_some() || self.callout.is_some()
    }

    /// Whether this is one of the users as which an auth callout service connects.
    #[must_use]
    pub fn is_callout_user(&self, identity: &Identity) -> bool {
        match (&identity.issued, &self.callout) {
            (Some(issued), _) => issued.account.as_ref().is_some_and(|account| {
                account.token.claims.authorization.auth_users.contains(&issued.user.subject)
            }),
            (None, Some(callout)) => callout.settings.auth_users.contains(&identity.user),
            (None, None) => false,
        }
    }

    /// Whether a client without credentials is rejected.
    #[must_use]
    pub fn rejects_anonymous(&self) -> bool {
        self.is_required() && self.anonymous().is_none()
    }

    /// Whether INFO announces `auth_required`, without which some clients send no credentials. False if
    /// anonymous clients map to a configured user.
    #[must_use]
    pub fn advertises_auth_required(&self) -> bool {
        self.is_required() && self.anonymous().is_none_or(|guest| guest.user.is_empty())
    }

    /// The identity of a client that sent no CONNECT, or one without credentials.
    #[must_use]
    pub fn anonymous(&self) -> Option<Identity> {
        if !self.is_required() {
            return Some(Identity::unrestricted(AccountName::global(), ""));
        }
        let guest = self.guest.clone()?;
        match &self.callout {
            Some(callout) => {
                callout.settings.exempts(&guest.user, &guest.account).then(|| callout.restrict(guest))
            }
            None => Some(guest),
        }
    }
}

/// Verifies credentials against a configuration, with its users indexed by name.
pub(crate) struct Users {
    pub(crate) config: AuthConfig,
    by_name: HashMap<String, usize>,
    by_nkey: HashMap<String, usize>,
    /// Verified plaintexts by configured hash, so that they are not hashed again.
    verified: Mutex<HashMap<String, Secret>>,
}

impl Users {
    /// If a name occurs twice, the first user counts.
    pub(crate) fn new(config: AuthConfig) -> Self {
        let mut by_name = HashMap::default();
        for (at, user) in config.users.iter().enumerate() {
            by_name.entry(user.name.clone()).or_insert(at);
        }
        let by_nkey = config.nkeys.iter().enumerate().map(|(at, user)| (user.name.clone(), at)).collect();
        Self { config, by_name, by_nkey, verified: Mutex::default() }
    }

    pub(crate) fn user(&self, name: &str) -> Option<&User> {
        self.by_name.get(name).map(|at| &self.config.users[*at])
    }

    pub(crate) fn nkey_user(&self, public_key: &str) -> Option<&User> {
        self.by_nkey.get(public_key).map(|at| &self.config.nkeys[*at])
    }

    /// Checks the signature of an NKey user. `None` if the credentials are of another kind.
    pub(crate) fn identify_nkey(&self, given: &Credentials<'_>) -> Option<Result<Identity, Rejection>> {
        if given.nkey.is_empty() || self.config.nkeys.is_empty() {
            return None;
        }
        let user = self.nkey_user(given.nkey).ok_or(Rejection::Credentials);
        Some(user.and_then(|user| nkey::verify(&user.name, given).map(|()| user.identity())))
    }

    /// Whether checking these credentials takes long.
    pub(crate) fn is_slow(&self, given: &Credentials<'_>) -> bool {
        let known = self.user(given.user).map(|user| &user.password);
        self.config.token.iter().chain(known).any(Secret::is_hash)
    }

    /// The current identity of a client that `before` authenticated as `user`. `None` if its secret must be
    /// verified again, because it changed or was not needed then.
    pub(crate) fn reauthenticate_unchanged(
        &self,
        before: &Self,
        user: &str,
        given: &Credentials<'_>,
    ) -> Option<Identity> {
        if self.config.token != before.config.token {
            return None;
        }
        if self.config.token.is_some() {
            let is_by_token = user == TOKEN_USER && !given.token.is_empty();
            return is_by_token.then(|| Identity::unrestricted(AccountName::global(), TOKEN_USER));
        }
        let known = self.user(user).filter(|_| user == given.user)?;
        (before.user(user)?.password == known.password).then(|| known.identity())
    }

    /// Checks credentials. `None` is a violation, whatever is wrong with them.
    pub(crate) fn identify(&self, given: &Credentials<'_>) -> Option<Identity> {
        self.identify_by(given, |secret, given| self.verify(secret, given))
    }

    /// Like [`Self::identify`], but never slow: a secret that would need hashing is rejected.
    pub(crate) fn identify_cached(&self, given: &Credentials<'_>) -> Option<Identity> {
        self.identify_by(given, |secret, given| self.verify_cached(secret, given))
    }

    fn identify_by(&self, given: &Credentials<'_>, is: impl Fn(&Secret, &str) -> bool) -> Option<Identity> {
        if !self.config.is_required() {
            return Some(Identity::unrestricted(AccountName::global(), given.user));
        }
        if given.user.is_empty() && given.password.is_empty() && given.token.is_empty() {
            return self.config.anonymous();
        }
        if let Some(secret) = &self.config.token
            && is(secret, given.token)
        {
            return Some(Identity::unrestricted(AccountName::global(), TOKEN_USER));
        }
        let known = self.user(given.user);
        // An unknown user costs as much as a wrong password.
        let unknown = Secret::new("no user has this name");
        let secret = known.map_or(&unknown, |user| &user.password);
        let is_right = is(secret, given.password);
        known.filter(|_| is_right).map(User::identity)
    }

    fn verify(&self, secret: &Secret, given: &str) -> bool {
        if self.verify_cached(secret, given) {
            return true;
        }
        let is_right = secret.is_hash() && secret.is(given);
        let given = Secret::new(given);
        // A plaintext that looks like a hash would be treated as one.
        if is_right && !given.is_hash() {
            self.verified.lock().insert(secret.0.clone(), given);
        }
        is_right
    }

    fn verify_cached(&self, secret: &Secret, given: &str) -> bool {
        if !secret.is_hash() {
            return secret.is(given);
        }
        self.verified.lock().get(&secret.0).is_some_and(|right| right.is(given))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::user;

    fn connect<'a>(user: &'a str, password: &'a str, token: &'a str) -> Credentials<'a> {
        Credentials { user, password, token, ..Credentials::default() }
    }

    fn users(users: Vec<User>) -> Users {
        Users::new(AuthConfig { users, ..AuthConfig::default() })
    }

    #[test]
    fn without_configuration_everybody_is_in_the_global_account() {
        let open = Users::new(AuthConfig::default());

        assert!(!open.config.is_required());
        assert_eq!(open.identify(&connect("x", "y", "")).unwrap().account, AccountName::global());
        assert!(open.config.anonymous().is_some());
    }

    #[test]
    fn only_the_right_password_of_that_user_authenticates() {
        let auth = users(vec![user("ann", "secret", "A"), user("bob", "other", "B")]);

        assert_eq!(auth.identify(&connect("ann", "secret", "")).unwrap().account.as_str(), "A");
        assert_eq!(auth.identify(&connect("bob", "other", "")).unwrap().account.as_str(), "B");
        for (name, password) in
            [("ann", "other"), ("ann", ""), ("ann", "secre"), ("ann", "secrets"), ("eve", "secret"), ("", "")]
        {
            assert_eq!(auth.identify(&connect(name, password, "")), None, "{name} {password}");
        }
        assert_eq!(auth.config.anonymous(), None);
    }

    #[test]
    fn of_two_users_with_one_name_the_first_counts() {
        let hash = bcrypt::hash("second", 4).unwrap();
        let auth = users(vec![user("ann", "first", "A"), user("ann", &hash, "B")]);

        assert!(!auth.is_slow(&connect("ann", "first", "")));
        assert_eq!(auth.identify(&connect("ann", "first", "")).unwrap().account.as_str(), "A");
        assert_eq!(auth.identify(&connect("ann", "second", "")), None);
    }

    #[test]
    fn a_token_authenticates_only_as_a_token() {
        let token = Some(Secret::new("t0k"));
        let auth = Users::new(AuthConfig { token, ..AuthConfig::default() });

        assert!(auth.identify(&connect("", "", "t0k")).is_some());
        assert_eq!(auth.identify(&connect("t0k", "", "")), None);
        assert_eq!(auth.identify(&connect("", "", "t0")), None);
        assert_eq!(auth.identify(&connect("", "", "")), None);
    }

    #[test]
    fn clients_without_credentials_are_guests_if_guests_are_allowed() {
        let auth = Users::new(AuthConfig {
            users: vec![user("guest", "g", "G")],
            guest: Some(Identity::unrestricted(AccountName::parse("G").unwrap(), "guest")),
            ..AuthConfig::default()
        });

        assert_eq!(auth.identify(&connect("", "", "")).unwrap().user, "guest");
        assert_eq!(auth.identify(&connect("guest", "wrong", "")), None);
        assert!(!auth.config.advertises_auth_required());
    }

    #[test]
    fn auth_required_is_advertised_unless_guests_map_to_a_user() {
        let unknown = Some(Identity::unrestricted(AccountName::global(), ""));
        let auth =
            AuthConfig { users: vec![user("tooling", "t", "SYS")], guest: unknown, ..AuthConfig::default() };

        assert!(auth.advertises_auth_required() && !auth.rejects_anonymous());
        assert!(!AuthConfig::default().advertises_auth_required());
    }

    #[test]
    fn a_hash_is_verified_and_is_not_a_password_itself() {
        let hash = bcrypt::hash("secret", 4).unwrap();
        let auth = users(vec![
            user("ann", &hash, "A"),
            user("bob", "$2a$04$damaged", "B"),
            user("eve", "plain", "E"),
        ]);

        assert_eq!(auth.identify(&connect("ann", "secret", "")).unwrap().user, "ann");
        assert_eq!(auth.identify(&connect("ann", "Secret", "")), None);
        assert_eq!(auth.identify(&connect("ann", &hash, "")), None);
        assert_eq!(auth.identify(&connect("bob", "$2a$04$damaged", "")), None);
        assert!(auth.is_slow(&connect("ann", "secret", "")) && !auth.is_slow(&connect("eve", "plain", "")));
    }

    #[test]
    fn a_secret_that_was_right_is_not_hashed_again() {
        let like_a_hash = "$2a$04$password";
        let hash = |password: &str| bcrypt::hash(password, 4).unwrap();
        let auth = users(vec![user("ann", &hash("secret"), "A"), user("bob", &hash(like_a_hash), "B")]);
        let (ann, bob) = (connect("ann", "secret", ""), connect("bob", like_a_hash, ""));
        assert_eq!(auth.identify_cached(&ann), None);

        assert!(auth.identify(&ann).is_some() && auth.identify(&bob).is_some());

        assert_eq!(auth.identify_cached(&ann).unwrap().account.as_str(), "A");
        assert_eq!(auth.identify_cached(&connect("ann", "Secret", "")), None);
        assert_eq!(auth.identify_cached(&connect("bob", "secret", "")), None);
        assert_eq!(auth.identify_cached(&bob), None);
        assert!(auth.identify(&bob).is_some() && auth.identify(&connect("ann", "Secret", "")).is_none());
    }

    #[test]
    fn a_secret_that_is_the_same_is_not_checked_again() {
        let before = users(vec![user("ann", "hash", "A"), user("bob", "hash", "B")]);
        let now = users(vec![user("ann", "hash", "C"), user("bob", "other", "B")]);
        let account = |name: &str, given: &str| {
            let identity = now.reauthenticate_unchanged(&before, name, &connect(given, "whatever", ""))?;
            Some(identity.account.to_string())
        };

        assert_eq!(account("ann", "ann").as_deref(), Some("C"));
        assert_eq!(account("bob", "bob"), None, "its password is another one");
        assert_eq!(account("eve", "eve"), None);
        assert_eq!(account("ann", ""), None, "it was accepted without a password");

        let token =
            |text: &str| Users::new(AuthConfig { token: Some(Secret::new(text)), ..AuthConfig::default() });
        let is_known = |now: &str, given: &str| {
            token(now).reauthenticate_unchanged(&token("t0k"), TOKEN_USER, &connect("", "", given)).is_some()
        };
        assert!(is_known("t0k", "t0k") && !is_known("other", "t0k") && !is_known("t0k", ""));
    }

    #[test]
    fn secrets_stay_out_of_logs() {
        assert!(!format!("{:?}", Secret::new("hunter2")).contains("hunter2"));
    }
}
