//! Kafka as one of a node's protocols: its port, its entry in monitoring, and its subjects on leaf links.

use std::sync::Arc;

use levee_auth::ConnectionType;
use levee_config::frontends::{BlockReader, FrontendBlock as _};
use levee_config::{Config, Listen};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_frontend::client::{Client, ClientHandler, ClientPort};
use levee_reports::problemz::Problem;
use levee_router::ConnectionKind;
use levee_router::leaf::rules::FrontendSubjects;
use levee_runtime::net::tcp::ReadHalf;
use levee_runtime::tasks;
use serde_json::{Value, json};

use crate::api::fetch;
use crate::brokers::Addresses;
use crate::server::Server;
use crate::settings::Listener;
use crate::{Settings, broker_states, connection, groups, monitoring, report};

/// Kafka, for a program's list of protocols.
#[derive(Clone, Copy, Debug, Default)]
pub struct Kafka;

impl Protocol for Kafka {
    fn key(&self) -> &'static str {
        Settings::KEY
    }

    fn block_reader(&self) -> Option<BlockReader> {
        Some(BlockReader::of::<Settings>())
    }

    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        let FrontendParts { config, port, named_ports, gate, sessions, jetstream, .. } = parts;
        let (jetstream, settings) = (jetstream?, config.frontend::<Settings>()?);
        let first = settings.first.advertised(&settings.listen, port.listener.local_addr().ok()?.port());
        let mut addresses = Addresses::from([(String::new(), first)]);
        for (name, (listen, listener)) in &settings.named {
            let bound_port = named_ports.get(name)?.listener.local_addr().ok()?.port();
            addresses.insert(name.clone(), listener.advertised(listen, bound_port));
        }
        let port = ClientPort::<Handler>::new(&config, &sessions, port, gate, |settings| {
            let (server, tasks) =
                (Server::new(jetstream, Arc::clone(settings), addresses), tasks::Scope::default());
            groups::serve_console(&server);
            groups::serve_forwarded(&server);
            groups::transactions::serve_partitions(&server);
            tasks.spawn("Kafka broker states", broker_states::exchange(Arc::clone(&server)));
            tasks.spawn("Kafka coordinators", groups::supervise(Arc::clone(&server)));
            tasks
                .spawn("orphaned Kafka transactions", groups::transactions::end_orphans(Arc::clone(&server)));
            tasks.spawn("Kafka topic ids", crate::topic_ids::pin(Arc::clone(&server)));
            tasks.spawn("cached Kafka batches", fetch::cache::expire(Arc::clone(&server)));
            Handler { server, _tasks: tasks }
        })?;
        Some(Box::new(port.with_named_ports(&config, named_ports)?))
    }

    fn scheme(&self) -> Option<&'static str> {
        Some("kafka")
    }

    fn varz(&self, config: &Config, bound: Option<&Listen>) -> Option<(&'static str, Value)> {
        let (settings, bound) = config.frontend::<Settings>().zip(bound)?;
        let describe = |listen: &Listen, listener: &Listener| {
            let (host, port) = listener.advertised(listen, listen.port);
            let (advertise, has_tls) = (Listen { host, port }.to_string(), listener.tls.is_some());
            json!({ "host": listen.host, "port": listen.port, "advertise": advertise, "tls": has_tls })
        };
        let mut described = describe(bound, &settings.first);
        for (name, (listen, listener)) in &settings.named {
            described["listeners"][name] = describe(listen, listener);
        }
        Some(("kafka", described))
    }

    /// Each side of a link has groups of its own.
    fn leaf_subjects(&self, subjects: &mut FrontendSubjects) {
        subjects.local.extend(["$KAFKA.group.", "$KAFKA.offset."]);
    }
}

struct Handler {
    server: Arc<Server>,
    _tasks: tasks::Scope,
}

impl ClientHandler for Handler {
    type Settings = Settings;

    const KIND: ConnectionKind = ConnectionKind::Other("kafka");
    const CONNECTION_TYPE: ConnectionType = ConnectionType::Kafka;

    fn serve(&self, client: Client<Settings>, reader: ReadHalf) {
        tasks::spawn(
            "Kafka connection",
            Box::pin(connection::serve(Arc::clone(&self.server), client, reader)),
        );
    }

    fn on_lame_duck(&self) {
        self.server.broker_states.leave();
    }

    fn problems(&self) -> Vec<Problem> {
        monitoring::problems(&self.server)
    }

    fn report(&self) -> Option<(&'static str, Value)> {
        Some((levee_kafka_wire::report::KEY, json!(report::of(&self.server))))
    }
}
