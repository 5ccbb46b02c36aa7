//! Test helpers on top of async-nats.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::{Client, ConnectOptions, StatusCode};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::checker::Stored;
use crate::sites::ATTEMPT_TIMEOUT;
use crate::wait::{PATIENCE, wait_until};

/// The gap of a promotion or a restore has at least this many sequences.
pub const GAP_MIN: u64 = 500_000_000_000;

/// Connects, and later reconnects, only to these URLs.
///
/// # Errors
/// When none can be reached.
pub async fn connect_to(urls: &[String]) -> Result<Client> {
    let servers: Vec<async_nats::ServerAddr> =
        urls.iter().map(|url| url.parse()).collect::<Result<_, _>>().context("server url")?;
    wait_until("a client can connect", PATIENCE, async || {
        let client = ConnectOptions::new()
            .ignore_discovered_servers()
            .connection_timeout(Duration::from_secs(5))
            .reconnect_delay_callback(|attempts| Duration::from_millis(if attempts < 3 { 5 } else { 50 }))
            .request_timeout(Some(Duration::from_secs(10)))
            .connect(servers.clone())
            .await?;
        Ok(Some(client))
    })
    .await
}

/// Sends a JetStream API request and returns the response, which may be an API error.
///
/// # Errors
/// When there is no response.
pub async fn api(client: &Client, endpoint: &str, request: &Value) -> Result<Value> {
    let payload = if request.is_null() { String::new() } else { request.to_string() };
    let answer = client
        .request(format!("$JS.API.{endpoint}"), payload.into())
        .await
        .with_context(|| format!("request {endpoint}"))?;
    serde_json::from_slice(&answer.payload).with_context(|| format!("answer of {endpoint}"))
}

/// Like [`api`], but the response must not be an error.
///
/// # Errors
/// When there is no response, or it is an error.
pub async fn api_ok(client: &Client, endpoint: &str, request: &Value) -> Result<Value> {
    let answer = api(client, endpoint, request).await?;
    ensure!(answer.get("error").is_none(), "{endpoint}: {answer}");
    Ok(answer)
}

/// Waits until the stream has a leader, and returns its server name.
///
/// # Errors
/// When there is none.
pub async fn leader(client: &Client, stream: &str) -> Result<String> {
    wait_until(&format!("{stream} has a leader"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        Ok(info["cluster"]["leader"].as_str().filter(|name| !name.is_empty()).map(str::to_owned))
    })
    .await
}

/// Waits until the stream has a leader, and returns the server names of all replicas.
///
/// # Errors
/// When there is none.
pub async fn holders(client: &Client, stream: &str) -> Result<BTreeSet<String>> {
    wait_until(&format!("{stream} has a leader"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        let Some(leader) = info["cluster"]["leader"].as_str().filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let names = followers.filter_map(|replica| replica["name"].as_str()).chain([leader]);
        Ok(Some(names.map(str::to_owned).collect()))
    })
    .await
}

/// Waits until all replicas of the stream are present and current.
///
/// # Errors
/// When the wait times out.
pub async fn replicas_current(client: &Client, stream: &str, replicas: usize) -> Result<()> {
    wait_until(&format!("all replicas of {stream} are current"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        let followers = info["cluster"]["replicas"].as_array().context("no replicas")?;
        let is_current = |one: &Value| one["current"] == true && one["lag"].as_u64().unwrap_or(0) == 0;
        ensure!(followers.len() + 1 == replicas && followers.iter().all(is_current), "{}", info["cluster"]);
        Ok(Some(()))
    })
    .await
}

/// Makes a node the leader of the stream.
///
/// # Errors
/// When it does not become the leader.
pub async fn lead(client: &Client, stream: &str, node: &str) -> Result<()> {
    let request = json!({ "placement": { "preferred": node } });
    wait_until(&format!("{node} leads {stream}"), PATIENCE, async || {
        if leader(client, stream).await? == node {
            return Ok(Some(()));
        }
        let asked = api(client, &format!("STREAM.LEADER.STEPDOWN.{stream}"), &request).await?;
        // The new leader needs a moment; another step-down request meanwhile could depose it.
        let moved = wait_until("the leader moves", Duration::from_secs(8), async || {
            Ok((leader(client, stream).await? == node).then_some(()))
        });
        moved.await.with_context(|| format!("step-down answered {asked}"))?;
        Ok(Some(()))
    })
    .await
}

/// Waits until the existing subscriptions on each client's node have propagated to the other clients' nodes.
/// Interest propagates in order, so a node that knows a later subscription knows the earlier ones.
///
/// # Errors
/// When that does not happen.
pub async fn interest_spread(clients: &[Client]) -> Result<()> {
    let mut pairs = Vec::new();
    for (number, listens) in clients.iter().enumerate() {
        for (_, publishes) in clients.iter().enumerate().filter(|(other, _)| *other != number) {
            let subject = listens.new_inbox();
            pairs.push((listens.subscribe(subject.clone()).await?, subject, publishes));
        }
        listens.flush().await?;
    }
    for (later, subject, publishes) in &mut pairs {
        wait_until("interest spreads", PATIENCE, async || {
            publishes.publish(subject.clone(), "".into()).await?;
            publishes.flush().await?;
            let heard = tokio::time::timeout(Duration::from_millis(100), later.next()).await;
            Ok(heard.is_ok().then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Fetches messages from a consumer until there are `count` or the request expires.
///
/// # Errors
/// When the pull request fails.
pub async fn take_within(consumer: &PullConsumer, count: usize, expires: Duration) -> Result<Vec<Message>> {
    let begin = Instant::now();
    let mut taken = Vec::new();
    loop {
        let left = expires.saturating_sub(begin.elapsed()).max(Duration::from_millis(1));
        let wanted = count - taken.len();
        let mut batch = consumer.batch().max_messages(wanted).expires(left).messages().await?;
        let error = loop {
            match batch.next().await {
                Some(Ok(message)) => taken.push(message),
                Some(Err(error)) => break error,
                None => return Ok(taken),
            }
        };
        // A leader change ends waiting pull requests, so retry.
        if !error.to_string().contains("Leadership Change") {
            return Err(anyhow::Error::from_boxed(error));
        }
    }
}

/// The messages of one pull request to `consumer`, which is given as `STREAM.name`.
///
/// # Errors
/// When the request ends without a message before it expires, or gets no response.
pub async fn pull(
    client: &Client,
    consumer: &str,
    batch: usize,
    expires: Duration,
) -> Result<Vec<async_nats::Message>> {
    let inbox = client.new_inbox();
    let mut responses = client.subscribe(inbox.clone()).await?;
    let request = json!({ "batch": batch, "expires": u64::try_from(expires.as_nanos())? }).to_string();
    client.publish_with_reply(format!("$JS.API.CONSUMER.MSG.NEXT.{consumer}"), inbox, request.into()).await?;
    let mut messages = Vec::new();
    while messages.len() < batch {
        match tokio::time::timeout(expires + ATTEMPT_TIMEOUT, responses.next()).await.ok().flatten() {
            Some(message) if message.status.is_none() => messages.push(message),
            end => {
                let status = end.map(|end| (end.status, end.description));
                let is_expired = matches!(status, Some((Some(StatusCode::TIMEOUT), _)));
                ensure!(is_expired || !messages.is_empty(), "the pull ended with {status:?}");
                break;
            }
        }
    }
    Ok(messages)
}

/// Reads all messages from the stream's leader in sequence order, skipping gaps.
///
/// # Errors
/// When a message can not be read, or their number differs from the one in stream info.
pub async fn read_all(client: &Client, stream: &str) -> Result<Vec<Stored>> {
    let (read, count) = read_left(client, stream).await?;
    ensure!(read.len() as u64 == count, "the stream counts {count} messages and gives {}", read.len());
    Ok(read)
}

/// Reads all messages of one node's replica. Only leaders respond, so this first makes the node the leader.
///
/// # Errors
/// When it does not become the leader, or as [`read_all`].
pub async fn read_replica(client: &Client, stream: &str, node: &str) -> Result<Vec<Stored>> {
    lead(client, stream, node).await?;
    read_all(client, stream).await
}

/// Returns the readable messages of a stream and the message count that it reports.
///
/// # Errors
/// When a message can not be read.
pub async fn read_left(client: &Client, stream: &str) -> Result<(Vec<Stored>, u64)> {
    let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    let state = &info["state"];
    let js = async_nats::jetstream::new(client.clone());
    let handle = js.get_stream_no_info(stream).await?;
    let read: Vec<Option<Stored>> = futures::stream::iter(sequences(client, stream, state).await?)
        .map(|seq| {
            let handle = &handle;
            async move {
                match handle.get_raw_message(seq).await {
                    Ok(message) => Ok(Some(Stored {
                        seq: message.sequence,
                        subject: message.subject.to_string(),
                        id: message
                            .headers
                            .get(async_nats::header::NATS_MESSAGE_ID)
                            .map(|id| id.as_str().to_owned())
                            .unwrap_or_default(),
                        body: String::from_utf8_lossy(&message.payload).into_owned(),
                    })),
                    Err(error)
                        if error.kind()
                            == async_nats::jetstream::stream::LastRawMessageErrorKind::NoMessageFound =>
                    {
                        Ok(None)
                    }
                    Err(error) => bail!("read {seq}: {error}"),
                }
            }
        })
        .buffered(128)
        .try_collect()
        .await?;
    let count = state["messages"].as_u64().context("messages")?;
    Ok((read.into_iter().flatten().collect(), count))
}

/// The sequences at which a stream with this state may have messages. It skips the gap of a promotion or a restore.
///
/// # Errors
/// When the stream has a gap, and a message can not be read.
pub async fn sequences(client: &Client, stream: &str, state: &Value) -> Result<Vec<u64>> {
    let first = state["first_seq"].as_u64().context("first sequence")?.max(1);
    let last = state["last_seq"].as_u64().context("last sequence")?;
    if last.saturating_sub(first) < GAP_MIN {
        return Ok((first..=last).collect());
    }
    let mut found = Vec::new();
    loop {
        let request = json!({ "seq": found.last().map_or(first, |seq| seq + 1), "next_by_subj": ">" });
        let response = api(client, &format!("STREAM.MSG.GET.{stream}"), &request).await?;
        ensure!(response["error"].is_null() || response["error"]["code"] == 404, "{response}");
        match response["message"]["seq"].as_u64().filter(|seq| *seq <= last) {
            Some(seq) => found.push(seq),
            None => return Ok(found),
        }
    }
}

/// Fetches a JSON document over HTTP.
///
/// # Errors
/// When there is no response, or it is not JSON.
pub async fn http_json(address: &str, path: &str) -> Result<Value> {
    let body = http_text(address, path).await?;
    serde_json::from_str(&body).with_context(|| format!("GET {path}: {body}"))
}

/// The body of the response to an HTTP GET.
///
/// # Errors
/// When there is no response.
pub async fn http_text(address: &str, path: &str) -> Result<String> {
    let mut stream = tokio::net::TcpStream::connect(address).await.context("connect")?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
    Ok(body.to_owned())
}

/// Sends one HTTP request, such as `PUT /v1/buses/shop`, and returns the status and the body of the response.
/// Each line of `headers` ends with CRLF.
///
/// # Errors
/// When there is no response.
pub async fn http_request(
    address: SocketAddr,
    target: &str,
    headers: &str,
    body: &str,
) -> Result<(u16, String)> {
    let mut stream = tokio::net::TcpStream::connect(address).await.context("connect")?;
    let length = body.len();
    let request =
        format!("{target} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").context("no body")?;
    Ok((head.split(' ').nth(1).context("no status")?.parse()?, body.to_owned()))
}
