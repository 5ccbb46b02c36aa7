//! What the line does without any server: its round-trip time, its loss and the rate of plain TCP.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::line::{FAR, Line, NEAR};
use crate::pace::{self, Pace};

/// Datagrams of a probe, and how many of them are sent per second.
const PROBES: u64 = 10_000;
const PROBE_RATE: f64 = 10_000.0;

/// What a stream of small datagrams saw, in one direction.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// The median delay.
    pub delay_p50_ms: f64,
    /// The 99th percentile of the delay.
    pub delay_p99_ms: f64,
    /// The share that did not arrive.
    pub loss_percent: f64,
}

/// Sends datagrams through the line. Fails if they arrive out of order.
pub fn probe(line: &Line) -> anyhow::Result<Probe> {
    let (sender, receiver) = (UdpSocket::bind((NEAR, 0))?, UdpSocket::bind((NEAR, 0))?);
    sender.connect((FAR, receiver.local_addr()?.port()))?;
    receiver.set_read_timeout(Some(line.round_trip() + Duration::from_millis(300)))?;
    let pace = Pace::start(PROBE_RATE);
    let sending = std::thread::spawn(move || {
        (0..PROBES).try_for_each(|n| {
            let _due = pace.wait_for(n);
            sender.send(&pace.since_ns(0).to_le_bytes()).map(drop)
        })
    });
    let (mut delays, mut stamp, mut previous_ns) = (pace::histogram(), [0; 8], 0);
    while receiver.recv(&mut stamp).is_ok() {
        let sent_ns = u64::from_le_bytes(stamp);
        ensure!(sent_ns >= previous_ns, "the line reordered datagrams");
        previous_ns = sent_ns;
        pace.record(&mut delays, sent_ns);
    }
    sending.join().map_err(|_| anyhow::anyhow!("the sender panicked"))??;
    Ok(Probe {
        delay_p50_ms: delays.value_at_quantile(0.5) as f64 / 1e6,
        delay_p99_ms: delays.value_at_quantile(0.99) as f64 / 1e6,
        loss_percent: (PROBES - delays.len()) as f64 * 100.0 / PROBES as f64,
    })
}

/// The MB/s of TCP connections that send as fast as they can, over `lasting` after a ramp-up of the same length.
pub fn tcp_rate(connections: usize, lasting: Duration) -> anyhow::Result<f64> {
    let listener = TcpListener::bind((NEAR, 0))?;
    let port = listener.local_addr()?.port();
    let dialing: Vec<_> =
        (0..connections).map(|_| std::thread::spawn(move || TcpStream::connect((FAR, port)))).collect();
    let mut senders = Vec::new();
    for thread in dialing {
        senders.push(thread.join().map_err(|_| anyhow::anyhow!("a dialer panicked"))??);
    }
    let received = Arc::new(AtomicU64::new(0));
    let end = Instant::now() + 2 * lasting;
    let mut receivers = Vec::new();
    for mut sender in senders {
        let (mut receiver, received) = (listener.accept()?.0, Arc::clone(&received));
        // The receiver closes with unread data, which resets the connection and ends the sender.
        std::thread::spawn(move || {
            let block = vec![0; 1 << 18];
            while sender.write_all(&block).is_ok() {}
        });
        receivers.push(std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 18];
            while let (Ok(length @ 1..), true) = (receiver.read(&mut buffer), Instant::now() < end) {
                received.fetch_add(length as u64, Ordering::Relaxed);
            }
        }));
    }
    std::thread::sleep(lasting);
    let (before, begin) = (received.load(Ordering::Relaxed), Instant::now());
    for receiver in receivers {
        receiver.join().map_err(|_| anyhow::anyhow!("a receiver panicked"))?;
    }
    Ok((received.load(Ordering::Relaxed) - before) as f64 / 1e6 / (end - begin).as_secs_f64())
}
