//! MQTT as one of a node's protocols: its port, its entry in monitoring, and its subjects on leaf links.

use std::sync::Arc;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use levee_auth::ConnectionType;
use levee_cluster::Peers;
use levee_config::frontends::{BlockReader, FrontendBlock as _};
use levee_config::{Config, Listen};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_frontend::client::{self, AuthOverrides, ClientHandler, ClientPort};
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_reports::problemz::Problem;
use levee_router::ConnectionKind;
use levee_router::leaf::rules::FrontendSubjects;
use levee_runtime::net::tcp::ReadHalf;
use levee_runtime::tasks;
use serde_json::{Value, json};

use crate::account::Accounts;
use crate::settings::{self, Settings};
use crate::{connection, monitoring, unused_streams};

/// An MQTT connection as the rest of the node sees it.
pub(crate) type Client = client::Client<Settings>;

/// MQTT, for a program's list of protocols.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mqtt;

impl Protocol for Mqtt {
    fn key(&self) -> &'static str {
        Settings::KEY
    }

    fn block_reader(&self) -> Option<BlockReader> {
        Some(BlockReader::new(Settings::KEY, settings::read))
    }

    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        let FrontendParts { config, port, gate, sessions, peers, jetstream, .. } = parts;
        let port = ClientPort::<Handler>::new(&config, &sessions, port, gate, |settings| {
            monitoring::describe();
            Handler(Arc::new(Accounts::new(MqttParts::new(settings, &sessions, peers, jetstream.as_deref()))))
        })?;
        Some(Box::new(port))
    }

    fn scheme(&self) -> Option<&'static str> {
        Some("mqtt")
    }

    fn websocket_path(&self) -> Option<&'static str> {
        Some("mqtt")
    }

    /// As on nats-server, the member is there without the block too.
    fn varz(&self, config: &Config, bound: Option<&Listen>) -> Option<(&'static str, Value)> {
        let settings =
            config.frontend::<Settings>().zip(bound).map(|(settings, bound)| describe(settings, bound));
        Some(("mqtt", settings.unwrap_or_else(|| json!({}))))
    }

    /// Each side of a link has sessions of its own. Stored and retained messages cross, but only the publisher's side
    /// acknowledges them.
    fn leaf_subjects(&self, subjects: &mut FrontendSubjects) {
        subjects.local.extend([
            "$MQTT.session.",
            "$MQTT.inbox.",
            "$MQTT.deliver.",
            "$MQTT.evict.",
            "$MQTT.refused.",
            "$JS.ACK.$MQTT_messages.",
        ]);
        subjects.stored.extend(["$MQTT.message.", "$MQTT.retained."]);
        // The retained copy of a Sparkplug birth message.
        subjects.copies.push("$sparkplug.certificates.");
    }

    fn attach(&self, jetstream: &Arc<JetStream>, tasks: &tasks::Scope) {
        unused_streams::start(jetstream, tasks);
    }
}

/// The settings in `/varz`. Unset ones are omitted.
fn describe(settings: &Settings, bound: &Listen) -> Value {
    let tls = settings.tls.as_ref();
    let fields = [
        ("host", json!(bound.host)),
        ("port", json!(bound.port)),
        ("no_auth_user", json!(settings.no_auth_user)),
        ("auth_timeout", json!(settings.auth_timeout.map(|timeout| timeout.as_secs_f64()))),
        ("tls_map", json!(tls.is_some_and(|tls| tls.verify_and_map).then_some(true))),
        ("tls_timeout", json!(tls.map(|tls| tls.timeout.as_secs_f64()))),
        ("js_domain", json!(settings.js_domain)),
        ("ack_wait", json!(u64::try_from(settings.ack_wait.as_nanos()).unwrap_or(u64::MAX))),
        ("max_ack_pending", json!(settings.max_ack_pending)),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

/// What a node gives the MQTT protocol.
pub(crate) struct MqttParts {
    /// The router and the clock.
    pub(crate) sessions: Arc<Sessions>,
    /// The settings in force.
    pub(crate) settings: Arc<ArcSwap<Settings>>,
    /// False if this site has no link to another, so that its streams are neither standbys nor fenced.
    pub(crate) may_be_linked: Box<dyn Fn() -> bool + Send + Sync>,
    /// The other servers of the cluster.
    pub(crate) peers: Arc<Peers>,
}

impl MqttParts {
    fn new(
        settings: &Arc<ArcSwap<Settings>>,
        sessions: &Arc<Sessions>,
        peers: Arc<Peers>,
        jetstream: Option<&JetStream>,
    ) -> Self {
        // A server without JetStream does not know the links of its site.
        let links = jetstream.map(|own| Arc::clone(own.server.links()));
        let may_be_linked = Box::new(move || links.as_ref().is_none_or(|links| links.has_remotes()));
        let (sessions, settings) = (Arc::clone(sessions), Arc::clone(settings));
        Self { sessions, settings, may_be_linked, peers }
    }
}

struct Handler(Arc<Accounts>);

#[async_trait]
impl ClientHandler for Handler {
    type Settings = Settings;

    const KIND: ConnectionKind = ConnectionKind::Mqtt;
    const CONNECTION_TYPE: ConnectionType = ConnectionType::Mqtt;
    const WEBSOCKET_TYPE: ConnectionType = ConnectionType::MqttWs;

    fn auth_overrides(settings: &Settings) -> AuthOverrides {
        AuthOverrides { timeout: settings.auth_timeout, ..AuthOverrides::default() }
    }

    fn serve(&self, client: Client, reader: ReadHalf) {
        // Boxed, because the task would hold the future twice.
        let serve = Box::pin(connection::serve(Arc::clone(&self.0), Box::new(client), reader));
        tasks::spawn("MQTT connection", serve);
    }

    fn problems(&self) -> Vec<Problem> {
        self.0.problems()
    }

    async fn save(&self) {
        self.0.disconnect_all().await;
    }
}
