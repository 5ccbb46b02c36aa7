//! The monitoring reports of a cluster's servers, requested through `$SYS.REQ.SERVER`.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_nats::{Client, StatusCode};
use futures::StreamExt as _;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::api::{Unanswered, send};

/// A server that responded.
pub(crate) struct Responder {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) varz: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    server: Sender,
    data: Value,
    error: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Sender {
    id: String,
    name: String,
    cluster: Option<String>,
}

/// The servers of the client's cluster, sorted by name. Waits until `timeout` only for a server that is connected to the
/// others and does not respond.
pub(crate) async fn discover(client: &Client, timeout: Duration) -> anyhow::Result<Vec<Responder>> {
    let inbox = client.new_inbox();
    let mut responses = client.subscribe(inbox.clone()).await?;
    client.publish_with_reply("$SYS.REQ.SERVER.PING.VARZ", inbox, "".into()).await?;
    let (deadline, own) = (Instant::now() + timeout, client.server_info());
    let (mut servers, mut expected) = (Vec::new(), 1);
    while (servers.len() as u64) < expected
        && let Ok(Some(message)) = timeout_at(deadline, responses.next()).await
    {
        if message.status == Some(StatusCode::NO_RESPONDERS) {
            bail!(
                "no server responds to $SYS.REQ.SERVER: connect as a user of the system account, or upgrade the server"
            );
        }
        let Response { server, data, .. } =
            serde_json::from_slice(&message.payload).context("malformed response")?;
        // Leaf nodes may share the system account.
        if server.id == own.server_id || (server.cluster.is_some() && server.cluster == own.cluster) {
            expected = expected.max(data["remotes"].as_u64().unwrap_or(0).saturating_add(1));
            servers.push(Responder { id: server.id, name: server.name, varz: data });
        }
    }
    ensure!(
        !servers.is_empty(),
        "no response to $SYS.REQ.SERVER.PING.VARZ; the user may lack permission for it"
    );
    servers.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(servers)
}

impl Responder {
    /// One report, such as `JSZ`.
    pub(crate) async fn report(&self, client: &Client, kind: &str, options: &Value) -> anyhow::Result<Value> {
        let subject = format!("$SYS.REQ.SERVER.{}.{kind}", self.id);
        let payload = match send(client, subject, options.to_string().into()).await {
            Err(error) if Unanswered::of(&error).is_some() => bail!("no response to {kind}"),
            payload => payload?,
        };
        let Response { data, error, .. } = serde_json::from_slice(&payload).context("malformed response")?;
        ensure!(error.is_null(), "{kind}: {}", error["description"].as_str().unwrap_or("refused"));
        Ok(data)
    }
}
