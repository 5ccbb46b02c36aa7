//! A TCP proxy in front of the shared S3 server, so that one test's outage does not affect the others.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// What happens to open and new connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Mode {
    Forwarding,
    /// They are closed.
    Refusing,
    /// They stay open, and no byte moves.
    Stalled,
}

/// Runs on a thread of its own until it is dropped.
#[derive(Debug)]
pub(super) struct Proxy {
    address: SocketAddr,
    mode: watch::Sender<Mode>,
}

impl Proxy {
    pub(super) fn to(target: SocketAddr) -> Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (address, (mode, watched)) = (listener.local_addr()?, watch::channel(Mode::Forwarding));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            if let Err(error) = runtime.block_on(accept(listener, target, watched)) {
                eprintln!("the proxy to {target} failed: {error:#}");
            }
        });
        Ok(Self { address, mode })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }
}

async fn accept(
    listener: std::net::TcpListener,
    target: SocketAddr,
    mut mode: watch::Receiver<Mode>,
) -> Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(forward(accepted?.0, target, mode.clone()))),
            changed = mode.changed() => if changed.is_err() {
                return Ok(());
            },
        }
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr, mut mode: watch::Receiver<Mode>) -> Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut copy =
        std::pin::pin!(tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, 1 << 18, 1 << 18));
    loop {
        let current = *mode.borrow_and_update();
        if current == Mode::Refusing {
            return Ok(());
        }
        tokio::select! {
            biased;
            changed = mode.changed() => changed?,
            _ = &mut copy, if current == Mode::Forwarding => return Ok(()),
        }
    }
}
