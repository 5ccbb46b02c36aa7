//! One way to use streams from inside the server.
//!
//! A [`Streams`] handle acts for one user. Everything that it sends passes through the router, so the user's permissions and
//! the account's mappings and imports apply, core subscribers see appended messages, and the server needs no JetStream of its
//! own (broker/design/structure.md).
//!
//! | module | contents |
//! |---|---|
//! | `append` | pipelined, ordered appends: of one message, of a batch, and of an atomic batch |
//! | `read` | pages of direct gets, single messages, and a stream's last sequence |
//! | [`redrive`] | how a dead letter returns to its consumer or its subject, for the console and `levee redrive` |
//! | `exchange` | a request with a reply subject of its own: for several responses, or under another API prefix |
//!
//! Management requests are the [`Call`]s of `levee_protocol::api::call`. The handle does not retry, because only the caller
//! knows whether a request may be repeated.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod append;
mod error;
mod exchange;
mod read;
pub mod redrive;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::Call;
use levee_protocol::api::call::DEFAULT_PREFIX;
use levee_protocol::subject::has_wildcard;
/// A message to append or to send.
pub use levee_router::local_client::Request as Message;
use levee_router::local_client::{LocalUser, Received, Requester};
use levee_router::{ClientInfo, Router};

pub use self::append::{Appended, AtomicBatch, Draft, PendingAppend, PendingBatch};
pub use self::error::Error;
pub use self::exchange::Exchange;
pub use self::read::{Page, Read};

/// The streams of an account, as one user may use them. Clones share one queue, whose task ends with the last of them.
#[derive(Clone)]
pub struct Streams {
    requester: Requester,
    router: Arc<Router>,
    user: Arc<LocalUser>,
    options: Options,
}

/// The settings of a handle.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The first tokens of reply subjects.
    pub inbox: &'static str,
    /// How long a request waits for its response.
    pub timeout: Duration,
}

impl Default for Options {
    /// The timeout is above the 4 s after which JetStream itself reports that there is no leader.
    fn default() -> Self {
        Self { inbox: "_INBOX", timeout: Duration::from_secs(10) }
    }
}

impl Streams {
    /// Starts a handle for this user. The API ignores a user whose origin is the server itself.
    #[must_use]
    pub fn start(router: &Arc<Router>, user: LocalUser, options: Options) -> Self {
        let requester = Requester::with_inbox(router, user.clone(), options.inbox);
        Self { requester, router: Arc::clone(router), user: Arc::new(user), options }
    }

    /// Starts another handle for the same user, whose description `describe` changes.
    #[must_use]
    pub fn described(&self, describe: impl FnOnce(&mut ClientInfo)) -> Self {
        let mut user = LocalUser::clone(&self.user);
        describe(&mut user.client);
        Self::start(&self.router, user, self.options)
    }

    /// Its user, as advisories and the audit log describe it.
    #[must_use]
    pub fn client(&self) -> &ClientInfo {
        &self.user.client
    }

    /// Sends a management request and decodes its response.
    pub async fn call<R>(&self, call: &Call<R>) -> Result<R, Error> {
        let subject = call.target.subject();
        // The queue takes only literal subjects, and that of a new consumer may end with its filter.
        if has_wildcard(subject.as_bytes()) {
            let called = self.exchange().call(DEFAULT_PREFIX, call, b"").await;
            return called.map(|(response, _)| response);
        }
        let request =
            Message { subject: subject.into(), payload: call.body.clone().into(), ..Message::default() };
        Ok(call.decode(&self.request(request).await?.payload)?)
    }

    /// Like [`Self::call`]; `None` if the stream, consumer or message does not exist.
    pub async fn call_if_exists<R>(&self, call: &Call<R>) -> Result<Option<R>, Error> {
        match self.call(call).await {
            Err(Error::Api(error)) if error.is_not_found() => Ok(None),
            response => response.map(Some),
        }
    }

    /// Sends a request to any subject, and returns the response as it is.
    pub async fn request(&self, request: Message) -> Result<Received, Error> {
        let subject = request.subject.clone();
        let response = tokio::time::timeout(self.options.timeout, self.requester.request(request)).await;
        response.map_err(|_| Error::Timeout)?.map_err(|error| Error::of_request(error, &subject))
    }

    /// The queue behind the handle, for acks and core messages that must keep their order with its appends.
    #[must_use]
    pub fn requester(&self) -> &Requester {
        &self.requester
    }

    /// Whether every further request fails. The owner then starts another handle.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.requester.is_closed()
    }

    fn exchange(&self) -> Exchange {
        // Each request bounds its responses.
        Exchange::new(&self.router, LocalUser::clone(&self.user), self.options, usize::MAX)
    }
}
