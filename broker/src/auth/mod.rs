//! Authentication and authorization, independent of the client's protocol.

mod authenticator;
pub(crate) mod cert_users;
mod credentials;
pub(crate) mod hashing;
mod identity;
pub mod keyring;
pub mod nkey;
pub(crate) mod permissions;
pub mod rate_limits;
pub mod users;

pub use authenticator::Authenticator;
pub(crate) use authenticator::QuickCheck;
pub use credentials::{ClientDetails, ConnectionType, Credentials, TlsDetails};
pub use identity::{Expiry, Identity, Rejection};
