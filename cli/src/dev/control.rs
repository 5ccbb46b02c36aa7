//! `levee dev kill | start | status`: requests to a running `levee dev`, over a Unix socket in its directory.
//!
//! The running process signals and starts the nodes itself, so no stale pid is ever signalled and a restarted node logs and stops
//! with the others. A connection carries one JSON request and one JSON response.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::ports::Ports;
use super::{READY_WITHIN, is_healthy};
use crate::table::print_json;

const MESSAGE_BYTES_MAX: u64 = 64 << 10;
/// The running process copies no logs while it waits for a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to the running `levee dev`. It is served once that has printed its servers.
#[derive(Clone, Debug, Deserialize, Serialize, clap::Subcommand)]
pub(super) enum Request {
    /// Kill servers of the running `levee dev` with SIGKILL. They stay down until `levee dev start`.
    Kill {
        /// Sites or servers, such as `east`, `west-2` or `n1`.
        #[arg(required = true, value_name = "SITE_OR_SERVER")]
        targets: Vec<String>,
    },
    /// Start servers again, and wait until they are healthy.
    Start {
        /// Sites or servers, such as `east`, `west-2` or `n1`.
        #[arg(required = true, value_name = "SITE_OR_SERVER")]
        targets: Vec<String>,
    },
    /// List the servers of the running `levee dev`.
    Status {
        /// Print JSON.
        #[arg(long)]
        #[serde(skip)]
        json: bool,
    },
}

/// All nodes after the request, or why it failed.
pub(super) type Response = Result<Vec<NodeStatus>, String>;

/// One node in a response.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct NodeStatus {
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) ports: Ports,
    /// `None` while it is down.
    pub(super) pid: Option<u32>,
}

impl NodeStatus {
    pub(super) fn is_among(&self, targets: &[String]) -> bool {
        targets.contains(&self.name) || targets.contains(&self.cluster)
    }
}

impl std::fmt::Display for NodeStatus {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, ports: Ports { client, http, cluster, gateway, .. }, .. } = self;
        write!(
            out,
            "{name}  nats://127.0.0.1:{client}  events http://127.0.0.1:{gateway}  monitoring http://127.0.0.1:{http}  cluster port {cluster}  "
        )?;
        match self.pid {
            Some(pid) => write!(out, "pid {pid}"),
            None => write!(out, "down"),
        }
    }
}

impl Request {
    /// Sends the request to the `levee dev` that runs in `dir`, and prints the nodes that it concerns.
    pub(super) async fn perform(self, dir: &Path) -> anyhow::Result<()> {
        let mut nodes = self.send(dir).await?;
        if let Self::Start { targets } = &self {
            let healthy = timeout(READY_WITHIN, wait_until_healthy(dir, targets)).await;
            nodes = healthy.map_err(|_| anyhow!("the servers were not healthy after {READY_WITHIN:?}"))??;
        }
        if let Self::Kill { targets } | Self::Start { targets } = &self {
            nodes.retain(|node| node.is_among(targets));
        }
        if matches!(self, Self::Status { json: true }) {
            return Ok(print_json(&serde_json::json!({ "servers": nodes }))?);
        }
        for node in nodes {
            println!("{node}");
        }
        Ok(())
    }

    async fn send(&self, dir: &Path) -> anyhow::Result<Vec<NodeStatus>> {
        let connect = async { UnixStream::connect(Address::of(dir)?.path()).await };
        let mut stream = connect.await.with_context(|| {
            format!(
                "no `levee dev` is running in {}; run this command where it was started, or pass its --dir",
                dir.display()
            )
        })?;
        write(&mut stream, self).await?;
        let response: Response = read(&mut stream).await.context("`levee dev` exited without a response")?;
        response.map_err(anyhow::Error::msg)
    }
}

/// A node of a cluster without a quorum can't become healthy, so it is not waited for.
async fn wait_until_healthy(dir: &Path, targets: &[String]) -> anyhow::Result<Vec<NodeStatus>> {
    loop {
        let nodes = Request::Status { json: false }.send(dir).await?;
        let mut is_ready = true;
        for node in nodes.iter().filter(|node| node.is_among(targets)) {
            ensure!(node.pid.is_some(), "server {} exited; the output of `levee dev` says why", node.name);
            let peers = || nodes.iter().filter(|peer| peer.cluster == node.cluster);
            let has_quorum = 2 * peers().filter(|peer| peer.pid.is_some()).count() > peers().count();
            is_ready &= !has_quorum || is_healthy(node.ports.http).await.unwrap_or(false);
        }
        if is_ready {
            return Ok(nodes);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The listening side. Dropping it removes the socket.
pub(super) struct Control {
    address: Address,
    /// `None` on a file system without sockets.
    listener: Option<UnixListener>,
}

impl Control {
    /// Fails if another `levee dev` runs in `dir`.
    pub(super) async fn listen(dir: &Path) -> anyhow::Result<Self> {
        let address = std::fs::create_dir_all(dir).and_then(|()| Address::of(dir));
        let address = address.with_context(|| format!("can not create {}", dir.display()))?;
        if UnixStream::connect(address.path()).await.is_ok() {
            bail!("another `levee dev` is running in {}; stop it, or choose another --dir", dir.display());
        }
        // A process that was killed leaves its socket behind.
        let _ = std::fs::remove_file(address.path());
        let listener = UnixListener::bind(address.path()).inspect_err(|error| {
            eprintln!("levee dev: kill, start and status will not work: no control socket: {error}")
        });
        Ok(Self { address, listener: listener.ok() })
    }

    /// The next connection. Cancel safe.
    pub(super) async fn accept(&self) -> std::io::Result<Caller> {
        match &self.listener {
            Some(listener) => Ok(Caller(listener.accept().await?.0)),
            None => std::future::pending().await,
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.address.path());
    }
}

/// A connection from another `levee dev` command.
pub(super) struct Caller(UnixStream);

impl Caller {
    /// `None` if it sends no valid request in time.
    pub(super) async fn request(&mut self) -> Option<Request> {
        timeout(REQUEST_TIMEOUT, read(&mut self.0)).await.ok()?.ok()
    }

    pub(super) async fn respond(mut self, response: &Response) {
        // The caller may have been interrupted.
        let _ = write(&mut self.0, response).await;
    }
}

/// The socket's path by way of the open directory, because a socket address holds only 108 bytes.
struct Address(File);

impl Address {
    fn of(dir: &Path) -> std::io::Result<Self> {
        File::open(dir).map(Self)
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}/control.sock", self.0.as_raw_fd()).into()
    }
}

async fn write(stream: &mut UnixStream, message: &impl Serialize) -> anyhow::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    Ok(stream.shutdown().await?)
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> anyhow::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
