//! Starts, reloads and stops a server.

use std::sync::Arc;

use levee_config::{Addresses, Config, ConfigError, Listen};
pub use levee_extension::{FrontendParts, Protocol};
use levee_gateway::EventGateway;
pub use levee_gateway::{GatewayFactory, GatewayParts, GatewayPort};
use levee_monitor::configuration::ConfigurationProblems;
use levee_monitor::system::ReloadRequest;
use levee_mqtt::{Mqtt, MqttFactory};
pub use levee_node::{ConsoleFactory, Protocols, Reload, StartError, Stopped, unmigrated_streams};
use levee_runtime::tasks::Stop;

/// The optional parts of a node. [`Node::start_with_protocols`] takes other protocols too.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extensions {
    /// The event gateway.
    pub gateway: Option<GatewayFactory>,
    /// MQTT.
    pub mqtt: Option<MqttFactory>,
    /// The web console.
    pub console: Option<ConsoleFactory>,
}

/// A running node.
pub struct Node(levee_node::Node);

impl Node {
    /// Opens the store and the ports, and starts accepting clients.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_with(config, None).await
    }

    /// Like [`Self::start`], for a program that has an event gateway.
    pub async fn start_with(config: Config, gateway: Option<GatewayFactory>) -> Result<Self, StartError> {
        Self::start_with_mqtt(config, gateway, None).await
    }

    /// Like [`Self::start_with`], for a program that has MQTT.
    pub async fn start_with_mqtt(
        config: Config,
        gateway: Option<GatewayFactory>,
        mqtt: Option<MqttFactory>,
    ) -> Result<Self, StartError> {
        Self::start_with_extensions(config, Extensions { gateway, mqtt, console: None }).await
    }

    /// Like [`Self::start`], with the optional parts that the program has.
    pub async fn start_with_extensions(config: Config, extensions: Extensions) -> Result<Self, StartError> {
        let Extensions { gateway, mqtt, console } = extensions;
        if config.mqtt.is_some() && mqtt.is_none() {
            return Err(StartError::NoMqtt);
        }
        if config.levee.event_gateway.is_some() && gateway.is_none() {
            return Err(StartError::NoGateway);
        }
        // Both are listed anyway, because other servers of the cluster may serve them.
        let protocols = Protocols::default()
            .with(mqtt.map(Mqtt).unwrap_or_default())
            .with(gateway.map(EventGateway).unwrap_or_default());
        Self::start_with_protocols(config, protocols, console).await
    }

    /// Starts a node that serves these protocols besides NATS. [`Protocols::load_config`] reads their blocks.
    pub async fn start_with_protocols(
        config: Config,
        protocols: Protocols,
        console: Option<ConsoleFactory>,
    ) -> Result<Self, StartError> {
        levee_node::Node::start(config, protocols, console).await.map(Self)
    }

    /// Like [`Self::start_with_protocols`], but stops in order and returns `None` if `cancel` is set before clients are accepted.
    pub async fn start_unless(
        config: Config,
        protocols: Protocols,
        console: Option<ConsoleFactory>,
        cancel: Stop,
    ) -> Result<Option<Self>, StartError> {
        Ok(levee_node::Node::start_unless(config, protocols, console, cancel).await?.map(Self))
    }

    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.0.addresses()
    }

    /// The ports of its protocols, each with its [scheme](Protocol::scheme).
    #[must_use]
    pub fn protocol_addresses(&self) -> Vec<(&'static str, Listen)> {
        self.0.protocol_addresses()
    }

    /// Checks whether this configuration can be applied. The error names changed settings that are not reloadable.
    pub fn reload(&self, config: Config) -> Result<Reload<'_>, ConfigError> {
        self.0.reload(config)
    }

    /// Where the program reports the problems of its configuration files.
    #[doc(hidden)]
    #[must_use]
    pub fn configuration_problems(&self) -> Arc<ConfigurationProblems> {
        self.0.configuration_problems()
    }

    /// A warning for each account that has streams, and that the active configuration lacks.
    #[doc(hidden)]
    #[must_use]
    pub fn missing_accounts(&self) -> Vec<String> {
        self.0.missing_accounts()
    }

    /// Waits until the system account requests a reload, which the caller is to perform. Cancel safe.
    pub async fn reload_requested(&self) -> ReloadRequest {
        self.0.reload_requested().await
    }

    /// Resolves when the node has stopped by itself.
    pub async fn stopped(&self) -> Stopped {
        self.0.stopped().await
    }

    /// Stops accepting clients, transfers leadership, and gradually moves clients to other servers.
    /// Those that pull from consumers stay until [`stop`](Self::stop), which waits for their acks.
    pub async fn lame_duck(&self) {
        self.0.lame_duck().await;
    }

    /// Transfers leadership, closes clients, and checkpoints in-memory state.
    pub async fn stop(&self) {
        self.0.stop().await;
    }
}
