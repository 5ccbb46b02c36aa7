//! The monitoring reports of a cluster's servers, requested through `$SYS.REQ.SERVER`.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_nats::StatusCode;
use futures::StreamExt as _;
use levee_client::{Client, Error};
use levee_reports::decode;
use levee_reports::system::Response;
use levee_reports::varz::Varz;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

const DISCOVERY_SUBJECT: &str = "$SYS.REQ.SERVER.PING.VARZ";
const FORBIDDEN: u16 = 403;

/// A server that responded.
pub(crate) struct Responder {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) varz: Varz,
    /// The report as it was sent, with the fields that this release does not know.
    pub(crate) varz_json: Value,
}

/// The servers of the client's cluster, sorted by name. Waits until `timeout` only for a server that is connected to the
/// client's server and does not respond.
pub(crate) async fn discover(client: &Client, timeout: Duration) -> anyhow::Result<Vec<Responder>> {
    let inbox = client.nats().new_inbox();
    let responders = collect(client.nats(), inbox.clone(), timeout);
    client.denials().guard(&[DISCOVERY_SUBJECT, inbox.as_str()], responders).await?
}

async fn collect(
    client: &async_nats::Client,
    inbox: String,
    timeout: Duration,
) -> anyhow::Result<Vec<Responder>> {
    let mut responses = client.subscribe(inbox.clone()).await?;
    client.publish_with_reply(DISCOVERY_SUBJECT, inbox, "".into()).await?;
    let (deadline, own) = (Instant::now() + timeout, client.server_info());
    let (mut servers, mut expected) = (Vec::new(), 1_usize);
    // No server forwards the request around a broken link, so the routes of the client's server are the limit.
    let mut reachable = usize::MAX;
    while servers.len() < expected.min(reachable)
        && let Ok(Some(message)) = timeout_at(deadline, responses.next()).await
    {
        if message.status == Some(StatusCode::NO_RESPONDERS) {
            bail!(
                "no server responds to $SYS.REQ.SERVER: connect as a user of the system account. If \
                 NATS_USER is set, it overrides the user of a context that --context does not name"
            );
        }
        let Response { server, data, error } = response(&message.payload)?;
        if let Some(denial) = error.filter(|error| error.code == FORBIDDEN) {
            bail!("{}", denial.description);
        }
        // Leaf nodes may share the system account.
        if server.id == own.server_id
            || (!server.cluster.is_empty() && own.cluster.as_ref() == Some(&server.cluster))
        {
            let varz: Option<Varz> = data.clone().map(decode).transpose().context("malformed VARZ report")?;
            let varz = varz.unwrap_or_default();
            expected = expected.max(varz.remotes.saturating_add(1));
            if server.id == own.server_id {
                reachable = varz.remotes.saturating_add(1);
            }
            servers.push(Responder {
                id: server.id,
                name: server.name,
                varz,
                varz_json: data.unwrap_or_default(),
            });
        }
    }
    ensure!(!servers.is_empty(), "no response to {DISCOVERY_SUBJECT}");
    servers.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(servers)
}

impl Responder {
    /// One report, such as `JSZ`, as it was sent.
    pub(crate) async fn report(&self, client: &Client, kind: &str, options: &Value) -> anyhow::Result<Value> {
        let subject = format!("$SYS.REQ.SERVER.{}.{kind}", self.id);
        let payload = match client.request(subject, options.to_string().into()).await {
            Err(Error::NoResponders | Error::TimedOut { .. }) => bail!("no response to {kind}"),
            response => response?,
        };
        let Response { data, error, .. } = response(&payload)?;
        if let Some(error) = error {
            bail!("{kind}: {}", error.description);
        }
        Ok(data.unwrap_or_default())
    }
}

fn response(payload: &[u8]) -> anyhow::Result<Response<Value>> {
    serde_json::from_slice(payload).context("malformed response")
}
