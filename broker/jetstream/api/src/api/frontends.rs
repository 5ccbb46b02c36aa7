//! Endpoints whose handlers belong to the crates of frontends, and the requests that those handlers may send.

pub use levee_meta::remote_request::{RemoteAccount, request_at};

pub use crate::api::site::require_link;
pub use crate::subsystem::endpoints::FrontendEndpoints;
