//! The texts that `levee init` writes and prints. Their paths are those of the Debian package.

use std::net::IpAddr;
use std::path::Path;

use crate::certs::names::Server;

const CLIENT_PORT: u16 = 4222;
const CLUSTER_PORT: u16 = 6222;
const MONITORING_PORT: u16 = 8222;

pub(super) struct Passwords {
    pub(super) app: String,
    pub(super) ops: String,
}

pub(super) fn configuration(cluster: &str, server: &Server, all: &[Server]) -> String {
    let (name, host) = (&server.name, host(server));
    let routes: Vec<String> =
        all.iter().map(|other| format!("\"nats://{}:{CLUSTER_PORT}\"", self::host(other))).collect();
    let routes = routes.join(", ");
    let files = format!(r#"cert_file: "/etc/levee/{name}.pem", key_file: "/etc/levee/{name}.key""#);
    // On the machine itself, its host name often resolves to a loopback address.
    let bound = if server.hosts[0].parse::<IpAddr>().is_ok() { host.as_str() } else { "0.0.0.0" };
    format!(
        r#"# All keys: /usr/share/doc/levee/configuration.md
server_name: "{name}"
listen: "{bound}:{CLIENT_PORT}"
client_advertise: "{host}:{CLIENT_PORT}"
tls {{ {files} }}
include accounts.conf

# The console and /metrics. The reports on this port need no login, so open it only to operators.
https: "{bound}:{MONITORING_PORT}"

jetstream {{ store_dir: "/var/lib/levee" }}

cluster {{
  name: "{cluster}"
  listen: "{bound}:{CLUSTER_PORT}"
  advertise: "{host}:{CLUSTER_PORT}"
  routes: [{routes}]
  tls {{ {files}, ca_file: "/etc/levee/ca.pem" }}
}}

levee {{
  # Without the file .levee-store in store_dir, the volume is not mounted, and the server does not start.
  require_store_marker: true
  # The operator may act in every account, with --account and in the console.
  account_access: [{{ user: ops, accounts: ["*"] }}]
  console: read_write
}}

# `systemctl stop` closes the clients over this time.
lame_duck_duration: "30s"
lame_duck_grace_period: "5s"
"#
    )
}

pub(super) fn accounts(Passwords { app, ops }: &Passwords) -> String {
    format!(
        r#"# Keep this file equal on all servers.
accounts {{
  APP {{ users [{{ user: app, password: "{app}" }}], jetstream: enabled }}
  OPS {{ users [{{ user: ops, password: "{ops}" }}] }}
}}
system_account: OPS
"#
    )
}

pub(super) fn client_urls(servers: &[Server]) -> String {
    let urls: Vec<String> =
        servers.iter().map(|server| format!("tls://{}:{CLIENT_PORT}", host(server))).collect();
    urls.join(",")
}

pub(super) fn next_steps(dir: &Path, servers: &[Server]) -> String {
    let (dir, name, host) = (dir.components().as_path().display(), &servers[0].name, host(&servers[0]));
    let warning = if servers.len() < 3 {
        "\nWith fewer than three servers, any failure stops the streams.\n"
    } else {
        ""
    };
    format!(
        "Created {dir}. Keep it private: it has the passwords and the CA's key.

Copy each server's directory to that server, and mount its data volume, if any,
at /var/lib/levee. Then run there, as here for {dir}/{name}:
  sudo install -m 0640 -g levee -t /etc/levee {name}/* && rm -r {name}
  sudo touch /var/lib/levee/.levee-store
  sudo systemctl enable levee && sudo systemctl restart levee

Operators:     levee status --context {dir}/ops.json
Applications:  nats --context {dir}/app.json stream ls
Console:       https://{host}:{MONITORING_PORT}/console, with the login in {dir}/ops.json
{warning}"
    )
}

/// The server's address as it is written before a port.
fn host(server: &Server) -> String {
    let host = &server.hosts[0];
    if host.contains(':') { format!("[{host}]") } else { host.clone() }
}
