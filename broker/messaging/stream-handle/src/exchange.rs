//! Requests with a reply subject of their own.

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::Call;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::{LocalClient, LocalUser, Received, RequestError};
use levee_router::{MessageRef, Router};
use levee_runtime::nuid;

use crate::{Error, Options};

/// A client with one request at a time, and no task. Each reply subject is the inbox of the options and one more token.
pub struct Exchange {
    client: LocalClient,
    options: Options,
    /// That of the last request.
    reply: String,
}

impl Exchange {
    /// Connects for this user. Responses are lost once more than `max_pending` bytes are unread.
    #[must_use]
    pub fn new(router: &Arc<Router>, user: LocalUser, options: Options, max_pending: usize) -> Self {
        Self { client: LocalClient::connect(router, user, max_pending), options, reply: String::new() }
    }

    /// Sends a call under an API prefix, with a header block that may be empty. Returns the response and its header block.
    pub async fn call<R>(
        &mut self,
        prefix: &str,
        call: &Call<R>,
        header: &[u8],
    ) -> Result<(R, Bytes), Error> {
        self.request(&call.target.subject_under(prefix), header, &call.body)?;
        let response = tokio::time::timeout(self.options.timeout, self.response()).await;
        let response = response.map_err(|_| Error::Timeout)??;
        Ok((call.decode(&response.payload)?, response.header))
    }

    /// Sends one message at once. Its subject may end with a filter.
    pub fn publish(&mut self, message: MessageRef<'_>) -> Result<(), Error> {
        let published = self.client.publish_with_filter(message);
        published.map_err(|refusal| Error::of_request(refusal.into(), message.subject))?;
        // One message at a time needs no backpressure.
        drop(self.client.flush());
        Ok(())
    }

    /// Sends a request. Responses to earlier ones are dropped from now on.
    pub(crate) fn request(&mut self, subject: &str, header: &[u8], payload: &[u8]) -> Result<(), Error> {
        let reply = format!("{}.{}", self.options.inbox, nuid::generate(22));
        self.client.listen(reply.as_bytes());
        self.publish(MessageRef { subject: subject.as_bytes(), reply: reply.as_bytes(), header, payload })?;
        self.reply = reply;
        Ok(())
    }

    /// Waits for the next response to the last request, without a timeout.
    pub(crate) async fn response(&mut self) -> Result<Received, Error> {
        loop {
            if let Some(response) = self.client.find(|received| received.subject == self.reply.as_bytes()) {
                return match HeaderBlock(&response.header).status() {
                    Some((503, _)) => Err(RequestError::NoResponders.into()),
                    _ => Ok(response),
                };
            }
            if self.client.has_overflowed() {
                return Err(RequestError::Closed.into());
            }
            self.client.arrival().await;
        }
    }
}
