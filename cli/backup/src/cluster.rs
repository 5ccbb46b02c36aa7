//! Requests in the accounts that the user reaches, and their retries.

use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use bytes::Bytes;
use futures::future::BoxFuture;
use levee_client::{Client, largest_payload};
use levee_protocol::api::backup::{Contents, staged_name};
use levee_protocol::api::{Call, StreamSource, Target, call, code};
use serde_json::Value;
use tokio::time::Instant;

use crate::Error;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What carries the requests to a cluster: a NATS connection, or a client in the simulation.
pub trait Transport: Send + Sync {
    /// Sends a request once, and returns the payload of its response.
    fn request(&self, subject: String, payload: Bytes) -> BoxFuture<'_, Result<Bytes, levee_client::Error>>;
    /// The size limit of a request.
    fn max_payload(&self) -> usize;
    /// Whether a server can be reached now.
    fn is_connected(&self) -> bool;
    /// How often the connection has been made.
    fn connections(&self) -> u64;
}

impl Transport for Client {
    fn request(&self, subject: String, payload: Bytes) -> BoxFuture<'_, Result<Bytes, levee_client::Error>> {
        Box::pin(Self::request(self, subject, payload))
    }

    fn max_payload(&self) -> usize {
        self.nats().max_payload()
    }

    fn is_connected(&self) -> bool {
        self.nats().connection_state() == State::Connected
    }

    fn connections(&self) -> u64 {
        Self::connections(self)
    }
}

/// A cluster, as one user sees it.
pub struct Cluster {
    api: Api,
    /// The user's account. `None` for the system account.
    pub(crate) own: Option<Contents>,
}

/// The JetStream API of one account.
#[derive(Clone)]
pub(crate) struct Api {
    transport: Arc<dyn Transport>,
    /// That of the API's subjects.
    prefix: String,
    /// How long a request is retried.
    pub(crate) wait: Duration,
    /// The cluster's JetStream domain, or empty.
    pub(crate) domain: String,
}

/// The retries of one step.
pub(crate) struct Retries<'a> {
    api: &'a Api,
    deadline: Option<Instant>,
}

impl Cluster {
    /// Finds out what the user is. A step that fails for want of a leader is retried for `wait`.
    pub async fn new(client: Client, wait: Duration) -> Result<Self, Error> {
        let prefix = client.prefix().to_owned();
        let has_domain = prefix == call::DEFAULT_PREFIX && client.nats().server_info().domain.is_some();
        let cluster = Self::over(Arc::new(client), prefix, wait).await?;
        // Without the domain, a backup would miss that streams feed each other.
        if has_domain && cluster.api.domain.is_empty() {
            return Err(Error::Refused(
                "the server is too old for this version's backups; use the `levee backup` of its own release"
                    .to_owned(),
            ));
        }
        Ok(cluster)
    }

    /// Like [`Self::new`], for any transport and the API under `prefix`.
    pub async fn over(transport: Arc<dyn Transport>, prefix: String, wait: Duration) -> Result<Self, Error> {
        let api = Api { transport, prefix, wait, domain: String::new() };
        let (domain, own) = match api.probe(call::backup_contents()).await {
            // An ordinary account without JetStream is refused.
            Err(error) if error.has_code(&[code::NOT_ENABLED_FOR_ACCOUNT]) => {
                (api.probe(call::backup_accounts()).await?.domain, None)
            }
            own => own.map(|own| (own.domain.clone(), Some(own)))?,
        };
        Ok(Self { api: Api { domain, ..api }, own })
    }

    /// The API of an account. A user of an ordinary one reaches only its own, whatever the name.
    pub(crate) fn account(&self, name: &str) -> Api {
        match self.own {
            Some(_) => self.api.clone(),
            None => Api { prefix: call::backup_prefix(&self.api.prefix, name), ..self.api.clone() },
        }
    }

    /// The API of the system account, if the user may call it.
    pub(crate) fn operator(&self) -> Option<&Api> {
        self.own.as_ref().is_none_or(|own| own.is_operator).then_some(&self.api)
    }
}

impl Api {
    /// Sends an idempotent request until it has an outcome.
    pub(crate) async fn call<R>(&self, call: Call<R>) -> Result<R, Error> {
        let mut retries = self.retries();
        loop {
            match self.call_once(&call).await {
                Err(error) => retries.pause(error).await?,
                done => return done,
            }
        }
    }

    /// Like [`Self::call`], but only for a cluster that responds and has no leader.
    async fn probe<R>(&self, call: Call<R>) -> Result<R, Error> {
        match self.call_once(&call).await {
            Err(error) if error.has_code(&[code::NOT_AVAILABLE]) => self.call(call).await,
            first => first,
        }
    }

    /// The name of an origin, if it is in this cluster and its reader's account.
    pub(crate) fn near<'a>(&self, origin: &'a StreamSource) -> Option<&'a str> {
        origin.is_near(&self.domain).then_some(origin.name.as_str())
    }

    /// Like [`Self::call`]. `None` if the stream does not exist.
    pub(crate) async fn find<R>(&self, call: Call<R>) -> Result<Option<R>, Error> {
        match self.call(call).await {
            Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn call_once<R>(&self, call: &Call<R>) -> Result<R, Error> {
        Ok(call.decode(&self.request(&call.target, call.body.clone()).await?)?)
    }

    pub(crate) async fn request(&self, target: &Target, body: Vec<u8>) -> Result<Bytes, Error> {
        self.send(target.subject_under(&self.prefix), body).await
    }

    /// The JetStream report of the first server to respond. Only an operator gets it.
    pub(crate) async fn server_report(&self) -> Option<Value> {
        let response = self.send("$SYS.REQ.SERVER.PING.JSZ".to_owned(), Vec::new());
        let response = tokio::time::timeout(REPORT_TIMEOUT, response).await.ok()?.ok()?;
        let report = serde_json::from_slice::<Value>(&response).ok()?.get_mut("data")?.take();
        // The system account may reach the servers of other clusters too.
        (report["config"]["domain"].as_str().unwrap_or_default() == self.domain).then_some(report)
    }

    async fn send(&self, subject: String, body: Vec<u8>) -> Result<Bytes, Error> {
        self.transport.request(subject, body.into()).await.map_err(|error| match error {
            levee_client::Error::Denied(subject) => Error::Denied(subject),
            other => other.into(),
        })
    }

    /// The largest request that the connection takes, up to `wanted`. It tries imports into a stream that does not exist.
    pub(crate) async fn payload_max(&self, wanted: usize) -> Result<usize, Error> {
        let (target, transport) = (call::site_import(&staged_name(""), Vec::new()).target, &self.transport);
        let request = |body| self.request(&target, body);
        let found = largest_payload(transport.max_payload().min(wanted), || transport.connections(), request);
        found.await.ok_or(Error::Disconnected)
    }

    /// Whether the server has announced that it takes a request with this body.
    pub(crate) fn takes(&self, body: &[u8]) -> bool {
        body.len() <= self.transport.max_payload()
    }

    pub(crate) const fn retries(&self) -> Retries<'_> {
        Retries { api: self, deadline: None }
    }
}

impl Retries<'_> {
    /// Waits for the next attempt, or gives the error back if there is none.
    pub(crate) async fn pause(&mut self, error: Error) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        if Instant::now() >= *self.deadline.get_or_insert_with(|| Instant::now() + self.api.wait) {
            return Err(if self.api.transport.is_connected() { error } else { Error::Disconnected });
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    /// The step has made progress, and gets the whole time again.
    pub(crate) const fn reset(&mut self) {
        self.deadline = None;
    }
}
