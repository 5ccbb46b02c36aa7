//! One side of a migration, and which of its failures are worth a retry.

use std::rc::Rc;

use anyhow::Context as _;
use levee_client::{Client, Error, largest_payload};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{Call, ConsumerInfo, StreamInfo, StreamInfoRequest, Target, call, code};
use tokio::sync::OnceCell;

use crate::api_error;
use crate::connection::Connection;

pub(super) const CLIENT_NAME: &str = "levee migrate";
/// The largest request that a migration sends.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// A connection to the source or to the target.
pub(crate) struct Side {
    /// `source` or `target`, for error messages.
    pub(super) name: &'static str,
    pub(super) connection: Connection,
    pub(crate) client: Client,
    /// Each temporary consumer holds a clone, so the reference count says how many there are.
    pub(super) pulls: Rc<()>,
    payload_max: OnceCell<usize>,
}

/// A failure that a retry can cure.
#[derive(Debug)]
pub(super) struct Transient(pub(super) String);

impl std::fmt::Display for Transient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Transient {}

/// Whether the next attempt can succeed. That includes a stream that is not found: it was deleted during a turn.
pub(super) fn is_transient(error: &anyhow::Error) -> bool {
    error.is::<Transient>()
        || api_error::of(error)
            .is_some_and(|error| error.is_transient() || error.err_code == code::STREAM_NOT_FOUND)
}

impl Side {
    pub(crate) async fn connect(name: &'static str, connection: Connection) -> anyhow::Result<Self> {
        let client = connection.client(CLIENT_NAME).await.with_context(|| format!("the {name}"))?;
        Ok(Self { name, connection, client, pulls: Rc::new(()), payload_max: OnceCell::new() })
    }

    /// Sends a request. Its error names the request and this side.
    pub(super) async fn call<R>(&self, call: Call<R>) -> anyhow::Result<R> {
        let target = call.target.clone();
        self.client.call(call).await.map_err(|error| self.explain(error, &target))
    }

    /// The largest request that this side takes. The first call tries imports into `standby`, which refuses them as malformed.
    pub(super) async fn payload_max(&self, standby: &str) -> anyhow::Result<usize> {
        let find = || async {
            let request = |body| self.client.call(call::site_import(standby, body));
            let wanted = self.client.nats().max_payload().min(REQUEST_BYTES_MAX);
            let found = largest_payload(wanted, || self.client.connections(), request).await;
            found.ok_or_else(|| Transient(format!("the {} keeps closing the connection", self.name)))
        };
        Ok(*self.payload_max.get_or_try_init(find).await?)
    }

    /// The names of all streams, or of those that store messages of `subject`.
    pub(super) async fn stream_names(&self, subject: Option<&str>) -> anyhow::Result<Vec<String>> {
        let names = self.client.stream_names(subject).await;
        names.map_err(|error| self.explain(error, &Endpoint::StreamNames.target(&[])))
    }

    /// `None` if there is no such stream.
    pub(super) async fn stream_info(&self, stream: &str) -> anyhow::Result<Option<StreamInfo>> {
        self.info_from_leader(self.call(call::stream_info(stream)).await)
    }

    /// Like [`Self::stream_info`], with the sequences that were deleted.
    pub(super) async fn stream_info_with_deleted(&self, stream: &str) -> anyhow::Result<Option<StreamInfo>> {
        let request = StreamInfoRequest { deleted_details: true, ..StreamInfoRequest::default() };
        self.info_from_leader(self.call(call::stream_details(stream, &request)).await.map(|page| page.info))
    }

    /// All consumers of a stream, sorted by name. An incomplete list fails, because it would delete the copies of the others.
    pub(super) async fn consumers(&self, stream: &str) -> anyhow::Result<Vec<ConsumerInfo>> {
        let consumers = self.client.consumers(stream).await;
        consumers.map_err(|error| self.explain(error, &Endpoint::ConsumerList.target(&[stream])))
    }

    fn info_from_leader(&self, response: anyhow::Result<StreamInfo>) -> anyhow::Result<Option<StreamInfo>> {
        let info = match response {
            Err(error) if api_error::has_code(&error, code::STREAM_NOT_FOUND) => return Ok(None),
            response => response?,
        };
        // Without a leader, a replica that may be behind responds.
        if info.cluster.as_ref().is_some_and(|group| group.leader.is_empty() && !group.replicas.is_empty()) {
            return Err(Transient(format!("the stream has no leader on the {}", self.name)).into());
        }
        Ok(Some(info))
    }

    fn explain(&self, error: Error, target: &Target) -> anyhow::Error {
        let error = match error {
            Error::NoResponders => {
                anyhow::Error::new(Transient("no responders: JetStream is not available".to_owned()))
            }
            Error::TimedOut { .. } | Error::Incomplete(_) => Transient(error.to_string()).into(),
            other => other.into(),
        };
        error.context(format!("{target} on the {}", self.name))
    }
}
