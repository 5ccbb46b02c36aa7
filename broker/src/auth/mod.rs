//! Authentication and authorization, independent of the client's protocol.

mod authenticator;
pub(crate) mod callout;
pub(crate) mod cert_users;
mod credentials;
mod external;
pub(crate) mod hashing;
mod identity;
mod implied;
mod issued;
pub mod keyring;
pub mod nkey;
mod operator;
pub(crate) mod permissions;
pub mod rate_limits;
mod recorded;
pub mod users;

pub use authenticator::Authenticator;
pub(crate) use authenticator::QuickCheck;
pub use callout::CalloutAuth;
pub use credentials::{ClientDetails, ConnectionType, Credentials, TlsDetails};
pub(crate) use external::AccountFetcher;
pub use external::ExternalAuth;
pub use identity::{Expiry, Identity, Rejection};
pub use issued::Issued;
pub use operator::OperatorAuth;
pub use recorded::{LoginRecord, RecordedUsers, Standing};
