//! Requests to the JetStream API of this site or a linked one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::Client;
use bytes::Bytes;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::{
    AccountRequest, InfoRequest, OriginLoss, Replication, Role, STATUS_PAGE, SiteStatus, StatusRequest,
};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::Instant;

use crate::api::{Unanswered, decode, send};
use crate::apply;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The API of one site.
#[derive(Clone)]
pub(super) struct Api {
    client: Client,
    prefix: String,
    timeout: Duration,
    /// The account that a user of the system account acts in. Otherwise empty.
    account: String,
    /// The linked site that such a user's requests are for. Otherwise empty.
    remote: String,
}

/// A site, and its state when the command began.
pub(super) struct Snapshot {
    pub(super) api: Api,
    /// Without its streams.
    pub(super) status: SiteStatus,
    pub(super) streams: BTreeMap<String, Replication>,
}

impl Snapshot {
    /// Reads the state of a linked site, through this one.
    pub(super) async fn of_remote(&self, site: &str) -> Result<Self> {
        self.check_remote(site)?;
        let mut api = self.api.clone();
        if api.account.is_empty() {
            api.prefix = format!("$JS.{site}.API");
        } else {
            site.clone_into(&mut api.remote);
        }
        Self::read(api).await
    }

    pub(super) async fn read(api: Api) -> Result<Self> {
        let (mut streams, mut unprotected, mut offset) = (BTreeMap::new(), Vec::new(), 0);
        loop {
            let mut status: SiteStatus = api.request("LEVEE.SITE.STATUS", &StatusRequest { offset }).await?;
            streams.extend(status.streams.drain(..).map(|stream| (stream.stream.clone(), completed(stream))));
            unprotected.append(&mut status.unprotected);
            offset += STATUS_PAGE;
            if offset >= status.total {
                return Ok(Self { api, status: SiteStatus { unprotected, ..status }, streams });
            }
        }
    }

    /// Empty unless the command acts on all accounts.
    pub(super) fn account(&self) -> &str {
        &self.api.account
    }

    pub(super) fn is_connected_to(&self, site: &str) -> bool {
        self.status.links.iter().any(|link| link.site == site && link.connected)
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

/// Adds what an earlier release does not report, and what a standby has learned and not recorded yet.
fn completed(mut stream: Replication) -> Replication {
    stream.is_lag_lower_bound = !(stream.origins.is_empty() || stream.is_drained);
    let refusal = stream.origins.first().filter(|_| stream.role == Role::Standby);
    stream.origin_loss = refusal.and_then(|lag| OriginLoss::of_refusal(&lag.error)).or(stream.origin_loss);
    stream
}

impl Api {
    /// The API of the site that `api` is connected to, in its user's account if `account` is empty.
    pub(super) fn new(api: &crate::api::Api, timeout: Duration, account: &str) -> Self {
        let (client, prefix) = (api.client.clone(), api.prefix.clone());
        Self { client, prefix, timeout, account: account.to_owned(), remote: String::new() }
    }

    /// How long a stream may make no progress before a command stops waiting for it.
    pub(super) fn stall_timeout(&self) -> Duration {
        self.timeout.saturating_mul(3)
    }

    pub(super) async fn info(&self, stream: &str) -> Result<Replication> {
        self.info_with(stream, &InfoRequest::default()).await
    }

    pub(super) async fn info_with(&self, stream: &str, request: &InfoRequest) -> Result<Replication> {
        self.request(&format!("LEVEE.SITE.INFO.{stream}"), request).await.map(completed)
    }

    /// Fails unless the user may update the stream, which a change of its role needs. The server does not respond to a
    /// request without permission, so this sends one that it responds to with an error.
    pub(super) async fn check_may_update(&self, stream: &str) -> Result<()> {
        if !self.account.is_empty() {
            return Ok(());
        }
        match self.request::<IgnoredAny>(&format!("STREAM.UPDATE.{stream}"), &"not a configuration").await {
            Err(error) if !error.is::<ApiError>() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The gateway's routes on the connected server. `None` for a system user, who can not reach those of an account.
    pub(super) fn gateway(&self) -> Option<apply::Api> {
        self.account.is_empty().then(|| apply::Api::new(self.client.clone(), self.prefix.clone()))
    }

    /// Like [`Self::request`], for an endpoint that an earlier release lacks.
    pub(super) async fn request_if_supported<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: &impl Serialize,
    ) -> Result<Option<T>> {
        match self.request(endpoint, body).await {
            Err(error) if Unanswered::of(&error) == Some(Unanswered::NoResponders) => Ok(None),
            Err(error) if error.downcast_ref().is_some_and(is_unsupported) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Sends an idempotent request. It is retried through elections and reconnects for as long as `--timeout`, and at least
    /// once. An error response is returned as an [`ApiError`].
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let (subject, body) = self.message(endpoint, body)?;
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
                        return Err(error.context(format!(
                            "no server responds to {subject}: connect to a Levee server that has JetStream and supports sites"
                        )));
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

    fn message(&self, endpoint: &str, body: &impl Serialize) -> Result<(String, Bytes)> {
        if self.account.is_empty() {
            return Ok((format!("{}.{endpoint}", self.prefix), serde_json::to_vec(body)?.into()));
        }
        let request = AccountRequest {
            site: self.remote.clone(),
            request: endpoint.to_owned(),
            body: serde_json::to_value(body)?,
        };
        Ok((
            format!("{}.LEVEE.SITE.ACCOUNT.{}", self.prefix, self.account),
            serde_json::to_vec(&request)?.into(),
        ))
    }
}

/// Whether the server has refused a request. After any other error, the request may have been carried out.
pub(super) fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ApiError>().is_some_and(|error| error.code < 500)
}

fn is_transient(error: &ApiError) -> bool {
    (error.code == 503 || [ApiError::stream_offline(), ApiError::consumer_offline()].contains(error))
        && error.err_code != ApiError::not_enabled_for_account().err_code
        && !is_unsupported(error)
}

/// How a server reports that the other site had no responder for a request that it passed on.
fn is_unsupported(error: &ApiError) -> bool {
    error.err_code == ApiError::remote_request_failed("", "").err_code
        && error.description.contains("no such endpoint")
}
