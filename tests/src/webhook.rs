//! An HTTP server for the deliveries of triggers.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// A listening socket.
#[derive(Debug)]
pub struct Webhook(std::net::TcpListener);

impl Webhook {
    /// Listens on a free port.
    ///
    /// # Errors
    /// When `host` is not an address of this machine.
    pub fn bind(host: &str) -> Result<Self> {
        let listener = std::net::TcpListener::bind((host, 0))?;
        listener.set_nonblocking(true)?;
        Ok(Self(listener))
    }

    /// The sink of a trigger.
    ///
    /// # Errors
    /// When the socket has no address.
    pub fn url(&self) -> Result<String> {
        Ok(format!("http://{}/", self.0.local_addr()?))
    }

    /// Serves requests for ever. `respond` gets the head and the body of each, and returns the status.
    ///
    /// # Errors
    /// When `respond` fails.
    pub async fn serve(&self, respond: impl Fn(&str, &str) -> Result<u16>) -> Result<()> {
        let listener = TcpListener::from_std(self.0.try_clone()?)?;
        let mut connections = FuturesUnordered::new();
        loop {
            // Both futures are cancel-safe.
            tokio::select! {
                accepted = listener.accept() => connections.push(serve_connection(accepted?.0, &respond)),
                Some(ended) = connections.next() => ended?,
            }
        }
    }
}

/// Serves a connection until it breaks, as it does when its server is killed.
async fn serve_connection(stream: TcpStream, respond: &impl Fn(&str, &str) -> Result<u16>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    while let Ok((head, body)) = read_request(&mut stream).await {
        let response = format!("HTTP/1.1 {} \r\nContent-Length: 0\r\n\r\n", respond(&head, &body)?);
        if stream.write_all(response.as_bytes()).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Result<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the connection is closed");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("a length")?;
    let mut body = vec![0; length.parse()?];
    stream.read_exact(&mut body).await?;
    Ok((head, String::from_utf8(body)?))
}
