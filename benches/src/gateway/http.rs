//! Just enough HTTP/1.1 for a load generator and a sink that share their cores with the servers.

use anyhow::{Context, anyhow, ensure};
use bytes::{Buf as _, BytesMut};
use httparse::{EMPTY_HEADER, Header, Status};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const HEADERS_MAX: usize = 32;
const READ_BYTES: usize = 8 << 10;

/// Either end of a connection.
pub(super) struct Connection {
    stream: TcpStream,
    unread: BytesMut,
}

impl Connection {
    pub(super) async fn open(address: &str) -> anyhow::Result<Self> {
        Self::new(TcpStream::connect(address).await.with_context(|| format!("can not connect to {address}"))?)
    }

    pub(super) fn new(stream: TcpStream) -> anyhow::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self { stream, unread: BytesMut::new() })
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        Ok(self.stream.write_all(bytes).await?)
    }

    /// Sends a request, and returns the body of the response, which must have the `expected` status. The body is empty if
    /// it is chunked.
    pub(super) async fn exchange(&mut self, request: &[u8], expected: u16) -> anyhow::Result<BytesMut> {
        self.write(request).await?;
        let (status, head_bytes, body_bytes) = loop {
            let mut headers = [EMPTY_HEADER; HEADERS_MAX];
            let mut response = httparse::Response::new(&mut headers);
            if let Status::Complete(head_bytes) = response.parse(&self.unread)? {
                break (response.code.unwrap_or_default(), head_bytes, content_length(response.headers)?);
            }
            self.fill().await?;
        };
        let body = self.take(head_bytes, body_bytes).await?;
        ensure!(
            status == expected,
            "status {status}, expected {expected}: {}",
            String::from_utf8_lossy(&body)
        );
        Ok(body)
    }

    /// Creates a resource.
    pub(super) async fn put(&mut self, path: &str, spec: &Value) -> anyhow::Result<()> {
        self.put_expecting(path, spec, 201).await
    }

    /// Replaces a resource.
    pub(super) async fn replace(&mut self, path: &str, spec: &Value) -> anyhow::Result<()> {
        self.put_expecting(path, spec, 200).await
    }

    async fn put_expecting(&mut self, path: &str, spec: &Value, status: u16) -> anyhow::Result<()> {
        let body = spec.to_string();
        let request = format!(
            "PUT {path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = super::within(super::PATIENCE, self.exchange(request.as_bytes(), status)).await;
        response.map(drop).with_context(|| format!("PUT {path}"))
    }

    pub(super) async fn get(&mut self, path: &str) -> anyhow::Result<BytesMut> {
        let request = format!("GET {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n");
        let response = super::within(super::PATIENCE, self.exchange(request.as_bytes(), 200)).await;
        response.with_context(|| format!("GET {path}"))
    }

    /// The next chunk of a response that should not end.
    pub(super) async fn chunk(&mut self) -> anyhow::Result<BytesMut> {
        loop {
            let size = httparse::parse_chunk_size(&self.unread).map_err(|error| anyhow!("{error}"))?;
            if let Status::Complete((line_bytes, bytes)) = size {
                ensure!(bytes > 0, "the server ended the response");
                let mut chunk = self.take(line_bytes, bytes as usize + 2).await?;
                chunk.truncate(bytes as usize);
                return Ok(chunk);
            }
            self.fill().await?;
        }
    }

    /// Reads a request, and returns what `inspect` makes of its head. Returns `None` when the connection ends first.
    pub(super) async fn request<T>(
        &mut self,
        inspect: impl Fn(&httparse::Request<'_, '_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        loop {
            let mut headers = [EMPTY_HEADER; HEADERS_MAX];
            let mut request = httparse::Request::new(&mut headers);
            if let Status::Complete(head_bytes) = request.parse(&self.unread)? {
                let (found, body_bytes) = (inspect(&request)?, content_length(request.headers)?);
                return Ok(self.take(head_bytes, body_bytes).await.ok().map(|_| found));
            }
            if self.fill().await.is_err() {
                return Ok(None);
            }
        }
    }

    async fn take(&mut self, skipped: usize, bytes: usize) -> anyhow::Result<BytesMut> {
        self.unread.advance(skipped);
        while self.unread.len() < bytes {
            self.fill().await?;
        }
        Ok(self.unread.split_to(bytes))
    }

    async fn fill(&mut self) -> anyhow::Result<()> {
        self.unread.reserve(READ_BYTES);
        ensure!(self.stream.read_buf(&mut self.unread).await? > 0, "the server closed the connection");
        Ok(())
    }
}

pub(super) fn header<'a>(headers: &[Header<'a>], name: &str) -> Option<&'a [u8]> {
    headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
}

/// The decimal number at the start of a text.
pub(super) fn leading_number(text: &[u8]) -> anyhow::Result<u64> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    std::str::from_utf8(&text[..digits])?.parse().context("expected a number")
}

fn content_length(headers: &[Header<'_>]) -> anyhow::Result<usize> {
    Ok(header(headers, "content-length").map_or(Ok(0), leading_number)? as usize)
}
