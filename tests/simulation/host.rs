//! A server's machine: the state that outlives its process, and its configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::{fmt, fs};

use levee_config::{Config, Flags, Source};
use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};
use levee_storage::MemoryDisk;
use parking_lot::Mutex;

use crate::clock;
use crate::node::Process;
use crate::plan::{Feature, Plan};

pub(crate) const CLUSTER_PORT: u16 = 6222;
pub(crate) const LINK_PORT: u16 = 7722;

/// A cluster. The streams that have an oracle are in the east.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Site {
    #[default]
    East,
    West,
    /// A leaf node, which only [generated](crate::generated) runs have.
    Leaf,
}

impl Site {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::East => "east",
            Self::West => "west",
            Self::Leaf => "leaf",
        }
    }

    pub(crate) fn other(self) -> Self {
        match self {
            Self::East => Self::West,
            Self::West => Self::East,
            Self::Leaf => unreachable!("a leaf node has no standbys"),
        }
    }

    /// The names and numbers of its servers.
    fn servers(self, plan: &Plan) -> impl Iterator<Item = (&'static str, u8)> + use<> {
        let (names, first): (&[&str], u8) = match self {
            Self::East => (&["e1", "e2", "e3", "e4"], 1),
            Self::West => (&["w1", "w2", "w3"], 11),
            Self::Leaf => (&["l1"], 21),
        };
        names.iter().copied().zip(first..).take(plan.servers(self))
    }
}

pub(crate) struct Host {
    pub(crate) name: &'static str,
    pub(crate) site: Site,
    pub(crate) ip: IpAddr,
    pub(crate) config: Arc<Config>,
    /// How far its clock is off, in nanoseconds.
    pub(crate) skew: AtomicI64,
    /// Set while it runs on in a cluster that a recovery has left behind. Clients and oracles ignore it then.
    pub(crate) is_left_behind: AtomicBool,
    pub(crate) running: Mutex<Option<Arc<Process>>>,
    /// Its disk, and the node id that belongs to it.
    pub(crate) store: Mutex<(MemoryDisk, NodeId)>,
}

impl Host {
    /// The hosts of a run. `directory` gets the files that servers expect.
    pub(crate) fn all(plan: &Plan, directory: &Path) -> Vec<Arc<Self>> {
        write_certificate(directory).expect("target is writable");
        let host = |site, (name, number)| {
            Arc::new(Self {
                name,
                site,
                ip: ip(number),
                config: Arc::new(config(plan, site, name, number, directory)),
                skew: AtomicI64::new(0),
                is_left_behind: AtomicBool::new(false),
                running: Mutex::default(),
                store: Mutex::new((MemoryDisk::new(), NodeId(number.into()))),
            })
        };
        [Site::East, Site::West, Site::Leaf]
            .into_iter()
            .flat_map(|site| site.servers(plan).map(move |server| host(site, server)))
            .collect()
    }

    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        self.running.lock().clone()
    }

    pub(crate) fn disk(&self) -> MemoryDisk {
        self.store.lock().0.clone()
    }

    pub(crate) fn node(&self) -> NodeId {
        self.store.lock().1
    }

    /// Gives it an empty disk, which makes it a new node.
    pub(crate) fn replace_disk(&self) {
        let node = NodeId(self.node().0 + 100);
        *self.store.lock() = (MemoryDisk::new(), node);
        self.is_left_behind.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_in(&self, site: Site) -> bool {
        self.site == site && !self.is_left_behind.load(Ordering::Relaxed)
    }

    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port)
    }

    /// Its clock.
    pub(crate) fn now(&self) -> Timestamp {
        clock::wall().plus(Nanos(self.skew.load(Ordering::Relaxed)))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

fn ip(number: u8) -> IpAddr {
    [127, 0, 0, number].into()
}

/// Ed25519 signatures have a fixed length, so every run has handshakes of the same size.
fn write_certificate(directory: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let mut parameters =
        rcgen::CertificateParams::new([Site::East, Site::West].map(|site| site.name().to_owned()))?;
    parameters.serial_number = Some(1_u64.into());
    fs::create_dir_all(directory)?;
    fs::write(directory.join("cert.pem"), parameters.self_signed(&key)?.pem())?;
    Ok(fs::write(directory.join("key.pem"), key.serialize_pem())?)
}

fn config(plan: &Plan, site: Site, name: &str, number: u8, directory: &Path) -> Config {
    let urls = |site: Site, scheme: &str, port: u16| -> Vec<String> {
        site.servers(plan)
            .filter(|server| server.1 != number)
            .map(|(_, other)| format!("{scheme}://{}:{port}", ip(other)))
            .collect()
    };
    let (domain, ip, files) = (site.name(), ip(number), directory.display());
    let mut text = format!(
        "server_name: {name}\njetstream {{ store_dir: \"{files}\", domain: {domain}, max_mem: 1GB }}\n"
    );
    let routes = urls(site, "nats", CLUSTER_PORT);
    if !routes.is_empty() {
        text +=
            &format!("cluster {{ name: {domain}, listen: \"{ip}:{CLUSTER_PORT}\", routes: {routes:?} }}\n");
    }
    text += &format!("levee {{\nbalance_leaders: {}\n", plan.has(Feature::Balancing));
    if plan.has(Feature::Scrub) {
        text += "scrub { interval: \"3s\" }\n";
    }
    if plan.has(Feature::Tier) {
        // The simulated bucket takes the place of this directory.
        text += "tiering { url: \"file:///simulated\", grace_period: \"2s\" }\n";
    }
    if plan.has(Feature::Sites) && site != Site::Leaf {
        // Only the west dials, and leaves out one server, whose channels the others relay.
        let mut urls = urls(site.other(), "quic", LINK_PORT);
        urls.truncate(if site == Site::West { 2 } else { 0 });
        let limit = plan
            .topology
            .as_ref()
            .map(|topology| format!(", max_bandwidth: {}", topology.bandwidth))
            .unwrap_or_default();
        text += &format!(
            "links {{ listen: \"{ip}:{LINK_PORT}\"
               tls {{ cert_file: \"{files}/cert.pem\", key_file: \"{files}/key.pem\", ca_file: \"{files}/cert.pem\" }}
               remotes: [{{ site: {}, urls: {urls:?}, accounts: [\"$G\"]{limit} }}] }}\n",
            site.other().name()
        );
    }
    let path = directory.join(name);
    fs::write(&path, text + "}\n").expect("target is writable");
    let flags = Flags::parse(["-c".to_owned(), path.display().to_string()]).expect("the flags are valid");
    let mut config = Config::load(Config::default(), &flags, &Files).expect("the configuration is valid");
    if plan.topology.is_none() {
        // Below the option's minimum, so that snapshots of these small streams last long enough to meet faults.
        config.levee.catch_up_snapshot_rate = 256 << 10;
    }
    // It stays empty. Tiering tells a copied store by the identity of its directory.
    fs::create_dir_all(config.jetstream.as_ref().expect("it is configured").data_dir())
        .expect("target is writable");
    config
}

struct Files;

impl Source for Files {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        fs::read(path).map_err(|error| error.to_string())
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}
