//! MQTT's speed and memory beside nats-server's, as a table in Markdown.

use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use levee_benches::gateway::block_on;
use levee_benches::mqtt::{PAYLOAD_BYTES, Testbed};
use levee_benches::options::ServerOptions;
use levee_benches::pace::Lasting;
use levee_benches::process;
use levee_benches::servers::Side;
use levee_benches::sites::table::Table;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Publishers in the QoS 1 rows, each with a subscriber.
const PAIRS: usize = 50;

/// Measures MQTT: QoS 0, QoS 1 with 100 clients, and the memory of idle clients.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// Only these measurements. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Measurement>,
    /// How long each rate is recorded, after a warm-up of a quarter of that.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// How many clients are idle.
    #[arg(long, default_value_t = 10_000)]
    clients: usize,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Measurement {
    /// One publisher and one subscriber.
    Qos0,
    /// 50 publishers with a subscriber each, on one server and on three.
    Qos1,
    /// Memory with idle clients that have one subscription each.
    Idle,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let binaries = options.servers.binaries()?;
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    println!("- {}\n- {}", binaries.version(Side::Levee)?, binaries.version(Side::Nats)?);
    println!("- {}, {PAYLOAD_BYTES} byte payloads, {} s per rate\n", process::machine(), options.seconds);

    let recorded = Duration::from_secs(options.seconds);
    let (lasting, mut table) = (Lasting { warm: recorded / 4, recorded }, Table::default());
    let mut row = |name: String, nodes, measure: &dyn Fn(&Testbed) -> anyhow::Result<f64>| {
        for side in [Side::Levee, Side::Nats] {
            eprintln!("{name}: {}", side.name());
            match Testbed::start(&binaries, side, nodes, &options.servers.scratch)
                .and_then(|testbed| measure(&testbed))
            {
                Ok(value) => table.set(name.clone(), side, value, None),
                Err(error) => println!("{name}: {} failed: {error:#}\n", side.name()),
            }
        }
    };
    let wants = |measurement| options.only.is_empty() || options.only.contains(&measurement);
    if wants(Measurement::Qos0) {
        row("QoS 0: messages/s".to_owned(), 1, &|testbed| block_on(testbed.qos0(lasting)));
    }
    for nodes in [1, 3].into_iter().filter(|_| wants(Measurement::Qos1)) {
        let name = format!("R{nodes} QoS 1, {} clients: messages/s", 2 * PAIRS);
        row(name, nodes, &|testbed| block_on(testbed.qos1(PAIRS, lasting)));
    }
    for qos in [0, 1].into_iter().filter(|_| wants(Measurement::Idle)) {
        let name = format!("{} idle clients, subscribed with QoS {qos}: MB", options.clients);
        row(name, 1, &|testbed| Ok(block_on(testbed.idle(options.clients, qos))? as f64 / 1e6));
    }
    println!("{table}");
    Ok(())
}
