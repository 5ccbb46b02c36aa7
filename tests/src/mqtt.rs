//! Just enough of an MQTT 3.1.1 client to choose when packets are acknowledged.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The first byte of a PUBLISH, without its flags and QoS.
pub const PUBLISH: u8 = 0x30;
/// The flag of a PUBLISH that may have been sent before.
pub const DUP: u8 = 0x08;
/// The first byte of a PUBACK.
pub const PUBACK: u8 = 0x40;
/// The first byte of a PUBREC.
pub const PUBREC: u8 = 0x50;
/// The first byte of a PUBREL.
pub const PUBREL: u8 = 0x62;
/// The first byte of a PUBCOMP.
pub const PUBCOMP: u8 = 0x70;
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
/// Flags of a CONNECT.
const USER_AND_PASSWORD: u8 = 0xC0;

/// How long [`Connection::expect`] waits.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connection with a persistent session and no keep-alive. All its packets have less than 128 bytes.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    unread: BytesMut,
    has_session: bool,
}

impl Connection {
    /// Connects without credentials.
    ///
    /// # Errors
    /// When the server does not accept the client.
    pub async fn open(server: SocketAddr, client_id: &str) -> Result<Self> {
        Self::connect(server, 0, &text(client_id)).await
    }

    /// Connects as a user whose password is its name.
    ///
    /// # Errors
    /// When the server does not accept the client.
    pub async fn open_as(server: SocketAddr, client_id: &str, user: &str) -> Result<Self> {
        Self::connect(server, USER_AND_PASSWORD, &[client_id, user, user].map(text).concat()).await
    }

    async fn connect(server: SocketAddr, flags: u8, payload: &[u8]) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let mut connection = Self { stream, unread: BytesMut::new(), has_session: false };
        connection.send(CONNECT, &[&text("MQTT"), &[4, flags, 0, 0], payload]).await?;
        let connack = connection.expect(CONNACK).await?;
        let [flags, 0] = connack[..] else { bail!("CONNACK {connack:?}") };
        connection.has_session = flags == 1;
        Ok(connection)
    }

    /// Whether the server had a session for the client.
    #[must_use]
    pub fn has_session(&self) -> bool {
        self.has_session
    }

    /// Subscribes with QoS 2.
    ///
    /// # Errors
    /// When that is not granted.
    pub async fn subscribe(&mut self, filter: &str) -> Result<()> {
        self.send(SUBSCRIBE, &[&[0, 1], &text(filter), &[2]]).await?;
        let granted = self.expect(SUBACK).await?;
        ensure!(granted[..] == [0, 1, 2], "SUBACK {granted:?}");
        Ok(())
    }

    /// Sends a packet with this first byte.
    ///
    /// # Errors
    /// When the connection is broken.
    pub async fn send(&mut self, kind: u8, fields: &[&[u8]]) -> Result<()> {
        let body = fields.concat();
        let length = i8::try_from(body.len()).context("the packet is too long")?.cast_unsigned();
        Ok(self.stream.write_all(&[&[kind, length], &body[..]].concat()).await?)
    }

    /// The body of the next packet.
    ///
    /// # Errors
    /// When none arrives, or one with another first byte.
    pub async fn expect(&mut self, expected: u8) -> Result<Bytes> {
        let read = tokio::time::timeout(RESPONSE_TIMEOUT, self.read()).await;
        let (kind, body) = read.with_context(|| format!("no packet {expected:#x}"))??;
        ensure!(kind == expected, "packet {kind:#x} in place of {expected:#x}");
        Ok(body)
    }

    /// The first byte and the body of the next packet. Cancel-safe.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn read(&mut self) -> Result<(u8, Bytes)> {
        loop {
            if let [kind, length, ref rest @ ..] = self.unread[..]
                && rest.len() >= usize::from(length)
            {
                self.unread.advance(2);
                return Ok((kind, self.unread.split_to(length.into()).freeze()));
            }
            ensure!(self.stream.read_buf(&mut self.unread).await? > 0, "the server closed the connection");
        }
    }
}

/// The levels of service that have acknowledgements.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Qos {
    /// QoS 1.
    AtLeastOnce = 1,
    /// QoS 2.
    ExactlyOnce = 2,
}

/// A message that a client publishes, over as many connections as that takes.
#[derive(Debug)]
pub struct Outgoing<'a> {
    topic: &'a str,
    qos: Qos,
    id: [u8; 2],
    payload: &'a str,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Stage {
    New,
    Sent,
    Received,
}

impl<'a> Outgoing<'a> {
    /// A message with this packet id.
    #[must_use]
    pub fn new(topic: &'a str, qos: Qos, id: u16, payload: &'a str) -> Self {
        Self { topic, qos, id: id.to_be_bytes(), payload, stage: Stage::New }
    }

    /// Continues the exchange where the last connection left it.
    ///
    /// # Errors
    /// When the connection fails before the end.
    pub async fn send(&mut self, connection: &mut Connection) -> Result<()> {
        self.publish(connection).await?;
        if self.qos == Qos::ExactlyOnce {
            connection.send(PUBREL, &[&self.id]).await?;
            connection.expect(PUBCOMP).await?;
        }
        Ok(())
    }

    /// The part of [`send`](Self::send) up to PUBACK or PUBREC, after which the message must not be sent again.
    ///
    /// # Errors
    /// When the connection fails before that.
    pub async fn publish(&mut self, connection: &mut Connection) -> Result<()> {
        if self.stage != Stage::Received {
            let kind = PUBLISH | (self.qos as u8) << 1 | if self.stage == Stage::Sent { DUP } else { 0 };
            self.stage = Stage::Sent;
            connection.send(kind, &[&text(self.topic), &self.id, self.payload.as_bytes()]).await?;
            connection.expect(if self.qos == Qos::AtLeastOnce { PUBACK } else { PUBREC }).await?;
            self.stage = Stage::Received;
        }
        Ok(())
    }
}

/// A message with QoS 1 or 2.
#[derive(Debug, Eq, PartialEq)]
pub struct Publish {
    /// Its QoS.
    pub qos: u8,
    /// Its packet id.
    pub id: u16,
    /// Its payload.
    pub payload: String,
}

impl Publish {
    /// Parses a packet.
    ///
    /// # Errors
    /// When it is not such a message.
    pub fn parse(kind: u8, mut body: Bytes) -> Result<Self> {
        let (qos, topic) = (kind >> 1 & 3, usize::from(body.try_get_u16()?));
        ensure!(kind & 0xF0 == PUBLISH && qos > 0 && topic <= body.len(), "packet {kind:#x}: {body:?}");
        body.advance(topic);
        Ok(Self { qos, id: body.try_get_u16()?, payload: String::from_utf8(body.into())? })
    }
}

/// A string with its length in front.
///
/// # Panics
/// When it has 64 KiB or more.
#[must_use]
pub fn text(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("a short string");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}
