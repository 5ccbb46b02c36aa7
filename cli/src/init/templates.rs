//! The texts that `levee init` writes and prints. Their paths are those of the Debian package.

use std::path::Path;

use super::listeners::{self, Blocks, Listener};
use crate::certs::names::Server;
use crate::config::address::{CLIENT_PORT, CLUSTER_PORT, bracketed, to_bind};
use crate::config::directory::ACCOUNTS;
use crate::config::{links, steps};

const MONITORING_PORT: u16 = 8222;

/// As they are written in `accounts.conf`.
pub(super) struct Passwords {
    pub(super) app: String,
    pub(super) ops: String,
}

pub(super) fn configuration(
    cluster: &str,
    server: &Server,
    all: &[Server],
    listeners: &[Listener],
) -> String {
    let (name, host) = (&server.name, host(server));
    let routes: Vec<String> =
        all.iter().map(|other| format!("\"nats://{}:{CLUSTER_PORT}\"", self::host(other))).collect();
    let routes = routes.join(", ");
    let files = format!(r#"cert_file: "/etc/levee/{name}.pem", key_file: "/etc/levee/{name}.key""#);
    let bound = bracketed(to_bind(&server.hosts[0]));
    let Blocks { top_level, levee } = listeners::blocks(listeners, server, &files);
    format!(
        r#"# All keys: /usr/share/doc/levee/reference/configuration.md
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
{top_level}
levee {{
  # Without the file .levee-store in store_dir, the volume is not mounted, and the server does not start.
  require_store_marker: true
  # The operator may act in every account, with --account and in the console.
  account_access: [{{ user: ops, accounts: ["*"] }}]
  console: read_write
{levee}}}

# `systemctl stop` closes the clients over this time.
lame_duck_duration: "30s"
lame_duck_grace_period: "5s"
"#
    )
}

pub(super) fn accounts(Passwords { app, ops }: &Passwords) -> String {
    format!(
        r#"# The accounts of all servers. Change them with `levee config`, which keeps what you edit by hand.
# The first password of app is not hashed, so that Kafka clients can log in with SCRAM.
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

pub(super) fn next_steps(dir: &Path, servers: &[Server], listeners: &[Listener]) -> String {
    let starts: String =
        servers.iter().map(|server| steps::start(dir, &server.name, &server.hosts[0])).collect();
    let [shown, ops, app, accounts] =
        [dir.to_owned(), dir.join("ops.json"), dir.join("app.json"), dir.join(ACCOUNTS)]
            .map(|path| steps::path(&path));
    let (host, flag, advice) = (host(&servers[0]), steps::dir_flag(dir), links::ADVICE);
    let examples = listeners::examples(listeners, dir, servers);
    let warning = if servers.len() < 3 {
        "\nWith fewer than three servers, any failure stops the streams.\n"
    } else {
        ""
    };
    format!(
        "Created {shown}. Keep it private: it has the passwords and the CA's key.

On each server, install the package and mount the data volume, if any, at
/var/lib/levee. Then copy the files, and start the servers:
{starts}
Each server's accounts.conf is a link to {accounts}, which scp follows.
{advice}.

Operators:     levee status --context {ops}
Applications:  nats --context {app} stream ls
Console:       https://{host}:{MONITORING_PORT}/console, with the login in {ops}
After edits:   levee config check{flag}
{examples}{warning}"
    )
}

/// The server's address as it is written before a port.
fn host(server: &Server) -> String {
    bracketed(&server.hosts[0])
}
