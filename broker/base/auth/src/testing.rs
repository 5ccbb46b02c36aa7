//! Users and authenticators for unit tests.
#![allow(clippy::unwrap_used)]

use levee_protocol::ids::AccountName;
use levee_runtime::clock::Clock;

use crate::hashing::Hashing;
use crate::users::{AuthConfig, Secret, User};
use crate::{Authenticator, ExternalAuth};

/// A user who may do everything.
pub fn user(name: &str, password: &str, account: &str) -> User {
    User {
        name: name.into(),
        password: Secret::new(password),
        account: AccountName::parse(account).unwrap(),
        permissions: None,
    }
}

/// Accepts every client.
pub fn open_authenticator() -> Authenticator {
    authenticator(AuthConfig::default())
}

/// An authenticator that shares nothing with other ports.
pub fn authenticator(config: AuthConfig) -> Authenticator {
    let external = ExternalAuth::new(Clock::system());
    Authenticator::new(config, Hashing::new(1), external)
}
