//! The broker's real JetStream layer on a simulated node: everything between its router and its log, built
//! from the same parts as in `broker/node/src/lib.rs`. There are no sockets, and the routers of different nodes
//! are not connected.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_cluster::{Peers, PeersConfig};
use levee_config::Config;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_jetstream::meta::Meta;
use levee_jetstream::meta::bootstrap::Bootstrap;
use levee_jetstream::meta::machine::Machine;
use levee_jetstream::quota::Quota;
use levee_jetstream::services::StreamServices;
use levee_jetstream::{Identity, JetStream, reconcile};
use levee_protocol::api::ServerLimits;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_raft::{Groups, JoinMode};
use levee_router::{Resolved, Router, Services};
use levee_runtime::clock::Clock;
use levee_runtime::tasks::Scope;
use levee_storage::{Storage, Sync};

use crate::trace::Trace;
use crate::world::Host;

/// Virtual time advances only when every task is idle and no other thread is working, so a short sleep
/// guarantees that all stopped tasks are gone.
const MOMENT: Duration = Duration::from_millis(1);

/// The JetStream layer of one process.
pub(crate) struct Node {
    jetstream: Arc<JetStream>,
    /// Keeps the services alive; the router holds only a weak reference.
    _services: Arc<StreamServices>,
    tasks: Scope,
}

impl Node {
    /// Builds the layer on its process's store and groups. `voters` are the nodes that bootstrapped the
    /// cluster.
    pub(crate) async fn open(
        (host, trace): (&Arc<Host>, &Arc<Trace>),
        storage: &Arc<Storage>,
        groups: &Arc<Groups>,
        voters: BTreeSet<NodeId>,
    ) -> Result<Self, levee_raft::Error> {
        let jetstream = jetstream(host, trace, storage)?;
        let services = StreamServices::new(Arc::clone(&jetstream));
        jetstream.router().attach_services(Arc::new(Alive(Arc::downgrade(&services))));
        jetstream.attach_groups(Arc::clone(groups));
        let machine = Box::new(Machine::new(Arc::clone(jetstream.meta())));
        let group = groups.open(GroupId::META, Sync::Always, machine, JoinMode::Bootstrap(voters)).await?;
        jetstream.meta().attach(group);
        let tasks = Scope::default();
        tasks.spawn(
            "reconcile streams",
            reconcile::run(Arc::clone(jetstream.host()), Arc::clone(jetstream.rebuilds())),
        );
        Ok(Self { jetstream, _services: services, tasks })
    }

    /// The node's JetStream state.
    pub(crate) fn jetstream(&self) -> &Arc<JetStream> {
        &self.jetstream
    }

    /// Closes all groups of the process and waits until writes have stopped, because the next process uses
    /// the same disk.
    pub(crate) async fn shutdown(&self) {
        self.tasks.stop();
        // Otherwise a group that is about to be opened would be missed.
        tokio::time::sleep(MOMENT).await;
        self.jetstream.shutdown().await;
        // Stored messages are cleaned on other threads.
        tokio::time::sleep(MOMENT).await;
    }
}

/// A weak reference to the services. In the broker, the router and JetStream hold each other until the
/// process exits. Here that cycle would leak every simulated process and the timers of its groups.
struct Alive(Weak<StreamServices>);

impl Services for Alive {
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        self.0.upgrade().map(|services| services.resolve(account, subject)).unwrap_or_default()
    }

    fn generation(&self) -> u64 {
        self.0.upgrade().map_or(0, |services| services.generation())
    }
}

fn jetstream(
    host: &Arc<Host>,
    trace: &Arc<Trace>,
    storage: &Arc<Storage>,
) -> Result<Arc<JetStream>, levee_storage::Error> {
    let (node, name, cluster) = (host.id, format!("n{}", host.id), "SIM".to_owned());
    let router = Router::new();
    let peers = Peers::new(
        Arc::clone(&router),
        PeersConfig {
            node,
            server_name: name.clone(),
            cluster_name: Some(cluster.clone()),
            version: "0".to_owned(),
            cluster_address: String::new(),
            routes: Vec::new(),
            client_urls: Vec::new(),
            jetstream: true,
        },
    );
    let identity = Identity {
        node,
        name: name.clone(),
        server_id: String::new(),
        cluster,
        domain: String::new(),
        cluster_address: String::new(),
        limits: ServerLimits::default(),
        tags: Vec::new(),
        unique_tag: String::new(),
    };
    let (host, trace, config) = (Arc::clone(host), Arc::clone(trace), Config::default());
    Ok(JetStream::new(
        identity,
        Clock::scripted(Arc::new(move || host.now(&trace))),
        Arc::clone(storage),
        router,
        peers,
        Meta::load(storage)?,
        Bootstrap::open(node, name, Arc::clone(storage))?,
        Accounts::of(&config),
        Quota::new(None, None, []),
        Limits::of(&config),
    ))
}
