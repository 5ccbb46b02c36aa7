//! The event gateway's routes, over a NATS connection.

use anyhow::{Context as _, anyhow};
use levee_client::{Client, Error};
use levee_events::Invalid;
use levee_events::resource::Bus;
use levee_gateway::over_nats::{CHECK_SINKS, Request, Response, SEPARATE_ATTEMPTS, SUBJECT};
use levee_protocol::api::code;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::exit::Exit;

/// How often a write is tried that loses to concurrent ones. Each of those succeeds, so few tries are needed.
const WRITE_TRIES_MAX: usize = 16;

/// Whether the server has an event gateway.
pub(super) async fn is_enabled(client: &Client) -> anyhow::Result<bool> {
    Ok(send(client, "GET", "/v1/hooks", &Value::Null).await?.is_some())
}

/// Reads a resource or a list of them. `None` if it does not exist.
pub(crate) async fn get(client: &Client, path: &str) -> anyhow::Result<Option<Value>> {
    match send(client, "GET", path, &Value::Null).await? {
        Some(Response { status: 404, .. }) => Ok(None),
        response => accepted(response).map(Some),
    }
}

/// Whether a resource exists, even if the user may not read it.
pub(super) async fn may_exist(client: &Client, path: &str) -> anyhow::Result<bool> {
    Ok(!matches!(send(client, "GET", path, &Value::Null).await?, Some(Response { status: 404, .. })))
}

/// Whether a resource exists that the user may not read.
pub(super) async fn is_forbidden(client: &Client, path: &str) -> anyhow::Result<bool> {
    Ok(matches!(send(client, "GET", path, &Value::Null).await?, Some(Response { status: 403, .. })))
}

/// The bus that another resource belongs to.
pub(super) async fn bus(client: &Client, name: &str) -> anyhow::Result<Bus> {
    let spec = get(client, &format!("/v1/buses/{name}")).await?.context("its bus does not exist")?;
    Ok(Bus::from_json(name, &spec)?)
}

/// Fails if the server would refuse the sinks of a trigger.
pub(super) async fn check_sinks(client: &Client, trigger: &Value) -> anyhow::Result<()> {
    let refusal = accepted(send(client, "GET", CHECK_SINKS, trigger).await?)?;
    let text = |key: &str| refusal[key].as_str().unwrap_or_default().to_owned();
    if refusal.is_null() {
        Ok(())
    } else {
        Err(Invalid { pointer: text("pointer"), detail: text("detail") }.into())
    }
}

/// Whether the `attempts` of a bus were written apart from its other settings.
pub(super) async fn has_separate_attempts(client: &Client, bus: &str) -> anyhow::Result<bool> {
    let response = send(client, "GET", SEPARATE_ATTEMPTS, &serde_json::json!({ "bus": bus })).await?;
    Ok(accepted(response)? == true)
}

pub(super) async fn put(client: &Client, path: &str, spec: &Value) -> anyhow::Result<()> {
    accepted(send_put(client, path, spec).await?).map(drop)
}

/// Repeats a write while another changes the same resource, or creates the same stream.
pub(super) async fn send_put(client: &Client, path: &str, spec: &Value) -> anyhow::Result<Option<Response>> {
    let has_lost = |response: &Response| {
        [code::RESOURCE_CHANGED, code::STREAM_NAME_EXISTS]
            .iter()
            .any(|code| response.body["err_code"] == *code)
    };
    for _ in 1..WRITE_TRIES_MAX {
        let response = send(client, "PUT", path, spec).await?;
        if !response.as_ref().is_some_and(has_lost) {
            return Ok(response);
        }
    }
    send(client, "PUT", path, spec).await
}

/// `None` if the server has no gateway.
pub(crate) async fn send(
    client: &Client,
    method: &str,
    path: &str,
    body: &Value,
) -> anyhow::Result<Option<Response>> {
    let request = Request { method: method.to_owned(), path: path.to_owned(), body: body.clone() };
    match client.request(SUBJECT.to_owned(), serde_json::to_vec(&request)?.into()).await {
        Ok(response) => serde_json::from_slice(&response).context("the gateway's response"),
        Err(Error::NoResponders) => Ok(None),
        Err(error) => Err(error)
            .with_context(|| format!("request {SUBJECT}, which the user must be permitted to publish to")),
    }
}

pub(crate) fn accepted(response: Option<Response>) -> anyhow::Result<Value> {
    match response
        .context("this server has no event gateway; add `levee { event_gateway {} }` to its configuration")?
    {
        Response { status: 200..300, body } => Ok(body),
        Response { status, body } => {
            let error = anyhow!("{} (status {status})", body["detail"].as_str().unwrap_or("refused"));
            // An outage is no finding, even of a dry run.
            Err(if status >= 500 { Exit::Failed.error(error) } else { error })
        }
    }
}

/// A name as one segment of a path.
pub(crate) fn encode_segment(name: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(name, ESCAPED).to_string()
}
