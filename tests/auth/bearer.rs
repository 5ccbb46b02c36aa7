//! Bearer tokens: in CONNECT, in a WebSocket cookie, in the event gateway's `Authorization` header, and as a console login.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Node;
use levee_tests::ports::Port;
use levee_tests::wait::PATIENCE;
use nkeys::KeyPair;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::issuer::{FULL, Operator, User, now};
use crate::login::{login, refused};

fn bearer(account: &KeyPair) -> User {
    User::new(account, &json!({ "nats": { "bearer_token": true } }))
}

/// Reads until one of the texts has arrived, and returns it. `None` if the connection ends first.
async fn first_of(stream: &mut TcpStream, texts: &[&'static str]) -> Result<Option<&'static str>> {
    let mut received = Vec::new();
    while tokio::time::timeout(PATIENCE, stream.read_buf(&mut received)).await?? > 0 {
        if let Some(text) = texts.iter().find(|text| String::from_utf8_lossy(&received).contains(**text)) {
            return Ok(Some(text));
        }
    }
    Ok(None)
}

async fn http_get(port: &Port, path: &str, headers: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port.number())).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n").as_bytes())
        .await?;
    Ok(stream)
}

/// The response to a CONNECT without credentials, from a browser that has this cookie.
async fn websocket_login(port: &Port, jwt: &str) -> Result<&'static str> {
    let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let mut stream = http_get(port, "/", &format!("{upgrade}\r\nCookie: session={jwt}")).await?;
    first_of(&mut stream, &["INFO {"]).await?.context("INFO")?;
    let text = b"CONNECT {}\r\nPING\r\n";
    // A binary frame with a mask of zeros.
    stream.write_all(&[&[0x82, 0x80 | text.len() as u8, 0, 0, 0, 0][..], &text[..]].concat()).await?;
    first_of(&mut stream, &["PONG", "Authorization Violation"]).await?.context("a response")
}

#[tokio::test]
async fn only_a_bearer_token_that_its_account_allows_needs_no_signature() -> Result<()> {
    let (operator, account, strict, port) =
        (Operator::new(), KeyPair::new_account(), KeyPair::new_account(), Port::take()?);
    let accounts = [
        operator.account(&account, &json!({})),
        operator.account(&strict, &json!({ "nats": { "limits": { "disallow_bearer": true } } })),
    ];
    let websocket =
        format!("websocket {{ listen: \"127.0.0.1:{}\", no_tls: true, jwt_cookie: session }}", port.number());
    let cluster = operator.start(1, &format!("{FULL}\n{websocket}"), &accounts).await?;
    let (node, signing) = (cluster.node(0), User::new(&account, &json!({})));

    login(node, json!({ "jwt": bearer(&account).jwt }), None).await?;
    refused(login(node, json!({ "jwt": signing.jwt }), None).await)?;
    refused(login(node, json!({ "jwt": bearer(&strict).jwt }), None).await)?;
    assert_eq!(websocket_login(&port, &bearer(&account).jwt).await?, "PONG");
    assert_eq!(websocket_login(&port, &signing.jwt).await?, "Authorization Violation");
    Ok(())
}

#[tokio::test]
async fn the_event_gateway_takes_a_bearer_token_and_ends_its_stream_on_revocation() -> Result<()> {
    let (operator, account, port) = (Operator::new(), KeyPair::new_account(), Port::take()?);
    let mut claims = json!({ "nats": { "limits": { "disk_storage": -1 } } });
    let gateway = format!("levee {{ event_gateway {{ listen: \"127.0.0.1:{}\" }} }}", port.number());
    let cluster =
        operator.start(1, &format!("{FULL}\n{gateway}"), &[operator.account(&account, &claims)]).await?;
    let (node, signing, user) = (cluster.node(0), User::new(&account, &json!({})), bearer(&account));
    let mut client = signing.login(node).await?;
    let created = client.request_json("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
    ensure!(created.get("error").is_none(), "{created}");
    let follow = async |jwt: &str| {
        let mut stream =
            http_get(&port, "/v1/streams/S/events", &format!("Authorization: Bearer {jwt}")).await?;
        let status = first_of(&mut stream, &["200 OK", "401 Unauthorized", "403 Forbidden"]).await?;
        anyhow::Ok((status.context("a status")?, stream))
    };
    let limited = json!({ "nats": { "bearer_token": true, "pub": { "allow": ["other"] } } });

    assert_eq!(follow(&signing.jwt).await?.0, "401 Unauthorized");
    assert_eq!(follow(&User::new(&account, &limited).jwt).await?.0, "403 Forbidden");
    let (status, mut events) = follow(&user.jwt).await?;
    assert_eq!(status, "200 OK");
    operator.push(node, &account, &claims).await?;
    client.request_json("S", "payload").await?;
    first_of(&mut events, &["specversion"]).await?.context("the stream outlives an update of its account")?;

    claims["nats"]["revocations"] = json!({ user.key.public_key(): now() });
    operator.push(node, &account, &claims).await?;
    first_of(&mut events, &["revoked"]).await?.context("the reason")?;
    assert_eq!(follow(&user.jwt).await?.0, "401 Unauthorized");
    Ok(())
}

/// Sends a request to the console's API, and returns the status and the body of its response.
async fn console(node: &Node, request: &str, session: &str, body: &Value) -> Result<(u16, Value)> {
    let (method, route) = request.split_once(' ').context("a method and a route")?;
    let body = body.to_string();
    let session = if session.is_empty() { String::new() } else { format!("Levee-Session: {session}\r\n") };
    let request = format!(
        "{method} /console/api/{route} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nLevee-Console: 1\r\n\
         {session}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut response) = (TcpStream::connect(node.monitoring_address()).await?, String::new());
    stream.write_all(request.as_bytes()).await?;
    tokio::time::timeout(PATIENCE, stream.read_to_string(&mut response)).await??;
    let (head, body) = response.split_once("\r\n\r\n").context("a response")?;
    Ok((head.split(' ').nth(1).context("a status")?.parse()?, serde_json::from_str(body)?))
}

#[tokio::test]
async fn a_console_session_needs_a_bearer_token_of_its_own_and_ends_on_revocation() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let (user, signing) = (bearer(&account), User::new(&account, &json!({})));
    let settings = format!("{FULL}\ndefault_sentinel: {}", bearer(&account).jwt);
    let cluster = operator.start(1, &settings, &[operator.account(&account, &json!({}))]).await?;
    let node = cluster.node(0);
    let log_in = async |form: Value| console(node, "POST session", "", &form).await;

    assert_eq!(log_in(json!({ "token": signing.jwt })).await?.0, 401);
    assert_eq!(log_in(json!({ "token": "any" })).await?.0, 401);
    assert_eq!(log_in(json!({ "user": "any", "password": "any" })).await?.0, 401);
    let (_, session) = log_in(json!({ "token": user.jwt })).await?;
    assert_eq!(session["account"], json!(account.public_key()));
    let token = session["token"].as_str().context("a token")?;
    let status = async || anyhow::Ok(console(node, "GET session", token, &Value::Null).await?.0);
    operator.push(node, &account, &json!({ "name": "renamed" })).await?;
    assert_eq!(status().await?, 200);

    let revoked = json!({ "nats": { "revocations": { user.key.public_key(): now() } } });
    operator.push(node, &account, &revoked).await?;
    assert_eq!(status().await?, 401);
    Ok(())
}
