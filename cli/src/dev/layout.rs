//! Which nodes `levee dev` runs, and how each is configured: one cluster by flags, or two linked sites by files.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::ports::{Ports, link_ports};
use crate::certs::{DEFAULT_DAYS, Directory, Existing, Subject, quoted, tls_block};

pub(super) const SITES: [&str; 2] = ["east", "west"];
const NODES_PER_CLUSTER: u16 = 3;
const CONSOLE: &str = "console: read_write";

/// One node.
#[derive(Clone, Debug)]
pub(super) struct NodeSpec {
    pub(super) name: String,
    /// The name of its cluster, which is also its site if it has one.
    pub(super) cluster: &'static str,
    pub(super) ports: Ports,
    /// The flags of `levee serve`.
    pub(super) flags: Vec<OsString>,
}

/// `n1` to `n3`, without TLS.
pub(super) fn one_cluster(dir: &Path, first_port: u16) -> anyhow::Result<Vec<NodeSpec>> {
    let all = Ports::choose(first_port, NODES_PER_CLUSTER)?;
    let routes: Vec<String> = all.iter().map(route).collect();
    let mut nodes = Vec::new();
    for (at, ports) in all.into_iter().enumerate() {
        let name = format!("n{}", at + 1);
        let flags = [
            ["--addr", "127.0.0.1"],
            ["--name", &name],
            ["--cluster_name", "dev"],
            ["--port", &ports.client.to_string()],
            ["--http_port", &ports.http.to_string()],
            ["--cluster_listen", &route(&ports)],
            ["--routes", &routes.join(",")],
        ]
        .map(|flag| flag.map(OsString::from));
        let home = node_dir(dir, &name)?;
        let file = home.join("levee.conf");
        std::fs::write(
            &file,
            format!(
                "# `levee dev` overwrites this file at each start.\njetstream: enabled\n{}\nlevee {{\n  {CONSOLE}\n  {}\n  {}\n}}\n",
                mqtt(&ports),
                gateway(&ports),
                kafka(&ports)
            ),
        )
        .with_context(|| format!("can not write {}", file.display()))?;
        let paths = [["--store_dir".into(), home.into_os_string()], ["-c".into(), file.into_os_string()]];
        let flags = flags.into_iter().chain(paths).flatten().collect();
        nodes.push(NodeSpec { name, cluster: "dev", ports, flags });
    }
    Ok(nodes)
}

/// `east-1` to `west-3`. Writes their certificates and configuration files anew, and keeps the authority and the stores.
pub(super) fn two_sites(dir: &Path, first_port: u16) -> anyhow::Result<Vec<NodeSpec>> {
    let dir = std::path::absolute(dir).with_context(|| format!("invalid directory {dir:?}"))?;
    let count = 2 * NODES_PER_CLUSTER;
    let names = SITES
        .into_iter()
        .flat_map(|site| (1..=NODES_PER_CLUSTER).map(move |nth| (site, format!("{site}-{nth}"))));
    let ports = Ports::choose(first_port, count)?.into_iter().zip(link_ports(first_port, count)?);
    let nodes: Vec<SiteNode> =
        names.zip(ports).map(|((site, name), (ports, link))| SiteNode { site, name, ports, link }).collect();

    let certificates = Directory::new(&dir.join("certs"))?;
    let subjects: Vec<Subject> = nodes.iter().map(SiteNode::subject).collect();
    certificates.issue(&subjects, DEFAULT_DAYS, Existing::Replace)?;

    let spec = |node: &SiteNode| {
        let home = node_dir(&dir, &node.name)?;
        let file = home.join("levee.conf");
        std::fs::write(&file, node.configuration(&home, &nodes, &certificates))
            .with_context(|| format!("can not write {}", file.display()))?;
        let flags = vec!["-c".into(), file.into_os_string()];
        Ok(NodeSpec { name: node.name.clone(), cluster: node.site, ports: node.ports, flags })
    };
    nodes.iter().map(spec).collect()
}

struct SiteNode {
    site: &'static str,
    name: String,
    ports: Ports,
    link: u16,
}

impl SiteNode {
    fn subject(&self) -> Subject {
        Subject::new(self.site, &self.name, Vec::new())
    }

    fn configuration(&self, home: &Path, all: &[Self], certificates: &Directory) -> String {
        let Self { site, name, ports: Ports { client, http, cluster, .. }, link } = self;
        let (near, far): (Vec<&Self>, Vec<&Self>) = all.iter().partition(|node| node.site == *site);
        let routes: Vec<String> = near.iter().map(|node| route(&node.ports)).collect();
        let urls: Vec<String> = far.iter().map(|node| format!("quic://127.0.0.1:{}", node.link)).collect();
        let (gateway, kafka, mqtt) = (gateway(&self.ports), kafka(&self.ports), mqtt(&self.ports));
        let remote = far.first().map_or("", |node| node.site);
        let (store, pid_file) = (quoted(home), quoted(&home.join("levee.pid")));
        let [route_tls, link_tls] =
            ["  ", "    "].map(|indent| tls_block(certificates, &self.subject(), indent));
        format!(
            r#"# `levee dev --sites 2` overwrites this file at each start.
server_name: {name}
listen: "127.0.0.1:{client}"
http: "127.0.0.1:{http}"
pid_file: {pid_file}
jetstream {{ store_dir: {store}, domain: {site} }}
{mqtt}
cluster {{
  name: {site}
  listen: "127.0.0.1:{cluster}"
  routes: {routes:?}
{route_tls}
}}
levee {{
  {CONSOLE}
  {gateway}
  {kafka}
  links {{
    listen: "127.0.0.1:{link}"
{link_tls}
    remotes: [
      {{ site: {remote}, urls: {urls:?} }}
    ]
  }}
}}
"#
        )
    }
}

/// The event gateway, which may call webhooks on this machine and elsewhere.
fn gateway(ports: &Ports) -> String {
    format!(
        r#"event_gateway {{ listen: "127.0.0.1:{}", allow_sinks: ["0.0.0.0/0", "::/0"] }}"#,
        ports.gateway
    )
}

/// Both sites have one cluster id, so that clients can move between them.
fn kafka(ports: &Ports) -> String {
    format!(r#"kafka {{ listen: "127.0.0.1:{}", cluster_id: dev }}"#, ports.kafka)
}

fn mqtt(ports: &Ports) -> String {
    format!(r#"mqtt {{ listen: "127.0.0.1:{}" }}"#, ports.mqtt)
}

fn route(ports: &Ports) -> String {
    format!("nats://127.0.0.1:{}", ports.cluster)
}

fn node_dir(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let dir = dir.join(name);
    std::fs::create_dir_all(&dir).with_context(|| format!("can not create {}", dir.display()))?;
    Ok(dir)
}
