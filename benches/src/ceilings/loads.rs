//! The loads, and a client that runs them on one thread, which leaves most of two cores to the servers.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::load::many_streams;
use crate::messages::{Messages, Subjects};
use crate::pace::WRITE_BYTES;
use crate::servers::Servers;
use crate::setup;

/// Streams with a replica on each server, and with one publisher each at their leader.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The name on the command line.
    pub name: &'static str,
    /// The number of servers.
    pub servers: usize,
    /// The number of streams.
    pub streams: u64,
    /// The unacknowledged messages of a publisher.
    pub window: u64,
    /// Body bytes.
    pub payload_bytes: usize,
}

/// All loads.
pub const LOADS: &[Load] = &[
    Load { name: "r1-128", servers: 1, streams: 24, window: 1000, payload_bytes: 128 },
    Load { name: "r1-1k", servers: 1, streams: 24, window: 500, payload_bytes: 1 << 10 },
    Load { name: "r1-16k", servers: 1, streams: 24, window: 64, payload_bytes: 16 << 10 },
    Load { name: "r1-waiting", servers: 1, streams: 300, window: 1, payload_bytes: 512 },
    Load { name: "r3-128", servers: 3, streams: 24, window: 1000, payload_bytes: 128 },
    Load { name: "r3-1k", servers: 3, streams: 24, window: 500, payload_bytes: 1 << 10 },
    Load { name: "r3-16k", servers: 3, streams: 24, window: 64, payload_bytes: 16 << 10 },
    Load { name: "r3-waiting", servers: 3, streams: 300, window: 1, payload_bytes: 512 },
];

/// The time for new routes, and then for the leaders of new streams, to settle.
const SETTLING: Duration = Duration::from_secs(1);
const LONE_PUBLISHING: Duration = Duration::from_millis(300);
const READ_BYTES: usize = 64 << 10;

/// The running publishers of a load.
pub(super) struct Publishers {
    tasks: JoinSet<anyhow::Result<()>>,
    counts: Arc<Counts>,
    pub(super) runtime: Runtime,
}

#[derive(Default)]
struct Counts {
    acknowledged: AtomicU64,
    refused: AtomicU64,
}

impl Publishers {
    /// Creates the streams, and publishes until [`Self::stop`].
    pub(super) fn start(servers: &Servers, load: Load) -> anyhow::Result<Self> {
        std::thread::sleep(SETTLING);
        // nats-server loses requests while it replaces duplicate routes. Creating a stream again does no harm.
        let create = || many_streams::create(servers, load.streams);
        create().or_else(|_| create()).context("can not create the streams")?;
        std::thread::sleep(SETTLING);
        let leader = |stream| match load.servers {
            1 => Ok(servers.address(0)),
            _ => setup::leader(servers, &many_streams::name(stream)),
        };
        let leaders = (0..load.streams).map(leader).collect::<anyhow::Result<Vec<_>>>()?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        // Levee judges its disk by small syncs, which take long while its workers crowd a few cores.
        let lone =
            publish(leaders[0].to_owned(), 0, Load { window: 1, payload_bytes: 1, ..load }, Arc::default());
        runtime.block_on(async { tokio::time::timeout(LONE_PUBLISHING, lone).await }).unwrap_or(Ok(()))?;
        let (mut tasks, counts) = (JoinSet::new(), Arc::<Counts>::default());
        for (stream, address) in (0..).zip(leaders) {
            tasks.spawn_on(publish(address.to_owned(), stream, load, Arc::clone(&counts)), runtime.handle());
        }
        Ok(Self { tasks, counts, runtime })
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.counts.acknowledged.load(Ordering::Relaxed)
    }

    pub(super) fn refused(&self) -> u64 {
        self.counts.refused.load(Ordering::Relaxed)
    }

    /// Fails if a publisher has failed, because the load was then lighter than it should be.
    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        self.tasks.try_join_next().map_or(Ok(()), |ended| ended?)
    }
}

async fn publish(address: String, stream: u64, load: Load, counts: Arc<Counts>) -> anyhow::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut text = Messages { subjects: Subjects::Stream(stream), ..Messages::plain(load.payload_bytes, "") };
    let connect = r#"CONNECT {"verbose":false,"headers":true,"no_responders":true,"protocol":1}"#;
    let mut unsent = format!("{connect}\r\nSUB _INBOX.{stream}.* 1\r\n").into_bytes();
    let mut unread = BytesMut::new();
    let (mut sent, mut answered) = (0, 0);
    loop {
        while sent - answered < load.window && unsent.len() < WRITE_BYTES {
            // Client libraries give each message its own reply subject, which no cache of routes has seen.
            text.reply.clear();
            write!(text.reply, "_INBOX.{stream}.{sent}")?;
            text.append(&mut unsent, sent, None);
            sent += 1;
        }
        socket.write_all(&unsent).await?;
        unsent.clear();
        if sent - answered < load.window {
            continue;
        }
        unread.reserve(READ_BYTES);
        ensure!(socket.read_buf(&mut unread).await? > 0, "the server closed a publisher's connection");
        // No response has binary data, so its lines suffice to tell what it is.
        while let Some(end) = memchr::memchr(b'\n', &unread) {
            let line = &unread[..end];
            if line.starts_with(b"{\"stream\"") {
                counts.acknowledged.fetch_add(1, Ordering::Relaxed);
                answered += 1;
            } else if line.starts_with(b"{") || line.starts_with(b"NATS/1.0 ") {
                counts.refused.fetch_add(1, Ordering::Relaxed);
                answered += 1;
            } else if line.starts_with(b"PING") {
                unsent.extend_from_slice(b"PONG\r\n");
            } else if line.starts_with(b"-ERR") {
                bail!("the server says {}", String::from_utf8_lossy(line));
            }
            unread.advance(end + 1);
        }
    }
}
