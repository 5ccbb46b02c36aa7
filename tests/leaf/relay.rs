//! A TCP relay to a hub's leaf ports, which loses what is in flight when it is cut.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) struct Relay {
    /// One for each target.
    pub(crate) urls: Vec<String>,
    state: Arc<State>,
    _listeners: JoinSet<()>,
}

struct State {
    /// The bytes that may still pass.
    budget: AtomicU64,
    is_cut: watch::Sender<bool>,
    /// See [`Relay::limit_uplink`].
    uplink: watch::Sender<Option<u32>>,
}

impl Relay {
    pub(crate) async fn to(targets: Vec<String>) -> Result<Self> {
        let state = Arc::new(State {
            budget: AtomicU64::new(u64::MAX),
            is_cut: watch::Sender::new(false),
            uplink: watch::Sender::new(None),
        });
        let (mut urls, mut listeners) = (Vec::new(), JoinSet::new());
        for target in targets {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            urls.push(format!("nats://{}", listener.local_addr()?));
            let state = Arc::clone(&state);
            listeners.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((near, _)) = listener.accept().await {
                    connections.spawn(Arc::clone(&state).relay(near, target.clone()));
                }
            });
        }
        Ok(Self { urls, state, _listeners: listeners })
    }

    /// Closes all connections, and refuses new ones, once this many more bytes have passed.
    pub(crate) fn cut_after(&self, bytes: u64) {
        self.state.budget.store(bytes, Ordering::SeqCst);
    }

    /// Limits each connection's bytes per second towards the hub. At 0 they wait.
    pub(crate) fn limit_uplink(&self, rate: Option<u32>) {
        self.state.uplink.send_replace(rate);
    }

    pub(crate) fn is_cut(&self) -> bool {
        *self.state.is_cut.borrow()
    }

    pub(crate) fn heal(&self) {
        self.cut_after(u64::MAX);
        self.state.is_cut.send_replace(false);
    }
}

impl State {
    async fn relay(self: Arc<Self>, mut near: TcpStream, target: String) {
        let Ok(mut far) = TcpStream::connect(target).await else { return };
        let ((from_near, to_near), (from_far, to_far)) = (near.split(), far.split());
        let mut is_cut = self.is_cut.subscribe();
        tokio::select! {
            biased;
            _ = async { is_cut.wait_for(|is_cut| *is_cut).await.is_ok() } => {}
            () = self.copy(from_near, to_far, true) => {}
            () = self.copy(from_far, to_near, false) => {}
        }
    }

    async fn pace(&self, bytes: usize) {
        let mut uplink = self.uplink.subscribe();
        let rate = uplink.wait_for(|rate| *rate != Some(0)).await.ok().and_then(|rate| *rate);
        if let Some(rate) = rate {
            tokio::time::sleep(Duration::from_secs(bytes as u64) / rate).await;
        }
    }

    async fn copy(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, is_uplink: bool) {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            if is_uplink {
                self.pace(count).await;
            }
            let spend = |left: u64| left.checked_sub(count as u64);
            if self.budget.try_update(Ordering::SeqCst, Ordering::SeqCst, spend).is_err() {
                self.is_cut.send_replace(true);
                return;
            }
            if to.write_all(&buffer[..count]).await.is_err() {
                return;
            }
        }
    }
}
