//! Core NATS through an import, over a leaf link and over a cluster gateway, beside nats-server, as a table
//! in Markdown.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Parser;
use levee_benches::client::Client;
use levee_benches::load::core::{Shape, deliver};
use levee_benches::messages::Messages;
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::servers::{self, Binaries, Servers, Side, Site};
use levee_benches::sites::table::Table;

const SHAPE: Shape = Shape { publishers: 1, subscribers: 1, payload_bytes: 128 };
const ACCOUNTS: &str = "no_auth_user: exporter
accounts {
  EXPORTER { jetstream: enabled, users: [{ user: exporter, password: p }], exports: [{ stream: '*' }] }
  IMPORTER { users: [{ user: importer, password: p }], imports: [{ stream: { account: EXPORTER, subject: '*' } }] }
}";

/// Measures one publisher and one subscriber that are in different accounts, on the two ends of a leaf link,
/// or in two clusters of a super-cluster.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// The messages of each measurement.
    #[arg(long, default_value_t = 5_000_000)]
    messages: u64,
    /// The requests over the cluster gateway, one at a time.
    #[arg(long, default_value_t = 100_000)]
    requests: u64,
}

fn main() -> anyhow::Result<()> {
    let Options { servers, messages, requests } = Options::parse();
    let (binaries, scratch) = (servers.binaries()?, servers.scratch);
    println!("- {}\n- {}", binaries.version(Side::Levee)?, binaries.version(Side::Nats)?);
    println!("- {}, {messages} messages of {} bytes\n", process::machine(), SHAPE.payload_bytes);

    let mut table = Table::default();
    for side in [Side::Levee, Side::Nats] {
        let mut row = |name: &str, from: &Servers, subscriber: Client| -> anyhow::Result<()> {
            eprintln!("{name}: {}", side.name());
            let rate = rate(from.address(0), subscriber, messages)?;
            table.set(format!("{name}: messages/s"), side, rate, None);
            Ok(())
        };
        let server = start(&binaries, side, &scratch, "accounts", ACCOUNTS)?;
        let mut importer = Client::connect(server.address(0))?;
        importer.write(b"CONNECT {\"verbose\":false,\"user\":\"importer\",\"pass\":\"p\"}\r\n")?;
        row("stream import", &server, importer)?;
        drop(server);

        // Compression would only cost nats-server CPU time on loopback.
        let address = format!("127.0.0.1:{}", servers::free_ports(1)?[0]);
        let listens = format!("leafnodes {{ listen: '{address}', compression: off }}");
        let dials = format!("leafnodes {{ remotes: [{{ url: 'nats://{address}', compression: off }}] }}");
        let hub = start(&binaries, side, &scratch, "hub", &listens)?;
        let leaf = start(&binaries, side, &scratch, "leaf", &dials)?;
        row("leaf to hub", &leaf, Client::connect(hub.address(0))?)?;
        row("hub to leaf", &hub, Client::connect(leaf.address(0))?)?;
        drop((hub, leaf));

        let (east, west) = start_super_cluster(&binaries, side, &scratch)?;
        row("cluster gateway", &east, Client::connect(west.address(0))?)?;
        let rate = round_trips(east.address(0), west.address(0), requests)?;
        table.set("cluster gateway: request round trips/s".to_owned(), side, rate, None);
    }
    println!("{table}");
    Ok(())
}

fn start(
    binaries: &Binaries,
    side: Side,
    scratch: &Path,
    name: &str,
    options: &str,
) -> anyhow::Result<Servers> {
    Servers::start_site(binaries, side, 1, scratch, Some(Site { name, options: &|_| options.to_owned() }))
}

/// Two clusters of one server. They have no JetStream, for which nats-server would need routes.
fn start_super_cluster(
    binaries: &Binaries,
    side: Side,
    scratch: &Path,
) -> anyhow::Result<(Servers, Servers)> {
    let ports = servers::free_ports(2)?;
    let (east, west) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let list = format!("[{{ name: east, url: 'nats://{east}' }}, {{ name: west, url: 'nats://{west}' }}]");
    let start = |name: &str, address: &str| {
        let options = format!("gateway {{ name: {name}, listen: '{address}', gateways: {list} }}");
        Servers::start_core(binaries, side, scratch, name, &options)
    };
    Ok((start("east", &east)?, start("west", &west)?))
}

/// The messages per second that `subscriber` gets from a publisher at `address`.
fn rate(address: &str, mut subscriber: Client, messages: u64) -> anyhow::Result<f64> {
    subscribe(&mut subscriber, "bench", address)?;
    let started = Instant::now();
    let delivered = deliver(address, vec![subscriber], SHAPE, messages)?;
    Ok(delivered as f64 / started.elapsed().as_secs_f64())
}

/// The requests per second of one client at `from` that waits for each response of a service at `to`.
fn round_trips(from: &str, to: &str, requests: u64) -> anyhow::Result<f64> {
    const INBOX: &str = "_INBOX.bench";
    let (mut requester, mut responder) = (Client::connect(from)?, Client::connect(to)?);
    subscribe(&mut responder, "bench", from)?;
    subscribe(&mut requester, INBOX, to)?;
    let mut request = Vec::new();
    Messages::plain(SHAPE.payload_bytes, INBOX).append(&mut request, 0, None);
    let body = "x".repeat(SHAPE.payload_bytes);
    let response = format!("PUB {INBOX} {}\r\n{body}\r\n", body.len());

    let started = Instant::now();
    // Only one message is in flight, so one thread can be both clients.
    for _ in 0..requests {
        requester.write(&request)?;
        responder.receive()?;
        responder.write(response.as_bytes())?;
        ensure!(requester.receive()?.payload.len() == body.len(), "a request was not answered");
    }
    Ok(requests as f64 / started.elapsed().as_secs_f64())
}

/// Subscribes, and waits until the server at `address` knows of it.
fn subscribe(subscriber: &mut Client, subject: &str, address: &str) -> anyhow::Result<()> {
    // Interest propagates in order, so the first probe that arrives shows that `subject` is routed too.
    subscriber.write(format!("SUB {subject} 1\r\nSUB probe 2\r\nUNSUB 2 1\r\n").as_bytes())?;
    let mut prober = Client::connect(address)?;
    std::thread::scope(|scope| {
        let received = scope.spawn(|| subscriber.receive().map(drop));
        while !received.is_finished() {
            prober.write(b"PUB probe 0\r\n\r\n")?;
            std::thread::sleep(Duration::from_millis(20));
        }
        received.join().map_err(|_| anyhow::anyhow!("the subscriber panicked"))?
    })
}
