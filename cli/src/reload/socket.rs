//! The socket between `levee reload` and a server. A connection is the request. After a successful reload, the command
//! replies with its own values of the variables that the server has used.
//!
//! It is an abstract Unix socket, which needs no writable directory and ends with its process. Such a socket has no
//! permissions, so each side checks the other's credentials.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, geteuid, getpid};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::inputs::{self, Variables};

const MESSAGE_BYTES_MAX: u64 = 16 << 20;
/// The server handles no signal while it responds.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// The response. The command may be of a later release than the server, so the names are a format.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Reloaded { variables: Variables, warnings: Vec<String> },
    Failed { cause: String },
}

/// The server's end.
pub(crate) struct ReloadSocket(Option<UnixListener>);

impl ReloadSocket {
    /// A server also runs where it may not have the socket.
    pub(crate) fn open() -> Self {
        let listener = UnixListener::bind(address(getpid()));
        Self(
            listener
                .inspect_err(|error| tracing::warn!("`levee reload` will not get outcomes: {error}"))
                .ok(),
        )
    }

    /// Waits for a request of a user who could also send a signal. Cancel safe.
    pub(crate) async fn requested(&self) -> Requester {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            if stream.peer_cred().is_ok_and(|peer| [0, geteuid().as_raw()].contains(&peer.uid())) {
                return Requester(stream);
            }
        }
    }
}

/// A waiting `levee reload`.
pub(crate) struct Requester(UnixStream);

impl Requester {
    /// Returns the command's values of the variables. There are none if it was interrupted.
    pub(crate) async fn respond(mut self, outcome: &Outcome) -> Variables {
        let (response, mut reply) = (serde_json::to_vec(outcome).expect("plain data encodes"), Vec::new());
        let exchange = async {
            self.0.write_all(&response).await?;
            self.0.shutdown().await?;
            (&mut self.0).take(MESSAGE_BYTES_MAX).read_to_end(&mut reply).await
        };
        // A failed exchange leaves no valid reply.
        let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await;
        serde_json::from_slice(&reply).unwrap_or_default()
    }
}

/// Requests a reload. `None` if that process has no such socket.
pub(super) async fn request(pid: Pid) -> anyhow::Result<Option<Outcome>> {
    let Ok(mut stream) = UnixStream::connect(address(pid)).await else { return Ok(None) };
    if stream.peer_cred()?.pid() != Some(pid.as_raw_nonzero().get()) {
        return Ok(None);
    }
    let mut response = Vec::new();
    (&mut stream)
        .take(MESSAGE_BYTES_MAX)
        .read_to_end(&mut response)
        .await
        .context("the server has stopped")?;
    let outcome = serde_json::from_slice::<Outcome>(&response).ok();
    if let Some(Outcome::Reloaded { variables, .. }) = &outcome {
        // The reload is done, even if the server has stopped waiting for this.
        let _ = stream.write_all(&serde_json::to_vec(&inputs::own_values(variables))?).await;
    }
    outcome.map(Some).context("the server gave no response; run this as its user, or as root")
}

/// Containers that share a network can have the same process id.
fn address(pid: Pid) -> String {
    let namespace = std::fs::metadata("/proc/self/ns/pid").map_or(0, |file| file.ino());
    format!("\0levee/reload/{namespace}/{}", pid.as_raw_nonzero())
}
