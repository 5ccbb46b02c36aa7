//! Authentication and authorization, independent of the client's protocol.

mod authenticator;
pub(crate) mod cert_users;
pub(crate) mod hashing;
pub mod keyring;
pub(crate) mod permissions;
pub mod rate_limits;
pub mod users;

pub use authenticator::Authenticator;
pub(crate) use authenticator::QuickCheck;
