//! A whole protocol outside the broker's crates. The server sends its greeting, and the client logs in with `<user> <password>`.
//! It then sends `PUB <subject> <text>` or `SUB <subject>`, and gets `OK` or `DENIED`, and `MSG <subject> <text>`.

use bytes::BytesMut;
use levee_config::frontends::{BlockReader, Field, FrontendBlock, ReadBlock};
use levee_config::tls::Tls;
use levee_config::{Config, ConfigError, Listen, Problem};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_frontend::client::{Client, ClientHandler, ClientPort, Event};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::{ConnectionKind, MessageRef};
use levee_runtime::net::tcp::ReadHalf;
use levee_runtime::tasks;
use serde_json::{Value, json};

const DEFAULT_PORT: u16 = 4747;

/// `levee { line {} }`
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Settings {
    listen: Listen,
    tls: Option<Tls>,
    greeting: String,
}

impl Default for Settings {
    fn default() -> Self {
        let listen = Listen { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT };
        Self { listen, tls: None, greeting: "hello".to_owned() }
    }
}

impl FrontendBlock for Settings {
    const KEY: &'static str = "levee.line";
    const NAME: &'static str = "line clients";

    fn listen(&self) -> &Listen {
        &self.listen
    }

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn validate(&self, _config: &Config) -> Result<(), ConfigError> {
        if self.greeting.is_empty() {
            return Err(ConfigError::Invalid("levee.line.greeting is empty".to_owned()));
        }
        Ok(())
    }
}

impl ReadBlock for Settings {
    fn read(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>> {
        match field.key {
            "listen" => self.listen = field.listen(DEFAULT_PORT)?,
            "tls" => self.tls = Some(field.tls()?),
            "greeting" => self.greeting = field.text()?,
            _ => field.unknown()?,
        }
        Ok(())
    }
}

pub(super) struct Line;

impl Protocol for Line {
    fn key(&self) -> &'static str {
        Settings::KEY
    }

    fn block_reader(&self) -> Option<BlockReader> {
        Some(BlockReader::of::<Settings>())
    }

    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        let FrontendParts { config, sessions, port, gate, .. } = parts;
        Some(Box::new(ClientPort::<Self>::new(&config, &sessions, port, gate, |_| Self)?))
    }

    fn scheme(&self) -> Option<&'static str> {
        Some("line")
    }

    fn varz(&self, config: &Config, bound: Option<&Listen>) -> Option<(&'static str, Value)> {
        Some(("line", json!({ "port": bound?.port, "greeting": config.frontend::<Settings>()?.greeting })))
    }
}

impl ClientHandler for Line {
    type Settings = Settings;

    const KIND: ConnectionKind = ConnectionKind::Other("line");

    fn serve(&self, client: Client<Settings>, reader: ReadHalf) {
        tasks::spawn("line connection", async move {
            let mut connection = Connection { client, is_logged_in: false, subscriptions: 0 };
            let reason = connection.run(reader).await;
            connection.client.close(reason, b"BYE\n");
        });
    }
}

struct Connection {
    client: Client<Settings>,
    is_logged_in: bool,
    subscriptions: u64,
}

impl Connection {
    async fn run(&mut self, mut reader: ReadHalf) -> CloseReason {
        self.send(&self.client.settings().greeting);
        let mut input = BytesMut::new();
        loop {
            if self.client.needs_reauthorization()
                && self.is_logged_in
                && self.client.reauthenticate().await.is_err()
            {
                return CloseReason::AuthenticationFailure;
            }
            while let Some(end) = input.iter().position(|byte| *byte == b'\n') {
                let line = input.split_to(end + 1);
                if let Err(reason) = self.execute(String::from_utf8_lossy(&line).trim_end()).await {
                    return reason;
                }
            }
            self.client.receive(|_, MessageRef { subject, payload, .. }| {
                self.send(&format!("MSG {} {}", subject.escape_ascii(), payload.escape_ascii()));
            });
            input.reserve(1024);
            // Cancel safe: what was read is in the buffer.
            tokio::select! {
                read = reader.read(&mut input) => if !matches!(read, Ok(1..)) {
                    return CloseReason::ClientClosed;
                },
                event = self.client.event() => if let Event::Closed(reason) = event {
                    return reason;
                },
            }
        }
    }

    async fn execute(&mut self, line: &str) -> Result<(), CloseReason> {
        let is_allowed = match line.split(' ').collect::<Vec<_>>()[..] {
            [user, password] if !self.is_logged_in => {
                let login = self.client.authenticate("terminal", user, password).await;
                login.map_err(|_| CloseReason::AuthenticationFailure)?;
                self.is_logged_in = true;
                true
            }
            ["PUB", subject, text] if self.is_logged_in => {
                let (subject, payload) = (subject.as_bytes(), text.as_bytes());
                let is_allowed =
                    self.client.publish(MessageRef { subject, payload, ..MessageRef::default() });
                if let Some(capacity) = self.client.flush() {
                    capacity.await;
                }
                is_allowed
            }
            ["SUB", filter] if self.is_logged_in => {
                self.subscriptions += 1;
                self.client.subscribe(self.subscriptions, std::iter::once(filter.as_bytes()), b"");
                self.client.may_subscribe(filter.as_bytes(), b"")
            }
            _ => return Err(CloseReason::ProtocolViolation),
        };
        self.send(if is_allowed { "OK" } else { "DENIED" });
        Ok(())
    }

    fn send(&self, line: &str) {
        self.client.send(&mut format!("{line}\n").into_bytes(), TrafficCount::default());
    }
}
