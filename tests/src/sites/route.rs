//! How the clients of an application find the site that is active.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::connection::State;
use async_nats::{Client, HeaderMap, Request};
use serde_json::Value;

use super::{Site, Sites};
use crate::client::api_ok;
use crate::wait::{PATIENCE, wait_until};

/// How long a client waits for a response before it tries again.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The JetStream error code for a failed compare-and-set.
const WRONG_LAST_SEQUENCE: u64 = 10071;

/// One of the two sites.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Side {
    /// The site `east`.
    East,
    /// The site `west`.
    West,
}

impl Side {
    /// The other site.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::East => Self::West,
            Self::West => Self::East,
        }
    }

    /// The name of the site.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::East => "east",
            Self::West => "west",
        }
    }

    /// The running site.
    pub fn of(self, sites: &mut Sites) -> &mut Site {
        match self {
            Self::East => &mut sites.east,
            Self::West => &mut sites.west,
        }
    }
}

/// A connection to each site, and the site that the operator has pointed the clients at.
///
/// A client that fails there tries the other site at once, as error 60032 tells it to. So clients reach both
/// sites at every step of a switchover.
#[derive(Debug)]
pub struct Route {
    clients: [Client; 2],
    active: Cell<Side>,
}

impl Route {
    /// Connects to both sites, and points the clients at east.
    ///
    /// # Errors
    /// When a site can not be reached.
    pub async fn new(sites: &Sites) -> Result<Self> {
        let clients = [sites.east.client().await?, sites.west.client().await?];
        Ok(Self { clients, active: Cell::new(Side::East) })
    }

    /// The site that the clients try first.
    #[must_use]
    pub fn active(&self) -> Side {
        self.active.get()
    }

    /// Points the clients at a site.
    pub fn point_at(&self, side: Side) {
        self.active.set(side);
    }

    /// The connection to a site.
    #[must_use]
    pub fn client(&self, side: Side) -> &Client {
        &self.clients[side as usize]
    }

    /// Runs `levee site <command> --all` in the site that is not active, and then points the clients at it.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn fail_over(&self, sites: &mut Sites, command: &str) -> Result<()> {
        let (from, to) = (self.active(), self.active().other());
        to.of(sites).levee(&["site", command, "--from", from.name(), "--all", "--yes"]).await?.success()?;
        self.point_at(to);
        Ok(())
    }

    /// Turns on zero-loss mode for a stream of the active site.
    ///
    /// # Errors
    /// When the stream can not be updated.
    pub async fn require_standby(&self, stream: &str) -> Result<()> {
        let client = self.client(self.active());
        let mut config =
            api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?["config"].take();
        config["metadata"]["levee.sync_site"] = self.active().other().name().into();
        api_ok(client, &format!("STREAM.UPDATE.{stream}"), &config).await.map(drop)
    }

    /// Checks that a stream of the active site has three replicas and is in zero-loss mode.
    ///
    /// # Errors
    /// When it is not so.
    pub async fn check_zero_loss(&self, stream: &str) -> Result<()> {
        let info = api_ok(self.client(self.active()), &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        let config = &info["config"];
        let is_synchronous = config["metadata"]["levee.sync_site"] == self.active().other().name();
        ensure!(is_synchronous && config["num_replicas"] == 3, "{stream} has the configuration {config}");
        Ok(())
    }

    /// Makes attempts in the two sites in turn, until one succeeds.
    ///
    /// # Errors
    /// When none does, with the last error in each site.
    pub async fn retry<T>(&self, what: &str, mut attempt: impl AsyncFnMut(Side) -> Result<T>) -> Result<T> {
        let mut errors = [String::new(), String::new()];
        let waited = wait_until(what, PATIENCE, async || {
            for side in [self.active(), self.active().other()] {
                // A request to a site that is down would wait for its timeout.
                if self.client(side).connection_state() == State::Connected {
                    match attempt(side).await {
                        Ok(value) => return Ok(Some(value)),
                        Err(error) => errors[side as usize] = format!("{error:#}"),
                    }
                }
            }
            Ok(None)
        })
        .await;
        waited.with_context(|| format!("the last errors in east and west: {errors:?}"))
    }

    /// Publishes `id`, as message id and payload, until a site acknowledges it. Returns its sequence.
    ///
    /// # Errors
    /// When no site does, or `headers` expect another last sequence than the stream has.
    pub async fn publish(&self, subject: &str, id: &str, mut headers: HeaderMap) -> Result<u64> {
        headers.insert("Nats-Msg-Id", id);
        let attempt = async |side| {
            let request = Request::new().headers(headers.clone()).payload(id.to_owned().into());
            let request = request.timeout(Some(ATTEMPT_TIMEOUT));
            let response = self.client(side).send_request(subject.to_owned(), request).await?;
            let ack: Value = serde_json::from_slice(&response.payload)?;
            ensure!(ack["error"].is_null() || ack["error"]["err_code"] == WRONG_LAST_SEQUENCE, "{ack}");
            Ok((side, ack))
        };
        let (side, ack) = self.retry(&format!("{id} is acknowledged"), attempt).await?;
        match ack["seq"].as_u64() {
            Some(seq) if ack["error"].is_null() => Ok(seq),
            _ => anyhow::bail!("{} refuses {id} with {headers:?}: {ack}", side.name()),
        }
    }
}
