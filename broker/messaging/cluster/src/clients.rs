//! The RPC by which JetStream reaches the frontends of every server of its site, about one account's clients.

use levee_protocol::api::site::clients::{Census, Home};
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use crate::calls::Call;
use crate::rpc::{Json, Rpc};

/// Counts an account's connections, after the server has acted on the request's home.
pub struct ClientsRpc;

/// The request of [`ClientsRpc`].
#[derive(Clone, Deserialize, Serialize)]
pub struct ClientsCall {
    /// The site of both servers.
    pub site: String,
    /// The account.
    pub account: AccountName,
    /// Its new home, if there is one.
    pub home: Option<Home>,
}

impl Rpc for ClientsRpc {
    const CALL: Call = Call::Clients;
    type Request = Json<ClientsCall>;
    type Response = Json<Census>;
}
