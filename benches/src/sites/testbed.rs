//! The servers of two sites. `east` has the origins and listens; `west` has the mirrors and dials through the line.
//!
//! Levee uses a link and nats-server a leaf connection, both with mutual TLS. The leaf connection's compression is off: on
//! the benchmark's random payloads it saves nothing and slows nats-server down.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};
use serde_json::{Value, json};

use super::line::{FAR, Line, NEAR};
use crate::client::Client;
use crate::servers::{Binaries, Servers, Side, Site};
use crate::setup::{self, Storage};

/// The first link port of each site. The network namespace is private, so they are free.
const EAST_PORT: usize = 7720;
const WEST_PORT: usize = 7730;

/// How long a link, a mirror or a promotion may take to begin working.
const PATIENCE: Duration = Duration::from_secs(60);

/// What all runs share.
pub struct Testbed {
    /// The network between the sites.
    pub line: Line,
    binaries: Binaries,
    nodes: usize,
    scratch: PathBuf,
    certificates: tempfile::TempDir,
}

impl Testbed {
    /// Writes the certificates. Each site will have `nodes` servers, with their data in `scratch`.
    pub fn new(line: Line, binaries: Binaries, nodes: usize, scratch: &Path) -> anyhow::Result<Self> {
        let certificates = tempfile::tempdir()?;
        write_certificates(certificates.path())?;
        Ok(Self { line, binaries, nodes, scratch: scratch.to_owned(), certificates })
    }

    /// Starts `east` with an empty store.
    pub fn east(&self, side: Side) -> anyhow::Result<Servers> {
        let tls = self.tls("east");
        self.start(side, "east", &|node| {
            let listen = format!("listen: \"{NEAR}:{}\"", EAST_PORT + node);
            match side {
                Side::Levee => {
                    format!("levee {{ links {{ {listen}, tls {{ {tls} }}, remotes: [{{ site: west }}] }} }}")
                }
                // An advertised address would lead around the line.
                Side::Nats | Side::NatsSynced => {
                    format!("leafnodes {{ {listen}, no_advertise: true, compression: off, tls {{ {tls}, verify: true }} }}")
                }
            }
        })
    }

    /// Starts `west` with an empty store, and waits until each of its servers reaches `east`.
    pub fn west(&self, side: Side) -> anyhow::Result<Servers> {
        let tls = self.tls("west");
        let urls = |scheme: &str| -> Vec<String> {
            (0..self.nodes).map(|node| format!("{scheme}://{FAR}:{}", EAST_PORT + node)).collect()
        };
        let west = self.start(side, "west", &|node| match side {
            Side::Levee => format!(
                "levee {{ links {{ listen: \"{NEAR}:{}\", tls {{ {tls} }}, remotes: [{{ site: east, urls: {:?} }}] }} }}",
                WEST_PORT + node,
                urls("quic")
            ),
            Side::Nats | Side::NatsSynced => {
                format!("leafnodes {{ remotes: [{{ urls: {:?}, compression: off, tls {{ {tls} }} }}] }}", urls("tls"))
            }
        })?;
        let limit = Duration::from_secs(1) + 4 * self.line.round_trip();
        for node in 0..self.nodes {
            let reached = retry("west reaches east", || {
                let info =
                    Client::connect_within(west.address(node), limit)?.request("$JS.east.API.INFO", "")?;
                ensure!(!info.contains("\"error\""), "{info}");
                Ok(())
            });
            reached.with_context(|| west.logs())?;
        }
        Ok(west)
    }

    /// Runs `levee site <action> --from east --all --keep-clients --yes` on `west`.
    pub fn site_command(&self, west: &Servers, action: &str) -> anyhow::Result<()> {
        let mut command = Command::new(&self.binaries.levee);
        command.args(["site", action, "--from", "east", "--all", "--keep-clients", "--yes", "--server"]);
        let output = command.arg(format!("nats://{}", west.address(0))).output()?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn start(&self, side: Side, name: &str, options: &dyn Fn(usize) -> String) -> anyhow::Result<Servers> {
        Servers::start_site(&self.binaries, side, self.nodes, &self.scratch, Some(Site { name, options }))
    }

    fn tls(&self, site: &str) -> String {
        let dir = self.certificates.path().display();
        format!("cert_file: \"{dir}/{site}.pem\", key_file: \"{dir}/{site}.key\", ca_file: \"{dir}/ca.pem\"")
    }
}

/// Creates a mirror on `west` of the stream with the same name on `east`.
pub fn create_mirror(west: &Servers, stream: &str, metadata: &Value) -> anyhow::Result<()> {
    let mirror = json!({ "name": stream, "external": { "api": "$JS.east.API" } });
    setup::create_stream_called(
        west,
        stream,
        &[],
        Storage::File,
        json!({ "mirror": mirror, "metadata": metadata }),
    )
}

/// The last sequence of a stream.
pub fn last_seq(client: &mut Client, stream: &str) -> anyhow::Result<u64> {
    let info = setup::api_patiently(client, &format!("STREAM.INFO.{stream}"), &Value::Null)?;
    info["state"]["last_seq"].as_u64().context("stream info has no last sequence")
}

/// Waits until a stream has reached a sequence.
pub fn wait_for_seq(servers: &Servers, stream: &str, seq: u64) -> anyhow::Result<()> {
    let mut client = Client::connect(servers.address(0))?;
    retry(&format!("{stream} reaches sequence {seq}"), || {
        let last = last_seq(&mut client, stream)?;
        ensure!(last >= seq, "it is at {last}");
        Ok(())
    })
}

/// Publishes one message, again and again until it is acknowledged.
pub fn publish_one(client: &mut Client, subject: &str) -> anyhow::Result<()> {
    retry(&format!("a publish to {subject} is acknowledged"), || {
        let ack = client.request(subject, "probe")?;
        ensure!(!ack.contains("\"error\""), "{ack}");
        Ok(())
    })
}

fn retry(what: &str, mut attempt: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = attempt() {
        if Instant::now() > deadline {
            return Err(error.context(format!("waited {PATIENCE:?} until {what}")));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn write_certificates(dir: &Path) -> anyhow::Result<()> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "benchmark CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    std::fs::write(dir.join("ca.pem"), ca.pem())?;
    for site in ["east", "west"] {
        // Levee checks the site's name, and nats-server the address that it dialed.
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([site, FAR].map(str::to_owned))?.signed_by(&key, &ca)?;
        std::fs::write(dir.join(format!("{site}.pem")), certificate.pem())?;
        std::fs::write(dir.join(format!("{site}.key")), key.serialize_pem())?;
    }
    Ok(())
}
