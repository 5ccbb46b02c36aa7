//! A delay line for IP packets, which treats TCP and UDP alike.
//!
//! A TUN device has the address [`NEAR`]. The line reads each packet sent to [`FAR`], swaps its two addresses and writes it
//! back after the delay. A server that listens on `NEAR` is therefore reached at `FAR`, one delay away in each direction.
//! The line keeps the order of packets and does not limit bandwidth.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use levee_tests::tun;

use super::packet;
use crate::messages::mix;
use crate::pace;

/// The address to listen on.
pub const NEAR: &str = "10.77.0.1";
/// The address to dial.
pub const FAR: &str = "10.77.0.2";

const DEVICE: &str = "line";
/// Set for the process that runs in the new network namespace.
const ISOLATED: &str = "LEVEE_BENCH_ISOLATED";
/// Packets in the device's queue, and packets being delayed. Overflow shows in [`unintended_drops`].
const QUEUE_PACKETS: usize = 32_000;
/// How often the line reads and writes, and so the precision of the delay.
const TICK: Duration = Duration::from_micros(250);

/// Replaces this process by a copy in a new network namespace. In that copy it returns at once.
pub fn isolate() -> anyhow::Result<()> {
    if std::env::var_os(ISOLATED).is_some() {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--net", "--"]).arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    // Without CARGO, the copy does not build the server again.
    Err(command.env(ISOLATED, "1").env_remove("CARGO").exec()).context("can not run unshare (util-linux)")
}

/// The running line. Its thread ends with the process.
pub struct Line {
    shared: Arc<Shared>,
    round_trip: Duration,
}

#[derive(Default)]
struct Shared {
    /// A segment is lost if a random `u64` is below this.
    loss_threshold: AtomicU64,
    delivered_bytes: AtomicU64,
}

impl Line {
    /// Sets up the namespace of [`isolate`] and starts a line without loss. TCP uses the named congestion control.
    pub fn start(round_trip: Duration, tcp_congestion: &str) -> anyhow::Result<Self> {
        ensure!(std::env::var_os(ISOLATED).is_some(), "the line needs a network namespace of its own");
        let device = tun::open(DEVICE)?;
        ip("link set lo up")?;
        ip(&format!("address add {NEAR} peer {FAR} dev {DEVICE}"))?;
        ip(&format!("link set {DEVICE} mtu 1500 txqueuelen {QUEUE_PACKETS} up"))?;
        ip(&format!("route replace {FAR} dev {DEVICE} congctl {tcp_congestion}"))?;
        // Otherwise a TCP connection would start with what an earlier run learned about the path.
        std::fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1").context("tcp_no_metrics_save")?;

        let shared = Arc::new(Shared::default());
        let for_relay = Arc::clone(&shared);
        std::thread::spawn(move || {
            if let Err(error) = relay(device, round_trip / 2, &for_relay) {
                eprintln!("the line failed: {error}");
            }
        });
        Ok(Self { shared, round_trip })
    }

    /// Drops this percentage of the segments in each direction, independently of each other.
    pub fn set_loss(&self, percent: f64) {
        self.shared.loss_threshold.store((percent / 100.0 * u64::MAX as f64) as u64, Ordering::Relaxed);
    }

    /// The configured round-trip time.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// The bytes delivered so far in both directions.
    #[must_use]
    pub fn delivered_bytes(&self) -> u64 {
        self.shared.delivered_bytes.load(Ordering::Relaxed)
    }
}

/// Packets that the kernel dropped in this namespace because a queue was full.
#[derive(Clone, Copy, Debug)]
pub struct Drops {
    /// The line did not read fast enough.
    pub line: u64,
    /// A server did not read its UDP socket fast enough.
    pub udp_sockets: u64,
}

/// The drops so far.
pub fn unintended_drops() -> anyhow::Result<Drops> {
    let field = |file: &str, prefix: &str, index: usize| -> anyhow::Result<u64> {
        let text = std::fs::read_to_string(file)?;
        let mut lines = text.lines().filter_map(|line| line.trim_start().strip_prefix(prefix));
        let number = lines.find_map(|line| line.split_whitespace().nth(index)?.parse().ok());
        number.with_context(|| format!("{file} has no {prefix}"))
    };
    Ok(Drops {
        line: field("/proc/self/net/dev", &format!("{DEVICE}:"), 11)?,
        udp_sockets: field("/proc/self/net/snmp", "Udp:", 4)?,
    })
}

/// Moves packets in batches, once per [`TICK`]: a wake-up for each packet would cost more than the copying.
fn relay(mut device: File, delay: Duration, shared: &Shared) -> std::io::Result<()> {
    pace::sleep_exactly();
    // A network does not wait for the servers' CPU. Without the privilege, the line shows more jitter.
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -10);
    // On average a packet waits half a tick to be read, and half a tick to be written.
    let delay = delay.saturating_sub(TICK);
    let mut buffer = vec![0; 1 << 17];
    let mut queue: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut segments = 0;
    loop {
        let threshold = shared.loss_threshold.load(Ordering::Relaxed);
        while queue.len() < QUEUE_PACKETS {
            let length = match device.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                read => read?,
            };
            if packet::reflect(&mut buffer[..length]) {
                let due = Instant::now() + delay;
                let is_lost = || {
                    segments += 1;
                    mix(segments) < threshold
                };
                packet::surviving(&buffer[..length], is_lost, |part| queue.push_back((due, part)));
            }
        }
        let now = Instant::now();
        let due = queue.partition_point(|(due, _)| *due <= now);
        for (_, packet) in queue.drain(..due) {
            device.write_all(&packet)?;
            shared.delivered_bytes.fetch_add(packet.len() as u64, Ordering::Relaxed);
        }
        std::thread::sleep(TICK.saturating_sub(now.elapsed()));
    }
}

fn ip(arguments: &str) -> anyhow::Result<()> {
    let output =
        Command::new("ip").args(arguments.split(' ')).output().context("can not run ip (iproute2)")?;
    ensure!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
