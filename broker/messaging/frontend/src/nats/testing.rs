//! A node's client side for tests, and clients that speak raw protocol text to it.
#![allow(clippy::unwrap_used, missing_docs)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use levee_auth::testing::{authenticator, open_authenticator, user};
use levee_auth::users::AuthConfig;
use levee_config::connection_limits::SessionLimits;
use levee_protocol::wire::ServerInfo;
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_runtime::net::tcp::{self, TcpStream};
use levee_runtime::tasks;
pub use levee_runtime::testing::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::listener::{AcceptGate, Handshake};
use crate::nats::Sessions;

/// A listener with sessions behind it.
pub struct Server {
    pub router: Arc<Router>,
    pub sessions: Arc<Sessions>,
    pub address: SocketAddr,
    pub _tasks: tasks::Scope,
}

impl Server {
    pub fn start() -> Self {
        Self::with(SessionLimits::default(), AuthConfig::default())
    }

    pub fn with(limits: SessionLimits, auth: AuthConfig) -> Self {
        let router = Router::new();
        let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let info = ServerInfo {
            server_id: "NTEST".into(),
            server_name: "test".into(),
            version: "2.15.1".into(),
            proto: 1,
            go: "go1.27".into(),
            host: "127.0.0.1".into(),
            port: address.port(),
            headers: true,
            domain: "hub".into(),
            ..ServerInfo::default()
        };
        let sessions = Sessions::new(Arc::clone(&router), Clock::system(), limits, auth, info);
        let tasks = tasks::Scope::default();
        tasks.spawn(
            "listener",
            AcceptGate::default().accept_clients(listener, Handshake::Plain, Arc::clone(&sessions)),
        );
        Self { router, sessions, address, _tasks: tasks }
    }

    /// A connection on which only INFO was read.
    pub async fn dial(&self) -> Client {
        let mut client =
            Client { stream: TcpStream::connect(self.address).await.unwrap(), unread: Vec::new() };
        let info = client.line().await;
        assert!(info.starts_with("INFO {"), "{info}");
        client
    }

    /// A connection like that of an official client library.
    pub async fn client(&self) -> Client {
        self.client_with(r#""headers":true,"no_responders":true"#).await
    }

    pub async fn client_with(&self, options: &str) -> Client {
        let mut client = self.dial().await;
        client.send(&format!("CONNECT {{\"verbose\":false,\"pedantic\":false,{options}}}\r\nPING\r\n")).await;
        client.expect("PONG\r\n").await;
        client
    }
}

/// Speaks protocol text.
pub struct Client {
    stream: TcpStream,
    unread: Vec<u8>,
}

impl Client {
    pub async fn send(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }

    /// The next bytes are these.
    pub async fn expect(&mut self, text: &str) {
        while self.unread.len() < text.len() {
            if !self.fill().await {
                break;
            }
        }
        let seen = String::from_utf8_lossy(&self.unread[..self.unread.len().min(text.len())]).into_owned();
        assert_eq!(seen, text, "all unread: {:?}", String::from_utf8_lossy(&self.unread));
        self.unread.drain(..text.len());
    }

    /// Asserts that everything sent so far was processed without a response.
    pub async fn expect_nothing(&mut self) {
        self.send("PING\r\n").await;
        self.expect("PONG\r\n").await;
        assert_eq!(String::from_utf8_lossy(&self.unread), "");
    }

    pub async fn expect_end(&mut self) {
        while self.fill().await {}
        assert_eq!(String::from_utf8_lossy(&self.unread), "", "before the end");
    }

    pub async fn line(&mut self) -> String {
        loop {
            if let Some(at) = memchr::memchr(b'\n', &self.unread) {
                return String::from_utf8(self.unread.drain(..=at).collect()).unwrap();
            }
            assert!(self.fill().await, "the connection ended: {:?}", String::from_utf8_lossy(&self.unread));
        }
    }

    /// Counts messages of one line, up to the next PONG.
    pub async fn messages_until_pong(&mut self) -> usize {
        let mut count = 0;
        while self.line().await != "PONG\r\n" {
            self.line().await;
            count += 1;
        }
        count
    }

    async fn fill(&mut self) -> bool {
        let read = self.stream.read_buf(&mut self.unread);
        match tokio::time::timeout(Duration::from_secs(10), read).await {
            Ok(Ok(count)) => count > 0,
            Ok(Err(_)) => false,
            Err(_) => panic!("nothing came, unread: {:?}", String::from_utf8_lossy(&self.unread)),
        }
    }
}
