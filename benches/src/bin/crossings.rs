//! Core NATS through an import and over a leaf link, beside nats-server, as a table in Markdown.

use std::path::Path;
use std::time::Duration;

use clap::Parser;
use levee_benches::client::Client;
use levee_benches::load::core::{Shape, deliver};
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::servers::{self, Binaries, Servers, Side, Site};
use levee_benches::sites::table::{Aim, Table};

const SHAPE: Shape = Shape { publishers: 1, subscribers: 1, payload_bytes: 128 };
const ACCOUNTS: &str = "no_auth_user: exporter
accounts {
  EXPORTER { jetstream: enabled, users: [{ user: exporter, password: p }], exports: [{ stream: '*' }] }
  IMPORTER { users: [{ user: importer, password: p }], imports: [{ stream: { account: EXPORTER, subject: '*' } }] }
}";

/// Measures one publisher and one subscriber that are in different accounts, or on the two ends of a leaf link.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// The messages of each measurement.
    #[arg(long, default_value_t = 5_000_000)]
    messages: u64,
}

fn main() -> anyhow::Result<()> {
    let Options { servers, messages } = Options::parse();
    let (binaries, scratch) = (servers.binaries()?, servers.scratch);
    println!("- {}\n- {}", binaries.version(Side::Levee)?, binaries.version(Side::Nats)?);
    println!("- {}, {messages} messages of {} bytes\n", process::machine(), SHAPE.payload_bytes);

    let mut table = Table::default();
    for side in [Side::Levee, Side::Nats] {
        let mut row = |name: &str, from: &Servers, subscriber: Client| -> anyhow::Result<()> {
            eprintln!("{name}: {}", side.name());
            let rate = rate(from.address(0), subscriber, messages)?;
            table.set(format!("{name}: messages/s"), side, rate, None, Aim::Times(2.0));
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

/// The messages per second that `subscriber` gets from a publisher at `address`.
fn rate(address: &str, mut subscriber: Client, messages: u64) -> anyhow::Result<f64> {
    // Interest propagates in order, so the first probe that arrives shows that `bench` is routed too.
    subscriber.write(b"SUB bench 1\r\nSUB probe 2\r\nUNSUB 2 1\r\n")?;
    let mut prober = Client::connect(address)?;
    std::thread::scope(|scope| {
        let received = scope.spawn(|| subscriber.receive().map(drop));
        while !received.is_finished() {
            prober.write(b"PUB probe 0\r\n\r\n")?;
            std::thread::sleep(Duration::from_millis(20));
        }
        received.join().map_err(|_| anyhow::anyhow!("the subscriber panicked"))?
    })?;
    let started = std::time::Instant::now();
    let delivered = deliver(address, vec![subscriber], SHAPE, messages)?;
    Ok(delivered as f64 / started.elapsed().as_secs_f64())
}
