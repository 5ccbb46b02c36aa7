//! Connections to NATS.

use std::time::Duration;

use anyhow::anyhow;
use async_nats::{ConnectOptions, Event, ServerAddr};
use futures::future::BoxFuture;
use levee_client::{Client, Denials, with_remedy};

/// Three unanswered pings close a connection.
const PING_INTERVAL: Duration = Duration::from_secs(3);
const RECONNECTS_MIN: usize = 5;

/// Where and how the connectors connect to NATS.
pub struct Nats {
    /// The servers.
    pub servers: Vec<ServerAddr>,
    /// The prefix of the JetStream API, such as `$JS.API`.
    pub api_prefix: String,
    /// Makes the options of a new connection, with its credentials.
    pub options: Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<ConnectOptions>> + Send + Sync>,
}

impl Nats {
    /// Opens a connection that fails over to another server, but closes if none is reachable. One that reconnected for
    /// ever would send its buffered publishes after any outage, when another instance may long have stored them.
    pub(crate) async fn connect(&self, connector: &str, purpose: &str) -> anyhow::Result<Client> {
        let name = connector.to_owned();
        let denials = Denials::default();
        let observer = denials.clone();
        let options = (self.options)()
            .await?
            .name(format!("levee connect {connector} ({purpose})"))
            .ping_interval(PING_INTERVAL)
            .max_reconnects(self.servers.len().max(RECONNECTS_MIN))
            .event_callback(move |event| {
                observer.observe(&event);
                // A denied publish of a message has no other symptom than a timeout.
                if let Event::ServerError(error) = event {
                    tracing::warn!("connector {name}: the NATS server reports: {error}");
                }
                std::future::ready(())
            });
        let nats = options.connect(self.servers.clone()).await;
        let nats = nats.map_err(|error| anyhow!("connect to NATS: {}", with_remedy(&error)))?;
        Ok(Client::new(nats, self.api_prefix.as_str()).with_denials(denials))
    }
}
