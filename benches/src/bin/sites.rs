//! Replication between two sites, Levee beside nats-server, as a table in Markdown.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Parser, ValueEnum, value_parser};
use levee_benches::options::ServerOptions;
use levee_benches::pace::Lasting;
use levee_benches::process;
use levee_benches::report::number;
use levee_benches::servers::{Binaries, Side};
use levee_benches::sites::catch_up::Origin;
use levee_benches::sites::latency::{self, Latency};
use levee_benches::sites::line::{self, Line};
use levee_benches::sites::table::Table;
use levee_benches::sites::testbed::Testbed;
use levee_benches::sites::{ceiling, promotion};

/// The send buffer limits one TCP connection, so several show better what the line can carry.
const CEILING_CONNECTIONS: usize = 12;

/// Measures mirrors across an emulated long-distance network: Levee over a link, nats-server over a leaf connection.
///
/// Runs in a network namespace of its own, and needs /dev/net/tun, `unshare` and `ip`.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// Only these measurements. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Measurement>,
    /// Only this server. Default: both.
    #[arg(long)]
    server: Option<Server>,
    /// The round-trip time between the sites.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u64).range(..=2000))]
    round_trip_ms: u64,
    /// The percentages of packets lost in each direction.
    #[arg(long, value_delimiter = ',', default_value = "0,1", value_parser = percentage)]
    loss: Vec<f64>,
    /// TCP's congestion control, such as bbr or cubic. It decides nats-server's rate under loss.
    #[arg(long, default_value = "bbr")]
    tcp_congestion: String,
    /// Servers per site, and replicas per stream.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// The payload of a catch-up, in MB.
    #[arg(long, default_value_t = 2000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    backlog_mb: u64,
    /// The message sizes of the catch-ups. The publisher competes with a catch-up of the last size.
    #[arg(long, value_delimiter = ',', default_value = "128,1024", value_parser = value_parser!(u32).range(1..=1_000_000))]
    payload_bytes: Vec<u32>,
    /// A catch-up that takes longer is reported with its rate so far.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..=86_400))]
    cap_seconds: u64,
    /// How long a latency is recorded. A publisher's rate is taken over half of that.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Messages per second while the live lag is measured.
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// How many streams are promoted.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    streams: u16,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Measurement {
    /// The emulated network without servers.
    Line,
    /// A new mirror copies a backlog.
    CatchUp,
    /// What a catch-up costs a publisher of the origin.
    Publisher,
    /// The lag of a mirror that is up to date.
    Live,
    /// PubAck latency with levee.sync_site.
    ZeroLoss,
    /// Mirrors become writable after the origin site is killed.
    Promotion,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Server {
    Levee,
    Nats,
}

fn percentage(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|percent| (0.0..=50.0).contains(percent)).ok_or("expected a number from 0 to 50")
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let binaries = options.servers.binaries()?;
    line::isolate()?;
    std::fs::create_dir_all(&options.servers.scratch)?;
    print_setting(&options, &binaries)?;
    let line = Line::start(Duration::from_millis(options.round_trip_ms), &options.tcp_congestion)?;
    if options.wants(Measurement::Line) {
        print_ceiling(&line, &options.loss)?;
    }

    let testbed = Testbed::new(line, binaries, options.nodes.into(), &options.servers.scratch)?;
    let mut bench =
        Bench { options: &options, testbed: &testbed, table: Table::default(), failures: Vec::new() };
    bench.catch_ups();
    bench.live_lag();
    bench.zero_loss();
    bench.promotion();

    let drops = line::unintended_drops()?;
    println!("{}", bench.table);
    println!(
        "Packets dropped by full queues: {} at the line, {} at UDP sockets.",
        drops.line, drops.udp_sockets
    );
    ensure!(bench.failures.is_empty(), "these runs failed: {}", bench.failures.join("; "));
    Ok(())
}

impl Options {
    fn wants(&self, measurement: Measurement) -> bool {
        self.only.is_empty() || self.only.contains(&measurement)
    }

    fn sides(&self) -> &'static [Side] {
        match self.server {
            None => &[Side::Levee, Side::Nats],
            Some(Server::Levee) => &[Side::Levee],
            Some(Server::Nats) => &[Side::Nats],
        }
    }

    /// The loss rates of a measurement: none if it is not selected.
    fn losses(&self, measurement: Measurement) -> &[f64] {
        if self.wants(measurement) { &self.loss } else { &[] }
    }

    fn lasting(&self) -> Lasting {
        let recorded = Duration::from_secs(self.seconds);
        Lasting { warm: recorded / 4, recorded }
    }
}

fn print_setting(options: &Options, binaries: &Binaries) -> anyhow::Result<()> {
    for side in options.sides() {
        println!("- {}", binaries.version(*side)?);
    }
    println!("- {}, {}", process::machine(), process::file_system(&options.servers.scratch));
    let buffers = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem")?;
    let buffer_max = buffers.split_whitespace().last().unwrap_or_default();
    println!("- TCP with {} and send buffers up to {buffer_max} bytes", options.tcp_congestion);
    println!("- R{} on both sites, {} ms round trip\n", options.nodes, options.round_trip_ms);
    Ok(())
}

fn print_ceiling(line: &Line, losses: &[f64]) -> anyhow::Result<()> {
    println!(
        "| the line alone | one-way delay p50, ms | p99, ms | lost, % | one TCP connection, MB/s | \
         {CEILING_CONNECTIONS} connections, MB/s |\n|---|--:|--:|--:|--:|--:|"
    );
    for loss in losses {
        line.set_loss(*loss);
        let probe = ceiling::probe(line)?;
        let one = ceiling::tcp_rate(1, Duration::from_secs(2))?;
        let many = ceiling::tcp_rate(CEILING_CONNECTIONS, Duration::from_secs(2))?;
        let figures = [probe.delay_p50_ms, probe.delay_p99_ms, probe.loss_percent, one, many];
        println!("| {loss} % loss | {} |", figures.map(number).join(" | "));
        // The senders stop when the resets have crossed the line.
        std::thread::sleep(4 * line.round_trip());
    }
    println!();
    Ok(())
}

struct Bench<'a> {
    options: &'a Options,
    testbed: &'a Testbed,
    table: Table,
    failures: Vec<String>,
}

impl Bench<'_> {
    fn catch_ups(&mut self) {
        let (options, testbed) = (self.options, self.testbed);
        for (index, bytes) in options.payload_bytes.iter().enumerate() {
            let is_last = index + 1 == options.payload_bytes.len();
            let publisher_losses = if is_last { options.losses(Measurement::Publisher) } else { &[] };
            if !options.wants(Measurement::CatchUp) && publisher_losses.is_empty() {
                continue;
            }
            for &side in options.sides() {
                let backlog = format!("{} MB at {bytes} B", options.backlog_mb);
                let fill = || Origin::fill(testbed, side, options.backlog_mb * 1_000_000, *bytes as usize);
                let Some(origin) = self.run(&format!("publishing {backlog}"), side, 0.0, fill) else {
                    continue;
                };
                for &loss in options.losses(Measurement::CatchUp) {
                    self.catch_up(&origin, &format!("catch-up of {backlog}, {loss} % loss"), side, loss);
                }
                for &loss in publisher_losses {
                    self.publisher(&origin, side, loss);
                }
            }
        }
    }

    fn catch_up(&mut self, origin: &Origin<'_>, name: &str, side: Side, loss: f64) {
        let cap = Duration::from_secs(self.options.cap_seconds);
        let Some(run) = self.run(name, side, loss, || origin.catch_up(cap)) else { return };
        let capped = (run.completed < 1.0).then(|| format!("{:.1} % in {cap:?}", run.completed * 100.0));
        self.table.set(format!("{name}: MB/s"), side, run.megabytes_per_second, capped);
        self.inform(format!("{name}: origin CPU s/GB"), side, run.origin_cpu_per_gigabyte);
        self.inform(format!("{name}: mirror CPU s/GB"), side, run.mirror_cpu_per_gigabyte);
        self.inform(format!("{name}: line CPU s/GB"), side, run.line_cpu_per_gigabyte);
    }

    fn publisher(&mut self, origin: &Origin<'_>, side: Side, loss: f64) {
        let (name, lasting) = (format!("publisher, {loss} % loss"), self.options.lasting().recorded / 2);
        let Some(rates) = self.run(&name, side, loss, || origin.publisher_rates(lasting)) else { return };
        self.inform(format!("{name}: msg/s alone"), side, rates.alone);
        self.inform(format!("{name}: msg/s during a catch-up"), side, rates.during);
        self.inform(format!("{name}: MB/s of that catch-up"), side, rates.catch_up_megabytes_per_second);
        let lost = 100.0 * (1.0 - rates.during / rates.alone);
        self.inform(format!("{name}: % of its rate lost"), side, lost);
    }

    fn live_lag(&mut self) {
        let (options, testbed) = (self.options, self.testbed);
        for &loss in options.losses(Measurement::Live) {
            let name = format!("live lag at {} msg/s, {loss} % loss", options.rate);
            for &side in options.sides() {
                let measure = || latency::live_lag(testbed, side, options.rate, options.lasting());
                if let Some(lag) = self.run(&name, side, loss, measure) {
                    self.latency(&name, side, lag);
                }
            }
        }
    }

    fn zero_loss(&mut self) {
        let (options, testbed, side) = (self.options, self.testbed, Side::Levee);
        if !options.sides().contains(&side) {
            return;
        }
        for &loss in options.losses(Measurement::ZeroLoss) {
            let name = format!("PubAck in zero-loss mode, {loss} % loss");
            let measure = || latency::zero_loss(testbed, options.lasting());
            let Some((local, synchronous)) = self.run(&name, side, loss, measure) else { continue };
            self.latency(&format!("PubAck without a mirror, {loss} % loss"), side, local);
            self.latency(&name, side, synchronous);
        }
    }

    fn promotion(&mut self) {
        let (options, testbed) = (self.options, self.testbed);
        if !options.wants(Measurement::Promotion) {
            return;
        }
        let name = format!("promotion of {} streams", options.streams);
        for &side in options.sides() {
            if let Some(time) =
                self.run(&name, side, 0.0, || promotion::run(testbed, side, options.streams.into()))
            {
                self.inform(format!("{name}: s"), side, time.as_secs_f64());
            }
        }
    }

    /// Runs one step at a loss rate and shows progress. A failure is noted, and the other steps still run.
    fn run<T>(
        &mut self,
        name: &str,
        side: Side,
        loss: f64,
        step: impl FnOnce() -> anyhow::Result<T>,
    ) -> Option<T> {
        let name = format!("{name}, {}", side.name());
        eprint!("{name}");
        self.testbed.line.set_loss(loss);
        let begin = Instant::now();
        let result = step();
        eprintln!("  {:.1} s", begin.elapsed().as_secs_f64());
        if let Err(error) = &result {
            eprintln!("failed: {error:#}");
            self.failures.push(name);
        }
        result.ok()
    }

    fn inform(&mut self, name: String, side: Side, value: f64) {
        self.table.set(name, side, value, None);
    }

    fn latency(&mut self, name: &str, side: Side, latency: Latency) {
        let remark = latency.is_lower_bound.then(|| "or more".to_owned());
        self.table.set(format!("{name}: p50 ms"), side, latency.p50_ms, remark.clone());
        self.table.set(format!("{name}: p99 ms"), side, latency.p99_ms, remark);
    }
}
