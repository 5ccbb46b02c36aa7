//! Requests to the JetStream API of this site or a linked one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::Client;
use bytes::Bytes;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::{InfoRequest, Replication, STATUS_PAGE, SiteStatus, StatusRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::api::{Unanswered, decode, send};
use crate::connection::Connection;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The API of one site.
#[derive(Clone)]
pub(super) struct Api {
    client: Client,
    prefix: String,
    timeout: Duration,
}

/// A site, and its state when the command began.
pub(super) struct Snapshot {
    pub(super) api: Api,
    /// Without its streams.
    pub(super) status: SiteStatus,
    pub(super) streams: BTreeMap<String, Replication>,
}

impl Snapshot {
    /// Connects, and reads the state of the site that the command acts on.
    pub(super) async fn connect(connection: &Connection) -> Result<Self> {
        let client = connection.connect("levee site").await?;
        Self::read(Api { client, prefix: connection.api_prefix()?, timeout: connection.timeout() }).await
    }

    /// Reads the state of a linked site, through this one.
    pub(super) async fn of_remote(&self, site: &str) -> Result<Self> {
        self.check_remote(site)?;
        Self::read(Api { prefix: format!("$JS.{site}.API"), ..self.api.clone() }).await
    }

    async fn read(api: Api) -> Result<Self> {
        let (mut streams, mut offset) = (BTreeMap::new(), 0);
        loop {
            let mut status: SiteStatus = api.request("LEVEE.SITE.STATUS", &StatusRequest { offset }).await?;
            streams.extend(status.streams.drain(..).map(|stream| (stream.stream.clone(), stream)));
            offset += STATUS_PAGE;
            if offset >= status.total {
                return Ok(Self { api, status, streams });
            }
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.status.site
    }

    /// Fails unless `site` is one of the configured remotes.
    pub(super) fn check_remote(&self, site: &str) -> Result<()> {
        let (here, links) = (self.name(), &self.status.links);
        ensure!(
            site != here,
            "this is site {here}: connect to the site to act on, and name the other one with --from"
        );
        ensure!(
            !links.is_empty(),
            "this server has no remote sites; they are configured in levee {{ links {{ }} }}"
        );
        let remotes: Vec<&str> = links.iter().map(|link| link.site.as_str()).collect();
        ensure!(remotes.contains(&site), "site {here} has no remote {site}; it has {}", remotes.join(", "));
        Ok(())
    }
}

impl Api {
    /// How long a stream may make no progress before a command stops waiting for it.
    pub(super) fn stall_timeout(&self) -> Duration {
        self.timeout.saturating_mul(3)
    }

    pub(super) async fn info(&self, stream: &str) -> Result<Replication> {
        self.request(&format!("LEVEE.SITE.INFO.{stream}"), &InfoRequest::default()).await
    }

    /// Sends an idempotent request. It is retried through elections and reconnects for as long as `--timeout`, and at least
    /// once. An error response is returned as an [`ApiError`].
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let (subject, body) = (format!("{}.{endpoint}", self.prefix), Bytes::from(serde_json::to_vec(body)?));
        let (started, mut is_retry) = (Instant::now(), false);
        loop {
            let error = match send(&self.client, subject.clone(), body.clone()).await {
                Ok(response) => match decode(&response) {
                    Err(error) if error.downcast_ref().is_some_and(is_transient) => error,
                    outcome => return outcome,
                },
                Err(error) => match Unanswered::of(&error) {
                    Some(Unanswered::TimedOut) => {
                        anyhow!("no response to {subject}; the user may lack permission for it")
                    }
                    Some(Unanswered::NoResponders) => {
                        return Err(anyhow!(
                            "no server responds to {subject}: connect to a Levee server that has JetStream and supports sites"
                        ));
                    }
                    None => return Err(error).context(subject),
                },
            };
            if is_retry && started.elapsed() >= self.timeout {
                return Err(error);
            }
            is_retry = true;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

fn is_transient(error: &ApiError) -> bool {
    error.code == 503 && error.err_code != ApiError::not_enabled_for_account().err_code
}
