//! A raw protocol client, for behavior that client libraries hide.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::wait::{PATIENCE, wait_until};

/// The timeout for one response.
const ANSWER: Duration = Duration::from_secs(5);
/// Longer than the gap between related frames.
const MOMENT: Duration = Duration::from_millis(200);

/// One protocol frame from the server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Frame {
    /// `INFO`
    Info(String),
    /// `+OK`
    Ok,
    /// `-ERR`, with its text and quotes.
    Err(String),
    /// `PING`
    Ping,
    /// `PONG`
    Pong,
    /// `MSG` or `HMSG`
    Message(Message),
    /// The end of the connection.
    Closed,
}

/// A delivered message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Message {
    /// Subject.
    pub subject: String,
    /// Subscription.
    pub sid: String,
    /// Reply subject, or empty.
    pub reply: String,
    /// Header block, or empty.
    pub header: String,
    /// Payload.
    pub payload: String,
}

impl Message {
    /// The status after `NATS/1.0` in the first header line, such as `404 No Messages`.
    #[must_use]
    pub fn status(&self) -> &str {
        self.header.lines().next().unwrap_or_default().trim_start_matches("NATS/1.0").trim()
    }
}

/// A connection.
#[derive(Debug)]
pub struct Raw {
    stream: BufReader<TcpStream>,
    info: Value,
    requests: u64,
}

impl Raw {
    /// Connects and reads the first INFO. Sends nothing.
    ///
    /// # Errors
    /// When the connection fails or the first frame is not INFO.
    pub async fn connect(address: &str) -> Result<Self> {
        let connecting = timeout(ANSWER, TcpStream::connect(address)).await;
        let stream = connecting.context("no answer")?.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        let mut raw = Self { stream: BufReader::new(stream), info: Value::Null, requests: 0 };
        match raw.next(ANSWER).await? {
            Some(Frame::Info(info)) => raw.info = serde_json::from_str(&info).context("INFO")?,
            other => bail!("expected INFO, got {other:?}"),
        }
        Ok(raw)
    }

    /// The first INFO.
    #[must_use]
    pub fn info(&self) -> &Value {
        &self.info
    }

    /// Sends CONNECT with typical client options (not verbose, headers, no responders), overridden by
    /// `options`, and waits for PONG.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn hello(&mut self, options: &Value) -> Result<()> {
        let mut connect = serde_json::json!({
            "verbose": false, "pedantic": false, "headers": true, "no_responders": true, "protocol": 1,
            "lang": "raw", "version": "1"
        });
        if let (Some(connect), Some(options)) = (connect.as_object_mut(), options.as_object()) {
            connect.extend(options.clone());
        }
        self.send(format!("CONNECT {connect}\r\n").as_bytes()).await?;
        for frame in self.until_pong().await? {
            ensure!(matches!(frame, Frame::Info(_) | Frame::Ok), "refused: {frame:?}");
        }
        Ok(())
    }

    /// Writes raw bytes.
    ///
    /// # Errors
    /// When the connection is closed.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.get_mut().write_all(bytes).await.context("write")
    }

    /// Publishes.
    ///
    /// # Errors
    /// When the connection is closed.
    pub async fn publish(&mut self, subject: &str, reply: &str, header: &str, payload: &str) -> Result<()> {
        let total = header.len() + payload.len();
        let text = if header.is_empty() {
            format!("PUB {subject} {reply} {total}\r\n{payload}\r\n")
        } else {
            format!("HPUB {subject} {reply} {} {total}\r\n{header}{payload}\r\n", header.len())
        };
        self.send(text.as_bytes()).await
    }

    /// Sends a request and returns its first response.
    ///
    /// # Errors
    /// When there is none.
    pub async fn request(&mut self, subject: &str, header: &str, payload: &str) -> Result<Message> {
        self.requests += 1;
        let sid = format!("r{}", self.requests);
        let inbox = format!("_INBOX.raw.{}", self.requests);
        self.send(format!("SUB {inbox} {sid}\r\nUNSUB {sid} 1\r\n").as_bytes()).await?;
        self.publish(subject, &inbox, header, payload).await?;
        loop {
            match self.next(ANSWER).await? {
                Some(Frame::Message(message)) if message.sid == sid => return Ok(message),
                Some(Frame::Err(error)) => bail!("{subject}: {error}"),
                Some(Frame::Closed) => bail!("{subject}: closed"),
                Some(_) => {}
                None => bail!("{subject}: no answer within {ANSWER:?}"),
            }
        }
    }

    /// Sends a request and parses its response.
    ///
    /// # Errors
    /// When there is none, or it is not JSON.
    pub async fn request_json(&mut self, subject: &str, payload: &str) -> Result<Value> {
        let message = self.request(subject, "", payload).await?;
        serde_json::from_str(&message.payload)
            .with_context(|| format!("{subject} answered {} {}", message.header, message.payload))
    }

    /// Sends PING and returns the frames before its PONG, or up to and including the end of the connection.
    ///
    /// # Errors
    /// When neither arrives.
    pub async fn until_pong(&mut self) -> Result<Vec<Frame>> {
        // The connection may be closing, which the frames will show.
        let _ = self.send(b"PING\r\n").await;
        let mut frames = Vec::new();
        loop {
            match self.next(ANSWER).await? {
                Some(Frame::Pong) => return Ok(frames),
                Some(Frame::Closed) => {
                    frames.push(Frame::Closed);
                    return Ok(frames);
                }
                Some(frame) => frames.push(frame),
                None => bail!("no PONG within {ANSWER:?}, after {frames:?}"),
            }
        }
    }

    /// Collects frames until the server sends nothing for `quiet`.
    ///
    /// # Errors
    /// When the server violates the protocol.
    pub async fn until_quiet(&mut self, quiet: Duration) -> Result<Vec<Frame>> {
        let mut frames = Vec::new();
        while let Some(frame) = self.next(quiet).await? {
            let closed = frame == Frame::Closed;
            frames.push(frame);
            if closed {
                break;
            }
        }
        Ok(frames)
    }

    /// Returns the next message, skipping INFO, which follows the first PONG and every cluster change.
    ///
    /// # Errors
    /// When another frame arrives, or none within `limit`.
    pub async fn next_message(&mut self, limit: Duration) -> Result<Message> {
        loop {
            match self.next(limit).await? {
                Some(Frame::Message(message)) => return Ok(message),
                Some(Frame::Info(_)) => {}
                other => bail!("expected a message, got {other:?}"),
            }
        }
    }

    /// Returns the next `count` messages, even if they are slow, and any more until the server sends nothing
    /// for `quiet`.
    ///
    /// # Errors
    /// When there are fewer.
    pub async fn messages(&mut self, count: usize, quiet: Duration) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let next = self.next_message(PATIENCE).await;
            let next = next.with_context(|| format!("{count} messages are awaited, after {messages:?}"))?;
            messages.push(next);
        }
        let more = self.until_quiet(quiet).await?;
        messages.extend(more.into_iter().filter_map(|frame| match frame {
            Frame::Message(message) => Some(message),
            _ => None,
        }));
        Ok(messages)
    }

    /// Publishes probes to a subject until all `subscribers` receive one, because interest takes a moment to
    /// propagate, then drains the probes.
    ///
    /// # Errors
    /// When a subscriber receives none.
    pub async fn reaches(&mut self, subject: &str, subscribers: &mut [&mut Self]) -> Result<()> {
        const LAST: &str = "the last one";
        for subscriber in subscribers.iter_mut() {
            wait_until(&format!("interest in {subject} spreads"), PATIENCE, async || {
                self.publish(subject, "", "", "hello").await?;
                let heard = subscriber.until_quiet(MOMENT).await?;
                Ok(heard.iter().any(|frame| matches!(frame, Frame::Message(_))).then_some(()))
            })
            .await?;
        }
        self.publish(subject, "", "", LAST).await?;
        for subscriber in subscribers.iter_mut() {
            while subscriber.next_message(PATIENCE).await?.payload != LAST {}
            // Each of its subscriptions receives a copy.
            subscriber.until_quiet(MOMENT).await?;
        }
        Ok(())
    }

    /// Returns the next frame, or `None` if none starts within `limit`. Answers PING itself.
    ///
    /// # Errors
    /// When the server violates the protocol.
    pub async fn next(&mut self, limit: Duration) -> Result<Option<Frame>> {
        loop {
            let mut line = Vec::new();
            match timeout(limit, self.stream.read_until(b'\n', &mut line)).await {
                Err(_) if line.is_empty() => return Ok(None),
                Err(_) => bail!("half a line: {:?}", String::from_utf8_lossy(&line)),
                // Closed, or reset because the server closed with unread input.
                Ok(Ok(0) | Err(_)) => return Ok(Some(Frame::Closed)),
                Ok(Ok(_)) => {}
            }
            let line = String::from_utf8(line).context("control line")?;
            let line = line.trim_end_matches(['\r', '\n']);
            let (verb, arguments) = line.split_once(' ').unwrap_or((line, ""));
            let frame = match verb {
                "INFO" => Frame::Info(arguments.trim().to_owned()),
                "+OK" => Frame::Ok,
                "-ERR" => Frame::Err(arguments.to_owned()),
                "PONG" => Frame::Pong,
                "PING" => {
                    self.send(b"PONG\r\n").await?;
                    continue;
                }
                "MSG" | "HMSG" => Frame::Message(self.message(verb == "HMSG", arguments).await?),
                _ => bail!("not the protocol: {line}"),
            };
            return Ok(Some(frame));
        }
    }

    async fn message(&mut self, has_header: bool, arguments: &str) -> Result<Message> {
        let mut words: Vec<&str> = arguments.split_ascii_whitespace().collect();
        let total: usize = words.pop().context("size")?.parse().context("size")?;
        let header: usize =
            if has_header { words.pop().context("size")?.parse().context("size")? } else { 0 };
        let (subject, sid, reply) = match words[..] {
            [subject, sid] => (subject, sid, ""),
            [subject, sid, reply] => (subject, sid, reply),
            _ => bail!("arguments of a message: {arguments}"),
        };
        let mut body = vec![0; total + 2];
        timeout(ANSWER, self.stream.read_exact(&mut body)).await.context("half a message")??;
        ensure!(body.ends_with(b"\r\n"), "a message does not end where it says");
        body.truncate(total);
        Ok(Message {
            subject: subject.to_owned(),
            sid: sid.to_owned(),
            reply: reply.to_owned(),
            header: String::from_utf8_lossy(&body[..header]).into_owned(),
            payload: String::from_utf8_lossy(&body[header..]).into_owned(),
        })
    }
}
