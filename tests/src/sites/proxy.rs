//! A UDP proxy that cuts, delays, drops, duplicates and reorders the datagrams between two sites.
//!
//! Each forwarded address has a thread of its own, so a test that blocks its runtime does not stall the link.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The largest UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// How many datagrams may be delayed at once. Further ones are dropped, as by a router.
const QUEUE_MAX: usize = 16_384;
/// How long a reordered datagram is held back, at most.
const REORDER_DELAY_MAX: Duration = Duration::from_millis(20);

/// What the proxy does to each datagram, in both directions. The default is a perfect network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The one-way delay.
    pub delay: Duration,
    /// The probability that a datagram is dropped.
    pub loss: f64,
    /// The probability that a datagram is delivered twice.
    pub duplication: f64,
    /// The probability that a datagram is held back, so that later ones overtake it.
    pub reordering: f64,
}

/// The network between two sites. Dropping it ends its threads.
#[derive(Debug, Default)]
pub struct Proxy {
    network: watch::Sender<Network>,
    forwarded_bytes: Arc<AtomicU64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Network {
    faults: Faults,
    is_cut: bool,
}

impl Proxy {
    /// Opens a loopback port that leads to `target`, and returns its address.
    ///
    /// # Errors
    /// When the port can not be opened.
    pub fn forward(&self, target: SocketAddr) -> Result<SocketAddr> {
        let front = bind()?;
        let address = front.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let relay = Relay {
            target,
            network: self.network.subscribe(),
            forwarded_bytes: Arc::clone(&self.forwarded_bytes),
            random: rand::make_rng(),
            queue: BTreeMap::new(),
            queued: 0,
        };
        std::thread::spawn(move || {
            if let Err(error) = runtime.block_on(relay.run(front)) {
                eprintln!("the proxy to {target} failed: {error:#}");
            }
        });
        Ok(address)
    }

    /// Drops every datagram, including the delayed ones, until [`heal`](Self::heal).
    pub fn cut(&self) {
        self.network.send_modify(|network| network.is_cut = true);
    }

    /// Ends a cut. The [`Faults`] stay.
    pub fn heal(&self) {
        self.network.send_modify(|network| network.is_cut = false);
    }

    /// Applies `faults` from now on.
    pub fn set(&self, faults: Faults) {
        self.network.send_modify(|network| network.faults = faults);
    }

    /// The UDP payload bytes delivered so far, in both directions together.
    #[must_use]
    pub fn forwarded_bytes(&self) -> u64 {
        self.forwarded_bytes.load(Ordering::Relaxed)
    }
}

/// Relays between the dialers of one port and its target. Like a NAT, it gives each dialer its own outgoing
/// socket.
struct Relay {
    target: SocketAddr,
    network: watch::Receiver<Network>,
    forwarded_bytes: Arc<AtomicU64>,
    random: StdRng,
    /// By delivery time, then by arrival.
    queue: BTreeMap<(Instant, u64), Datagram>,
    queued: u64,
}

#[derive(Clone)]
struct Datagram {
    through: Arc<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Relay {
    async fn run(mut self, front: std::net::UdpSocket) -> Result<()> {
        let front = Arc::new(UdpSocket::from_std(front)?);
        let mut outgoing: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
        let (respond, mut responses) = mpsc::channel(1024);
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let due = self.queue.first_key_value().map(|((due, _), _)| *due);
            tokio::select! {
                received = front.recv_from(&mut buffer) => {
                    let (length, dialer) = received?;
                    let through = match outgoing.get(&dialer) {
                        Some(socket) => Arc::clone(socket),
                        None => {
                            let socket = Arc::new(UdpSocket::from_std(bind()?)?);
                            let back = Datagram { through: Arc::clone(&front), to: dialer, bytes: Vec::new() };
                            tokio::spawn(receive_responses(Arc::clone(&socket), back, respond.clone()));
                            outgoing.insert(dialer, Arc::clone(&socket));
                            socket
                        }
                    };
                    self.enqueue(Datagram { through, to: self.target, bytes: buffer[..length].to_vec() });
                }
                Some(response) = responses.recv() => self.enqueue(response),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                changed = self.network.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                }
            }
            self.deliver_due().await;
        }
    }

    fn enqueue(&mut self, datagram: Datagram) {
        let faults = self.network.borrow().faults;
        if self.queue.len() >= QUEUE_MAX || self.random.random_bool(faults.loss) {
            return;
        }
        let copies = 1 + usize::from(self.random.random_bool(faults.duplication));
        for datagram in std::iter::repeat_n(datagram, copies) {
            let mut due = Instant::now() + faults.delay;
            if self.random.random_bool(faults.reordering) {
                due += REORDER_DELAY_MAX.mul_f64(self.random.random());
            }
            self.queued += 1;
            self.queue.insert((due, self.queued), datagram);
        }
    }

    async fn deliver_due(&mut self) {
        if self.network.borrow().is_cut {
            self.queue.clear();
        }
        let now = Instant::now();
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= now) {
            let datagram = entry.remove();
            // A failed send is one more lost datagram.
            if let Ok(sent) = datagram.through.send_to(&datagram.bytes, datagram.to).await {
                self.forwarded_bytes.fetch_add(sent as u64, Ordering::Relaxed);
            }
        }
    }
}

/// Passes on what the target sends to one dialer's socket, addressed like `back`.
async fn receive_responses(socket: Arc<UdpSocket>, back: Datagram, respond: mpsc::Sender<Datagram>) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    while let Ok(length) = socket.recv(&mut buffer).await {
        if respond.send(Datagram { bytes: buffer[..length].to_vec(), ..back.clone() }).await.is_err() {
            return;
        }
    }
}

fn bind() -> Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).context("open a UDP port")?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
