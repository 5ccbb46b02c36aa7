//! Raw WebSocket on both servers: which upgrade requests are refused and how, and how connections close.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::pair::Differences;

const CONFIGURATION: &str = r#"
  no_tls: true, same_origin: true, allowed_origins: ["http://shop.com", "https://shop.com"]
  handshake_timeout: "3s", headers { X-Served-By: test }, compression: true
  authorization { user: web, password: w, timeout: 2.5 }, user_cookie: user, pass_cookie: pass
"#;

/// Headers that differ from a valid request; those without a value are omitted.
const REQUESTS: &[(&str, &str)] = &[
    ("Upgrade", "WEBSOCKET"),
    ("Upgrade", ""),
    ("Connection", "close"),
    ("Sec-WebSocket-Key", ""),
    ("Sec-WebSocket-Key", "c2hvcnQ="),
    ("Sec-WebSocket-Version", "12"),
    ("Sec-WebSocket-Extensions", "permessage-deflate; client_max_window_bits"),
    ("Origin", "http://shop.com"),
    ("Origin", "http://SHOP.com:80"),
    ("Origin", "https://shop.com"),
    ("Origin", "http://other.com"),
    ("Origin", "null"),
];

/// Client frames that end the connection, as opcode and payload. The user is in a cookie.
const TALKS: &[(&str, u8, &[u8])] = &[
    ("says nothing", TEXT, b""),
    ("leaves", CLOSE, b"\x03\xE8bye"),
    ("leaves without a word", CLOSE, b""),
    ("leaves for a reason of its own", CLOSE, b"\x0F\xA0mine"),
    ("leaves with what is no text", CLOSE, b"\x03\xE8\xFF"),
    ("wrong password", TEXT, b"CONNECT {\"user\":\"web\",\"pass\":\"x\"}\r\n"),
    ("no CONNECT", TEXT, b"PING\r\n"),
    ("unknown protocol", TEXT, b"CONNECT {\"protocol\":5}\r\n"),
    ("no headers", TEXT, b"CONNECT {\"no_responders\":true}\r\n"),
    ("large message", TEXT, b"CONNECT {}\r\nPUB a 2000000\r\n"),
];

const TEXT: u8 = 1;
const CLOSE: u8 = 8;

async fn request(port: u16, other: (&str, &str)) -> Result<(String, TcpStream)> {
    let mut headers = vec![
        ("Host", "shop.com"),
        ("Upgrade", "websocket"),
        ("Connection", "Upgrade"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("Sec-WebSocket-Version", "13"),
        ("Cookie", "user=web; pass=\"w\""),
    ];
    headers.retain(|(name, _)| *name != other.0);
    headers.push(other);
    let headers = headers.iter().filter(|(_, value)| !value.is_empty());
    let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(format!("GET / HTTP/1.1\r\n{headers}\r\n").as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.context("an answer")?);
    }
    Ok((String::from_utf8(head)?, stream))
}

/// Sends a frame with an all-zero mask.
async fn send(stream: &mut TcpStream, opcode: u8, payload: &[u8]) -> Result<()> {
    let len = u8::try_from(payload.len()).ok().filter(|len| *len < 126).context("a short payload")?;
    let frame = [&[0x80 | opcode, 0x80 | len, 0, 0, 0, 0][..], payload].concat();
    stream.write_all(&frame).await.context("write")
}

/// The server's output after INFO until it closes the connection, and the way it closes.
async fn end(stream: &mut TcpStream) -> Result<Value> {
    let mut said = String::new();
    loop {
        let first = stream.read_u8().await.context("the connection ends without a word")?;
        let len = match stream.read_u8().await? {
            126 => stream.read_u16().await?,
            len => len.into(),
        };
        let mut payload = vec![0; len.into()];
        stream.read_exact(&mut payload).await?;
        if first != 0x80 | CLOSE {
            said += &String::from_utf8(payload)?;
            continue;
        }
        ensure!(said.starts_with("INFO {"), "{said}");
        let said = said.split_once("\r\n").map_or("", |(_, rest)| rest);
        let status = payload.first_chunk().map(|status| u16::from_be_bytes(*status));
        return Ok(json!([said, status, String::from_utf8_lossy(payload.get(2..).unwrap_or_default())]));
    }
}

/// Collects the values to compare from one server.
async fn facts(program: Option<Program>) -> Result<Vec<(String, Value)>> {
    let port = Port::take()?;
    let extra = format!("websocket {{\n  listen: \"127.0.0.1:{}\"\n{CONFIGURATION}}}", port.number());
    let cluster = Cluster::with(Setup { program, extra, ..Setup::default() }).await?;
    let mut facts = Vec::new();
    for other in REQUESTS {
        let (head, _stream) = request(port.number(), *other).await?;
        // Header order does not matter, and a refusal may or may not keep the connection open.
        let mut lines: Vec<&str> = head.lines().collect();
        lines.retain(|line| !line.starts_with("Date:") && *line != "Connection: close");
        lines.sort_unstable();
        facts.push((format!("{}: {}", other.0, other.1), json!(lines)));
    }
    for (name, opcode, payload) in TALKS {
        let (_, mut stream) = request(port.number(), ("", "")).await?;
        if *opcode == CLOSE || !payload.is_empty() {
            send(&mut stream, *opcode, payload).await?;
        }
        facts.push(((*name).to_owned(), end(&mut stream).await?));
    }
    let (_, mut stream) = request(port.number(), ("", "")).await?;
    send(&mut stream, TEXT, b"CONNECT {\"verbose\":false,\"name\":\"kept\"}\r\nPING\r\n").await?;
    let node = cluster.node(0);
    let kept = wait_until("a cookie lets it in", PATIENCE, async || {
        let connz = node.monitoring("/connz?auth=1").await?;
        let mut all = connz["connections"].as_array().into_iter().flatten();
        Ok(all.find(|one| one["name"] == "kept").cloned())
    });
    let kept = kept.await?;
    facts.push(("connz".to_owned(), json!([kept["type"], kept["kind"], kept["authorized_user"]])));
    let mut shown = node.monitoring("/varz").await?["websocket"].take();
    shown["port"].take();
    facts.push(("varz".to_owned(), shown));
    Ok(facts)
}

#[tokio::test]
async fn websocket_is_spoken_in_the_same_way() -> Result<()> {
    let Some(program) = tools::nats_server() else {
        let test = "websocket_is_spoken_in_the_same_way";
        return skip::missing(test, "there is no nats-server to compare with");
    };
    let (reference, subject) = (facts(Some(program)).await?, facts(None).await?);

    let mut differences = Differences::default();
    for ((step, reference), (_, subject)) in reference.iter().zip(&subject) {
        differences.compare(step, reference, subject);
    }
    differences.demand_none()
}
