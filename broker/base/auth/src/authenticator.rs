//! Authenticates the clients of a port, whatever their protocol.

use std::sync::Arc;
use std::time::Duration;

use levee_runtime::net::certificate::Certificate;
use levee_runtime::tasks;

use crate::cert_users::CertUserMap;
use crate::hashing::{Hashing, HashingPermit};
use crate::users::{AuthConfig, Credentials, Identity, TOKEN_USER, Users};
use crate::{CalloutAuth, ExternalAuth, Rejection};

/// The authentication settings of one port, until the next reload.
pub struct Authenticator {
    users: Arc<Users>,
    /// Set if users are identified by their certificates.
    cert_users: Option<CertUserMap>,
    /// Shared by all ports of the node.
    hashing: Arc<Hashing>,
    external: Arc<ExternalAuth>,
}

/// The result of a check that never blocks.
#[derive(Debug)]
pub enum QuickCheck {
    /// The client's identity, or why it is rejected.
    Decided(Result<Identity, Rejection>),
    /// Only [`Authenticator::check_hash`] can tell.
    NeedsHashing,
}

impl Authenticator {
    /// An authenticator for one port. `hashing` and `external` are shared with the other ports.
    pub fn new(config: AuthConfig, hashing: Arc<Hashing>, external: Arc<ExternalAuth>) -> Self {
        let cert_users = config.maps_certificates.then(|| CertUserMap::new(&config.users));
        Self { users: Arc::new(Users::new(config)), cert_users, hashing, external }
    }

    /// The settings that it enforces.
    #[must_use]
    pub fn config(&self) -> &AuthConfig {
        &self.users.config
    }

    /// The identity of a client. `certificate` is the client's own, as verified by TLS. Cancel safe.
    pub async fn authenticate(
        &self,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Result<Identity, Rejection> {
        let identity = self.identify(given, certificate).await?;
        self.require_proof(identity, given, certificate)
    }

    /// Rejects a client that got its identity without proving anything, if this port would then be a way around the certificates
    /// of the client port.
    pub fn require_proof(
        &self,
        identity: Identity,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Result<Identity, Rejection> {
        let config = self.config();
        if !config.needs_proof
            || certificate.is_some()
            || config.own_guest.as_ref() == Some(&identity.user)
            || self.has_secret(&identity, given)
        {
            return Ok(identity);
        }
        Err(Rejection::other(
            "this server requires client certificates, so a client needs a password, a token, or a certificate that this port's \
             tls verifies",
        ))
    }

    /// Whether an accepted login included a secret. A field that authentication has ignored does not count.
    fn has_secret(&self, identity: &Identity, given: Credentials<'_>) -> bool {
        let config = self.config();
        match &identity.issued {
            Some(issued) if issued.is_from_callout => {
                [given.password, given.token, given.jwt, given.signature].iter().any(|text| !text.is_empty())
            }
            Some(_) => !given.jwt.is_empty() || !identity.is_default_sentinel(given.bearer()),
            // Without users, any name and password are accepted.
            None if !config.is_required() => false,
            None => {
                let has_signed = !given.nkey.is_empty() && !config.nkeys.is_empty();
                has_signed || !given.password.is_empty() || identity.user == TOKEN_USER
            }
        }
    }

    async fn identify(
        &self,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Result<Identity, Rejection> {
        if let Some(operator) = &self.config().operator {
            return operator.login(&self.external, given).await;
        }
        let Some(callout) = &self.config().callout else {
            return self.check_configured(given, certificate).await;
        };
        match self.check_exempt(callout, given, certificate).await {
            Some(outcome) => outcome.map(|identity| callout.restrict(identity)),
            None => callout.login(&self.external, given).await,
        }
    }

    /// Checks a configured user that bypasses the callout. `None` if the service must decide.
    async fn check_exempt(
        &self,
        callout: &CalloutAuth,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Option<Result<Identity, Rejection>> {
        let Credentials { user, password, token, nkey, .. } = self.with_cert_user(given, certificate)?;
        if [user, password, token, nkey].iter().all(|text| text.is_empty()) {
            return self.config().anonymous().map(Ok);
        }
        let known = self.users.nkey_user(nkey).or_else(|| self.users.user(user))?;
        if !callout.settings.exempts(&known.name, &known.account) {
            return None;
        }
        let outcome = self.check_configured(given, certificate).await;
        // The service may know another user of this name, unless the name is one of its own.
        (outcome.is_ok() || callout.settings.auth_users.contains(&known.name)).then_some(outcome)
    }

    /// Checks the credentials against the users of the configuration.
    async fn check_configured(
        &self,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Result<Identity, Rejection> {
        let given = self.with_cert_user(given, certificate).ok_or(Rejection::Credentials)?;
        match self.check_quickly(given) {
            QuickCheck::Decided(identity) => identity,
            QuickCheck::NeedsHashing => {
                self.check_hash(given, self.hashing_permit().await).await.ok_or(Rejection::Credentials)
            }
        }
    }

    /// The identity after a reload of a client that was authenticated as `before` with these credentials. Cancel safe.
    pub async fn reauthenticate(
        &self,
        before: &Identity,
        given: Credentials<'_>,
        certificate: Option<&Certificate>,
    ) -> Result<Identity, Rejection> {
        if let Some(outcome) = self.recheck(before) {
            return self.require_proof(outcome?, given, certificate);
        }
        let identity = self.authenticate(given, certificate).await?;
        if identity.account != before.account {
            return Err(Rejection::Other(format!("the user has moved to account {}", identity.account)));
        }
        Ok(identity)
    }

    /// The current identity of a client that a JWT describes. `None` for a user of the configuration, or if the callout
    /// that issued it is gone.
    pub fn recheck(&self, before: &Identity) -> Option<Result<Identity, Rejection>> {
        let issued = before.issued.as_ref()?;
        match (&self.config().operator, &self.config().callout) {
            (Some(operator), _) => Some(operator.recheck(&self.external, before, issued)),
            (None, Some(callout)) => Some(callout.identity(issued, self.external.now())),
            (None, None) => None,
        }
    }

    /// Resolves when an identity expires or is revoked, or when its account's JWT changes its permissions or limits. Never
    /// for a user of the configuration, which only a reload changes. Cancel safe.
    pub async fn revoked(&self, identity: &Identity) -> Rejection {
        if identity.issued.is_none() {
            return std::future::pending().await;
        }
        let (mut changes, mut current) = (self.external.changes(), identity.clone());
        loop {
            match self.recheck(&current) {
                Some(Err(rejection)) => return rejection,
                Some(Ok(now))
                    if (&now.permissions, now.limits) != (&identity.permissions, identity.limits) =>
                {
                    return Rejection::other("the user's permissions have changed");
                }
                Some(Ok(now)) => current = now,
                None => {}
            }
            let now = self.external.now();
            if let Some(expiry) = current.expires.filter(|expiry| expiry.at <= now) {
                return expiry.rejection();
            }
            let validity = current.expires.map_or(Duration::MAX, |expiry| expiry.at.since(now).to_std());
            let _ = tokio::time::timeout(validity, changes.changed()).await;
        }
    }

    /// The identity of a client that presents no credentials other than a certificate.
    pub fn guest(&self, certificate: Option<&Certificate>) -> Option<Identity> {
        let guest = self.config().anonymous()?;
        let guest = self.require_proof(guest, Credentials::default(), certificate).ok()?;
        if self.cert_users.is_none() {
            return Some(guest);
        }
        let given = self.with_cert_user(Credentials::default(), certificate)?;
        // No password was given, and an empty one is not checked against a hash.
        if self.users.is_slow(&given) { None } else { self.users.identify(&given) }
    }

    /// Replaces the user with that of the certificate, if this port maps certificates. `None` if there is no such user.
    pub fn with_cert_user<'a>(
        &'a self,
        given: Credentials<'a>,
        certificate: Option<&Certificate>,
    ) -> Option<Credentials<'a>> {
        let Some(cert_users) = &self.cert_users else { return Some(given) };
        Some(Credentials { user: cert_users.find(certificate?)?, ..given })
    }

    /// Checks plaintext secrets, and hashed ones that were verified before.
    pub fn check_quickly(&self, given: Credentials<'_>) -> QuickCheck {
        if let Some(outcome) = self.users.identify_nkey(&given) {
            return QuickCheck::Decided(outcome);
        }
        if !self.users.is_slow(&given) {
            return QuickCheck::Decided(self.users.identify(&given).ok_or(Rejection::Credentials));
        }
        let cached = self.users.identify_cached(&given);
        cached.map_or(QuickCheck::NeedsHashing, |identity| QuickCheck::Decided(Ok(identity)))
    }

    /// The current identity of a client that `before` authenticated as `user`, if its secret is unchanged.
    pub fn check_unchanged(&self, before: &Self, user: &str, given: Credentials<'_>) -> Option<Identity> {
        self.users.reauthenticate_unchanged(&before.users, user, &given)
    }

    /// Waits for capacity to check a hash. Cancel safe.
    pub async fn hashing_permit(&self) -> HashingPermit {
        self.hashing.acquire().await
    }

    /// Checks a hashed secret on a blocking thread.
    pub async fn check_hash(&self, given: Credentials<'_>, permit: HashingPermit) -> Option<Identity> {
        // Another client of the same user may have verified the secret meanwhile.
        if let Some(identity) = self.users.identify_cached(&given) {
            return Some(identity);
        }
        let users = Arc::clone(&self.users);
        let [user, password, token] = [given.user, given.password, given.token].map(str::to_owned);
        let hashed = tasks::offload(move || {
            let given =
                Credentials { user: &user, password: &password, token: &token, ..Credentials::default() };
            let identity = users.identify(&given);
            // Hashing continues, and holds the permit, if the client disconnects.
            drop(permit);
            identity
        });
        hashed.await.ok()?
    }

    /// The password of a configured user, for a login that proves it without sending it. `None` if it is a hash.
    #[must_use]
    pub fn password_of(&self, name: &str) -> Option<&str> {
        self.users.user(name)?.password.plaintext()
    }

    /// Whether a user of this name is configured.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.user(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{authenticator, user};

    #[tokio::test]
    async fn plain_and_hashed_passwords_authenticate() {
        let users = vec![user("ann", "plain", "A"), user("bob", &bcrypt::hash("hashed", 4).unwrap(), "B")];
        let authenticator = authenticator(AuthConfig { users, ..AuthConfig::default() });
        let account = async |user, password| {
            let identity = authenticator
                .authenticate(Credentials { user, password, ..Credentials::default() }, None)
                .await;
            identity.ok().map(|identity| identity.account.to_string())
        };

        assert_eq!(account("ann", "plain").await.as_deref(), Some("A"));
        assert_eq!(account("bob", "plain").await, None);
        assert_eq!(account("bob", "hashed").await.as_deref(), Some("B"));
        assert_eq!(account("", "").await, None);
    }

    #[tokio::test]
    async fn only_a_secret_that_was_checked_is_a_proof() {
        let (ann, bare) = (user("ann", "pw", "A"), user("bare", "", "A"));
        let open = AuthConfig { needs_proof: true, ..AuthConfig::default() };
        let users = AuthConfig { guest: Some(ann.identity()), users: vec![ann, bare], ..open.clone() };
        let own_guest = AuthConfig { own_guest: Some("ann".to_owned()), ..users.clone() };
        let token = AuthConfig { token: Some(crate::users::Secret::new("t")), ..open.clone() };
        let none = Credentials::default();

        for (row, (config, given, is_admitted)) in [
            (&open, none, false),
            (&open, Credentials { user: TOKEN_USER, password: "any", ..none }, false),
            (&users, none, false),
            (&users, Credentials { nkey: "any", jwt: "any", signature: "any", ..none }, false),
            (&users, Credentials { user: "bare", token: "any", ..none }, false),
            (&users, Credentials { user: "ann", password: "pw", ..none }, true),
            (&own_guest, none, true),
            (&own_guest, Credentials { user: "bare", ..none }, false),
            (&token, Credentials { token: "t", ..none }, true),
        ]
        .into_iter()
        .enumerate()
        {
            let outcome = authenticator(config.clone()).authenticate(given, None).await;
            assert_eq!(outcome.is_ok(), is_admitted, "row {row}");
        }
        assert!(authenticator(open).guest(None).is_none());
        assert!(authenticator(own_guest).guest(None).is_some());
    }

    #[tokio::test]
    async fn a_port_that_maps_certificates_rejects_a_client_without_one() {
        let config = AuthConfig {
            users: vec![user("ann", "", "A")],
            maps_certificates: true,
            ..AuthConfig::default()
        };
        let given = Credentials { user: "ann", ..Credentials::default() };

        assert_eq!(authenticator(config).authenticate(given, None).await, Err(Rejection::Credentials));
    }
}
