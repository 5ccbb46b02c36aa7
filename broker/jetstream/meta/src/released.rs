//! Released methods that take a legacy type. Levee itself calls the ones that they wrap.

use futures::future::BoxFuture;
use levee_broker_core::meta::MetaReply;
use levee_protocol::api::{ApiError, Endpoint};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::AccountName;
use levee_raft::ProposeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Meta;
use crate::local_api::LocalApi;

impl LocalApi {
    /// Sends a request for a stream of this site. A body of `()` is none.
    pub fn request<'a, T: DeserializeOwned>(
        &'a self,
        account: &'a AccountName,
        (endpoint, stream): (Endpoint, &str),
        body: &impl Serialize,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        self.send(account, (endpoint.current(), stream), body)
    }

    /// Like [`request`](Self::request), with a body that is not JSON.
    pub fn request_encoded<'a, T: DeserializeOwned>(
        &'a self,
        account: &'a AccountName,
        (endpoint, stream): (Endpoint, &str),
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        self.send_encoded(account, (endpoint.current(), stream), body)
    }
}

impl Meta {
    /// Proposes a command and returns its reply. Fails on every node but the leader.
    pub async fn propose(&self, command: &MetaCommand) -> Result<MetaReply, ProposeError> {
        self.propose_command(&command.to_entry()).await
    }
}
