//! Authentication and authorization, independent of the client's protocol.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod account_access;
mod authenticator;
pub mod callout;
pub(crate) mod cert_users;
mod credentials;
mod external;
pub mod hashing;
mod identity;
mod implied;
mod issued;
pub mod keyring;
pub mod nkey;
mod operator;
pub mod permissions;
pub mod rate_limits;
mod recorded;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod users;

pub use self::authenticator::{Authenticator, QuickCheck};
pub use self::callout::CalloutAuth;
pub use self::credentials::{ClientDetails, ConnectionType, Credentials, TlsDetails};
pub use self::external::{AccountFetcher, ExternalAuth};
pub use self::identity::{Expiry, Identity, Rejection};
pub use self::issued::Issued;
pub use self::operator::OperatorAuth;
pub use self::recorded::{LoginRecord, RecordedUsers, Standing};
