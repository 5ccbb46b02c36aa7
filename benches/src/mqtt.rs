//! MQTT 3.1.1 workloads, with a client that speaks just enough of the protocol.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::pace::Lasting;
use crate::servers::{self, Binaries, Servers, Side, Site};

/// The size of each message's payload.
pub const PAYLOAD_BYTES: usize = 128;
/// The messages of one write of the QoS 0 publisher, and how far it may be ahead of its subscriber.
const BATCH: u32 = 512;
const AHEAD_MAX: usize = 32 << 10;
/// Clients that connect at the same time.
const CONNECTING_MAX: usize = 100;

/// Fresh servers with MQTT ports.
pub struct Testbed {
    addresses: Vec<String>,
    /// The server processes.
    pub servers: Servers,
}

impl Testbed {
    /// Starts `nodes` servers.
    pub fn start(binaries: &Binaries, side: Side, nodes: usize, scratch: &Path) -> anyhow::Result<Self> {
        let addresses: Vec<_> =
            servers::free_ports(nodes)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let options =
            |node: usize| format!("mqtt {{ listen: '{}', stream_replicas: {nodes} }}", addresses[node]);
        let servers = Servers::start_site(
            binaries,
            side,
            nodes,
            scratch,
            Some(Site { name: "mqtt", options: &options }),
        )?;
        Ok(Self { addresses, servers })
    }

    /// Messages per second that one subscriber gets from one publisher with QoS 0.
    pub async fn qos0(&self, lasting: Lasting) -> anyhow::Result<f64> {
        let mut subscriber = Client::connect(&self.addresses[0], "subscriber").await?;
        subscriber.subscribe("bench/data", 0).await?;
        let mut publisher = Client::connect(&self.addresses[0], "publisher").await?;
        let (received, credit) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(AHEAD_MAX)));
        let (counted, returned, mut tasks) = (Arc::clone(&received), Arc::clone(&credit), JoinSet::new());
        tasks.spawn(async move {
            let batch = publish("bench/data", 0).repeat(BATCH as usize);
            loop {
                credit.acquire_many(BATCH).await?.forget();
                publisher.socket.write_all(&batch).await?;
            }
        });
        tasks.spawn(async move {
            loop {
                let count = subscriber.read(|_| {}).await?;
                counted.fetch_add(count as u64, Ordering::Relaxed);
                returned.add_permits(count);
            }
        });
        rate(tasks, &received, lasting).await
    }

    /// Messages per second that `pairs` subscribers get with QoS 1, each from a publisher that waits for every PUBACK.
    pub async fn qos1(&self, pairs: usize, lasting: Lasting) -> anyhow::Result<f64> {
        let (received, mut tasks, mut clients) = (Arc::new(AtomicU64::new(0)), JoinSet::new(), Vec::new());
        for (pair, address) in self.addresses.iter().cycle().take(pairs).enumerate() {
            let topic = format!("bench/{pair}");
            let mut subscriber = Client::connect(address, &format!("subscriber-{pair}")).await?;
            subscriber.subscribe(&topic, 1).await?;
            clients.push((topic, subscriber, Client::connect(address, &format!("publisher-{pair}")).await?));
        }
        for (topic, mut subscriber, mut publisher) in clients {
            let (counted, message, id_at) = (Arc::clone(&received), publish(&topic, 1), 2 + topic.len());
            tasks.spawn(async move {
                loop {
                    publisher.socket.write_all(&message).await?;
                    publisher.read(|_| {}).await?;
                }
            });
            tasks.spawn(async move {
                let mut acks = Vec::new();
                loop {
                    acks.clear();
                    let count =
                        subscriber.read(|body| acks.extend([0x40, 2, body[id_at], body[id_at + 1]])).await?;
                    counted.fetch_add(count as u64, Ordering::Relaxed);
                    subscriber.socket.write_all(&acks).await?;
                }
            });
        }
        rate(tasks, &received, lasting).await
    }

    /// The servers' resident bytes with this many idle clients, each subscribed to a topic of its own.
    pub async fn idle(&self, count: usize, qos: u8) -> anyhow::Result<u64> {
        let (mut connecting, mut clients) = (JoinSet::new(), Vec::new());
        for number in 0..count {
            let address = self.addresses[0].clone();
            connecting.spawn(async move {
                let mut client = Client::connect(&address, &format!("device-{number}")).await?;
                client.subscribe(&format!("devices/{number}"), qos).await.map(|()| client)
            });
            if connecting.len() >= CONNECTING_MAX || number + 1 == count {
                for client in std::mem::take(&mut connecting).join_all().await {
                    clients.push(client?);
                }
            }
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        self.servers.memory()
    }
}

/// Lets the clients run, and fails if one does.
async fn rate(
    mut tasks: JoinSet<anyhow::Result<()>>,
    count: &AtomicU64,
    lasting: Lasting,
) -> anyhow::Result<f64> {
    let measure = async {
        tokio::time::sleep(lasting.warm).await;
        let before = count.load(Ordering::Relaxed);
        tokio::time::sleep(lasting.recorded).await;
        (count.load(Ordering::Relaxed) - before) as f64 / lasting.recorded.as_secs_f64()
    };
    tokio::select! {
        rate = measure => Ok(rate),
        ended = tasks.join_next() => bail!("a client has ended: {ended:?}"),
    }
}

struct Client {
    socket: TcpStream,
    input: BytesMut,
}

impl Client {
    async fn connect(address: &str, id: &str) -> anyhow::Result<Self> {
        let mut client = Self { socket: TcpStream::connect(address).await?, input: BytesMut::new() };
        client.socket.set_nodelay(true)?;
        // A clean session without a keep-alive.
        client
            .request(&packet(0x10, &[&text("MQTT"), &[4, 2, 0, 0], &text(id)]), 0)
            .await
            .context("CONNECT")?;
        Ok(client)
    }

    async fn subscribe(&mut self, filter: &str, qos: u8) -> anyhow::Result<()> {
        self.request(&packet(0x82, &[&[0, 1], &text(filter), &[qos]]), qos).await.context("SUBSCRIBE")
    }

    async fn request(&mut self, packet: &[u8], expected_code: u8) -> anyhow::Result<()> {
        self.socket.write_all(packet).await?;
        let mut code = None;
        self.read(|body| code = body.last().copied()).await?;
        ensure!(code == Some(expected_code), "the response has code {code:?}");
        Ok(())
    }

    /// Waits for at least one packet, and visits the body of each. Returns their number.
    async fn read(&mut self, mut visit: impl FnMut(&[u8])) -> anyhow::Result<usize> {
        let mut count = 0;
        while count == 0 {
            self.input.reserve(64);
            let spare = self.input.capacity() - self.input.len();
            let read = self.socket.read_buf(&mut self.input).await?;
            ensure!(read > 0, "the server closed the connection");
            // No packet here has a length of more than two bytes.
            while let Some((start, len)) = match self.input[..] {
                [_, len @ ..0x80, ..] => Some((2, usize::from(len))),
                [_, low, high, ..] => Some((3, usize::from(low & 0x7F) | (usize::from(high) << 7))),
                _ => None,
            } && let Some(body) = self.input.get(start..start + len)
            {
                visit(body);
                self.input.advance(start + len);
                count += 1;
            }
            self.input.reserve(if read == spare { (4 * read).min(256 << 10) } else { read });
        }
        Ok(count)
    }
}

fn publish(topic: &str, qos: u8) -> Vec<u8> {
    packet(0x30 | (qos << 1), &[&text(topic), if qos > 0 { &[0, 1] } else { &[] }, &[b'x'; PAYLOAD_BYTES]])
}

fn packet(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let len = body.len();
    let header =
        if len < 0x80 { vec![kind, len as u8] } else { vec![kind, len as u8 | 0x80, (len >> 7) as u8] };
    [header, body].concat()
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}
