//! The requests of the site commands, to this site or a linked one: in which account they act, and when they are retried.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use levee_client::{Client, Error, require_floor};
use levee_failover::SiteView;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::protection::{Protection, StatusPage};
use levee_protocol::api::site::{
    InfoRequest, OriginLoss, Replication, Role, STATUS_PAGE, SiteStatus, StatusRequest, Unprotected,
};
use levee_protocol::api::{Call, Target, call, code};
use tokio::time::Instant;

use crate::api_error;

const RETRY_PAUSE: Duration = Duration::from_millis(200);
pub(super) const NO_REMOTES: &str =
    "this server has no remote sites; they are configured in levee { links { } }";

/// The API of one site.
#[derive(Clone)]
pub(super) struct Api {
    client: Client,
    timeout: Duration,
    /// The account that a user of the system account acts in. Otherwise empty.
    account: String,
    /// The linked site that such a user's requests are for. Otherwise empty.
    remote: String,
}

/// A site, and its state when the command began.
pub(super) struct Snapshot {
    pub(super) api: Api,
    pub(super) protection: Protection,
    /// Its own streams that lack a standby.
    pub(super) without_standby: Vec<Unprotected>,
    /// Its standbys that were origins in zero-loss mode, and whose own origins have not returned to that mode.
    pub(super) left_zero_loss: Vec<String>,
    /// Its streams whose zero-loss mode a restore or a promotion has ended, each with the site that is to confirm.
    pub(super) suspended_zero_loss: BTreeMap<String, String>,
    view: SiteView,
}

impl std::ops::Deref for Snapshot {
    type Target = SiteView;

    fn deref(&self) -> &SiteView {
        &self.view
    }
}

impl Snapshot {
    /// Reads the state of a linked site, through this one.
    pub(super) async fn of_remote(&self, site: &str) -> Result<Self> {
        self.check_remote(site)?;
        Self::read(self.api.at(site)).await
    }

    /// Fails for a site that is too old for this version.
    pub(super) async fn read(api: Api) -> Result<Self> {
        let (mut streams, mut unprotected, mut offset) = (BTreeMap::new(), Vec::new(), 0);
        let (mut triggers, mut without_standby, mut left_zero_loss) = (Vec::new(), Vec::new(), Vec::new());
        let mut suspended_zero_loss = BTreeMap::new();
        loop {
            let StatusPage {
                mut status,
                protection,
                without_standby: lacking,
                left_zero_loss: left,
                suspended_zero_loss: suspended,
            } = api.call(call::site_status_page(&StatusRequest { offset, triggers: offset == 0 })).await?;
            require_floor(&status)?;
            for stream in status.streams.drain(..) {
                // A loss counts only once it is recorded, for which the other site has to confirm it.
                let stream = if stream.origin_loss.is_some() { with_learned_loss(stream) } else { stream };
                streams.insert(stream.stream.clone(), stream);
            }
            left_zero_loss.extend(left);
            suspended_zero_loss.extend(suspended);
            unprotected.append(&mut status.unprotected);
            triggers.append(&mut status.triggers);
            without_standby.extend(lacking);
            offset += STATUS_PAGE;
            if offset >= status.total {
                let status = SiteStatus { unprotected, triggers, ..status };
                let view = SiteView { status, streams };
                return Ok(Self {
                    api,
                    protection,
                    without_standby,
                    left_zero_loss,
                    suspended_zero_loss,
                    view,
                });
            }
        }
    }

    /// The same site for an account without JetStream.
    pub(super) fn without_streams(&self, api: Api) -> Self {
        let SiteStatus { site, links, .. } = self.status.clone();
        let status = SiteStatus { site, links, ..SiteStatus::default() };
        Self {
            api,
            protection: Protection::default(),
            without_standby: Vec::new(),
            left_zero_loss: Vec::new(),
            suspended_zero_loss: BTreeMap::new(),
            view: SiteView { status, streams: BTreeMap::new() },
        }
    }

    /// The streams that this site's clients use, as opposed to standbys and diverged messages.
    pub(super) fn own_streams(&self) -> impl Iterator<Item = &str> {
        let own = self.streams.values().filter(|stream| matches!(stream.role, Role::Origin | Role::Mirror));
        own.map(|stream| stream.stream.as_str()).filter(|name| !name.contains("_DIVERGED_"))
    }

    /// Empty unless the command acts on all accounts.
    pub(super) fn account(&self) -> &str {
        &self.api.account
    }

    /// Fails unless `site` is one of the configured remotes.
    pub(super) fn check_remote(&self, site: &str) -> Result<()> {
        let (here, links) = (self.name(), &self.status.links);
        ensure!(
            site != here,
            "this is site {here}: connect to the site to act on, and name the other one with --from"
        );
        ensure!(!links.is_empty(), NO_REMOTES);
        let remotes: Vec<&str> = links.iter().map(|link| link.site.as_str()).collect();
        ensure!(remotes.contains(&site), "site {here} has no remote {site}; it has {}", remotes.join(", "));
        Ok(())
    }
}

/// Adds what a standby has learned about its origin and not recorded yet.
fn with_learned_loss(mut stream: Replication) -> Replication {
    let refusal = stream.origins.first().filter(|_| stream.role == Role::Standby);
    stream.origin_loss = refusal.and_then(|lag| OriginLoss::of_refusal(&lag.error)).or(stream.origin_loss);
    stream
}

impl Api {
    /// The API of the site that `client` is connected to, in its user's account if `account` is empty.
    pub(super) fn new(client: Client, timeout: Duration, account: &str) -> Self {
        Self { client, timeout, account: account.to_owned(), remote: String::new() }
    }

    /// The same API in the user's own account.
    pub(super) fn in_own_account(&self) -> Self {
        Self::new(self.client.clone(), self.timeout, "")
    }

    /// How long a request is retried.
    pub(super) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// How long a stream may make no progress before a command stops waiting for it.
    pub(super) fn stall_timeout(&self) -> Duration {
        self.timeout.saturating_mul(3)
    }

    /// The same account in a linked site.
    pub(super) fn at(&self, site: &str) -> Self {
        let mut api = self.clone();
        if api.account.is_empty() {
            api.client = api.client.with_prefix(call::domain_prefix(site));
        } else {
            site.clone_into(&mut api.remote);
        }
        api
    }

    pub(super) async fn info(&self, stream: &str) -> Result<Replication> {
        self.info_with(stream, &InfoRequest::default()).await
    }

    pub(super) async fn info_with(&self, stream: &str, request: &InfoRequest) -> Result<Replication> {
        self.call(call::site_info(stream, request)).await.map(with_learned_loss)
    }

    /// Fails unless the user may update the stream, which a change of its role needs. The server does not respond to a
    /// request without permission, so this sends one that it responds to with an error.
    pub(super) async fn check_may_update(&self, stream: &str) -> Result<()> {
        if !self.account.is_empty() {
            return Ok(());
        }
        let request =
            call::command(Endpoint::StreamUpdate.target(&[stream]), br#""not a configuration""#.to_vec());
        match self.call(request).await {
            Err(error) if api_error::of(&error).is_none() => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// A client for the gateway's routes on the connected server. `None` for a system user, who can not reach those of an
    /// account.
    pub(super) fn gateway_client(&self) -> Option<&Client> {
        self.account.is_empty().then_some(&self.client)
    }

    /// Sends an idempotent request. It is retried through elections and reconnects for as long as `--timeout`, and at least
    /// once.
    pub(super) async fn call<R>(&self, call: Call<R>) -> Result<R> {
        let call = self.addressed(call);
        let (started, mut is_retry) = (Instant::now(), false);
        loop {
            match self.client.call(call.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) if is_transient(&error) && (!is_retry || started.elapsed() < self.timeout) => {}
                Err(error) => return Err(self.explain(error, &call.target)),
            }
            is_retry = true;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether a request is within `max_payload`.
    pub(super) fn takes<R>(&self, call: Call<R>) -> bool {
        self.addressed(call).body.len() <= self.client.nats().max_payload()
    }

    fn addressed<R>(&self, call: Call<R>) -> Call<R> {
        if self.account.is_empty() { call } else { call.in_account(&self.account, &self.remote) }
    }

    fn explain(&self, error: Error, target: &Target) -> anyhow::Error {
        let subject = self.client.subject(target);
        match error {
            Error::TimedOut { .. } => anyhow!("no response to {subject}"),
            Error::NoResponders => anyhow::Error::new(error).context(format!(
                "no server responds to {subject}: connect to a Levee server that has JetStream and supports sites"
            )),
            Error::Connection(_) => anyhow::Error::new(error).context(subject),
            other => other.into(),
        }
    }
}

/// Whether the server has refused a request. After any other error, the request may have been carried out.
pub(super) fn is_refusal(error: &anyhow::Error) -> bool {
    api_error::of(error).is_some_and(|error| error.code < 500)
}

/// The site commands also retry other errors with status 503, because a link or a whole site may be recovering.
fn is_transient(error: &Error) -> bool {
    let Some(error) = error.api() else { return matches!(error, Error::TimedOut { .. }) };
    let is_permanent = error.err_code == code::NOT_ENABLED_FOR_ACCOUNT || error.is_remote_endpoint_missing();
    error.is_transient() || (error.code == 503 && !is_permanent)
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::ApiError;

    use super::*;

    #[test]
    fn an_overloaded_or_unreachable_site_is_retried_but_not_one_that_lacks_the_endpoint() {
        for (error, is_retried) in [
            (ApiError::too_many_requests(), true),
            (ApiError::stream_offline(), true),
            (ApiError::remote_request_failed("west", "it is unreachable"), true),
            (ApiError::remote_endpoint_missing("west"), false),
            (ApiError::not_enabled_for_account(), false),
            (ApiError::stream_not_found(), false),
        ] {
            assert_eq!(is_transient(&Error::Api(error.clone())), is_retried, "{error}");
        }
    }
}
