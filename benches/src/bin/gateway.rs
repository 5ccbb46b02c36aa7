//! The event gateway's speed, beside an HTTP handler in front of nats-server, as a table in Markdown.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Parser, ValueEnum, value_parser};
use levee_benches::gateway::ingest::{self, BATCH_EVENTS, CONNECTIONS};
use levee_benches::gateway::testbed::Testbed;
use levee_benches::gateway::{baseline, block_on, programs, sse, triggers};
use levee_benches::options::ServerOptions;
use levee_benches::pace::Lasting;
use levee_benches::process;
use levee_benches::servers::{Binaries, Side};
use levee_benches::sites::table::Table;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The size of a trigger's backlog, for each of `--seconds`.
const BACKLOG_PER_SECOND: u64 = 20_000;

/// Measures the event gateway: ingest over HTTP, triggers and Server-Sent Events.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// Only these measurements. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Measurement>,
    /// How long each row is recorded, after a warm-up of a quarter of that.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// How many triggers the bus has in many-triggers.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(2..=100_000))]
    triggers: u32,
    /// How many SSE clients follow the stream.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=20_000))]
    clients: u32,
    /// Runs as the baseline's process, in front of the nats-server at this address.
    #[arg(long, hide = true)]
    serve_baseline: Option<String>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Measurement {
    /// Single events in binary mode, beside the baseline.
    Ingest,
    /// Events in batch mode.
    Batches,
    /// One trigger delivers a backlog.
    Trigger,
    /// What the record of attempts costs a trigger.
    Recording,
    /// A trigger with a transform, and ingest with a schema.
    Programs,
    /// What triggers that do not match cost ingest.
    ManyTriggers,
    /// Latency and memory with many SSE clients.
    Sse,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if let Some(nats_address) = &options.serve_baseline {
        return baseline::serve(nats_address);
    }
    let binaries = options.servers.binaries()?;
    // The usual soft limit of 1,024 files is too low for the SSE clients.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    std::fs::create_dir_all(&options.servers.scratch)?;
    print_setting(&options, &binaries)?;

    let mut bench = Bench { options: &options, binaries, table: Table::default(), failures: Vec::new() };
    for measurement in Measurement::value_variants().iter().filter(|one| options.wants(**one)) {
        match measurement {
            Measurement::Ingest => [1, 3].into_iter().for_each(|nodes| bench.ingest(nodes)),
            Measurement::Batches => bench.batches(),
            Measurement::Trigger => bench.trigger("one trigger with a backlog", None),
            Measurement::Recording => bench.recording(),
            Measurement::Programs => bench.programs(),
            Measurement::ManyTriggers => bench.many_triggers(),
            Measurement::Sse => bench.sse(),
        }
    }
    println!("{}", bench.table);
    ensure!(bench.failures.is_empty(), "these runs failed: {}", bench.failures.join("; "));
    Ok(())
}

impl Options {
    fn wants(&self, measurement: Measurement) -> bool {
        self.only.is_empty() || self.only.contains(&measurement)
    }

    fn lasting(&self) -> Lasting {
        let recorded = Duration::from_secs(self.seconds);
        Lasting { warm: recorded / 4, recorded }
    }
}

fn print_setting(options: &Options, binaries: &Binaries) -> anyhow::Result<()> {
    println!("- {}", binaries.version(Side::Levee)?);
    if options.wants(Measurement::Ingest) {
        println!("- {}, behind a minimal axum handler", binaries.version(Side::Nats)?);
    }
    println!("- {}, {}", process::machine(), process::file_system(&options.servers.scratch));
    println!("- 1 KiB events, ingest over {CONNECTIONS} connections, {} s per row\n", options.seconds);
    Ok(())
}

struct Bench<'a> {
    options: &'a Options,
    binaries: Binaries,
    table: Table,
    failures: Vec<String>,
}

impl Bench<'_> {
    fn ingest(&mut self, nodes: usize) {
        let (name, lasting) = (format!("R{nodes} ingest"), self.options.lasting());
        let [levee, shipped, synced] = [Side::Levee, Side::Nats, Side::NatsSynced]
            .map(|side| self.run(&name, side, nodes, async |testbed| ingest::run(testbed, 1, lasting).await));
        for (setting, nats) in [("as shipped", shipped), ("with sync always", synced)] {
            let row = format!("{name}, nats-server {setting}: events/s");
            for (column, run) in [(Side::Levee, levee), (Side::Nats, nats)] {
                if let Some(run) = run {
                    self.table.set(row.clone(), column, run.events_per_second, None);
                }
            }
        }
    }

    fn batches(&mut self) {
        let (name, lasting) = (format!("R1 ingest in batches of {BATCH_EVENTS}"), self.options.lasting());
        let measure = async |testbed: &Testbed| ingest::run(testbed, BATCH_EVENTS, lasting).await;
        if let Some(run) = self.run(&name, Side::Levee, 1, measure) {
            self.set(format!("{name}: events/s"), run.events_per_second);
        }
    }

    fn programs(&mut self) {
        self.trigger("one trigger with a transform", Some(programs::TRANSFORM));
        let lasting = self.options.lasting();
        for batch in [1, BATCH_EVENTS] {
            let name = format!("R1 ingest of {batch} per request");
            let plain =
                self.run(&name, Side::Levee, 1, async |testbed| ingest::run(testbed, batch, lasting).await);
            let measure =
                async |testbed: &Testbed| programs::ingest_with_schema(testbed, batch, lasting).await;
            let checked = self.run(&format!("{name} with a schema"), Side::Levee, 1, measure);
            let Some((plain, checked)) = plain.zip(checked) else { continue };
            self.set(format!("{name}: events/s"), plain.events_per_second);
            self.set(format!("{name} with a schema: events/s"), checked);
            self.set(
                format!("{name} with a schema: % of the rate kept"),
                100.0 * checked / plain.events_per_second,
            );
        }
    }

    fn trigger(&mut self, name: &str, transform: Option<&str>) {
        let backlog = self.options.seconds * BACKLOG_PER_SECOND;
        if let Some(rate) =
            self.run(name, Side::Levee, 1, async |testbed| triggers::drain(testbed, backlog, transform).await)
        {
            self.set(format!("{name}: events/s"), rate);
        }
    }

    fn recording(&mut self) {
        let backlog = self.options.seconds * BACKLOG_PER_SECOND;
        let (off, on) = ("one trigger without recording", "one trigger with recording");
        let plain =
            self.run(off, Side::Levee, 1, async |testbed| triggers::drain(testbed, backlog, None).await);
        let recorded =
            self.run(on, Side::Levee, 1, async |testbed| triggers::drain_recorded(testbed, backlog).await);
        let Some((plain, recorded)) = plain.zip(recorded) else { return };
        self.set(format!("{off}: events/s"), plain);
        self.set(format!("{on}: events/s"), recorded);
        self.set(format!("{on}: % of the rate kept"), 100.0 * recorded / plain);
    }

    fn many_triggers(&mut self) {
        let (count, lasting) = (self.options.triggers, self.options.lasting());
        let name = format!("{count} triggers of which one matches");
        let rates = [("one trigger", 1), (name.as_str(), count)].map(|(name, count)| {
            let measure = async |testbed: &Testbed| triggers::ingest_beside(testbed, count, lasting).await;
            let rates = self.run(name, Side::Levee, 1, measure)?;
            self.set(format!("{name}: ingest, events/s"), rates.ingest);
            self.set(format!("{name}: delivery meanwhile, events/s"), rates.delivery);
            Some(rates.ingest)
        });
        if let [Some(one), Some(many)] = rates {
            self.set(format!("{name}: % of the ingest rate kept"), 100.0 * many / one);
        }
    }

    fn sse(&mut self) {
        let (clients, lasting) = (self.options.clients, self.options.lasting());
        let name = format!("{clients} SSE clients at {} events/s", sse::EVENTS_PER_SECOND);
        let measure = async |testbed: &Testbed| sse::run(testbed, clients, lasting).await;
        let Some(run) = self.run(&name, Side::Levee, 1, measure) else { return };
        self.set(format!("{name}: p50 ms"), run.p50_ms);
        self.set(format!("{name}: p99 ms"), run.p99_ms);
        self.set(format!("{name}: server kB per client"), run.kilobytes_per_client);
    }

    /// Measures on fresh servers and shows progress. A failure is noted, and the other rows still run.
    fn run<T>(
        &mut self,
        name: &str,
        side: Side,
        nodes: usize,
        measure: impl AsyncFnOnce(&Testbed) -> anyhow::Result<T>,
    ) -> Option<T> {
        let name = format!("{name}, {}", side.name());
        eprint!("{name}");
        let begin = Instant::now();
        let result =
            Testbed::start(&self.binaries, side, nodes, &self.options.servers.scratch).and_then(|testbed| {
                block_on(measure(&testbed))
                    .map_err(|error| anyhow::anyhow!("{error:#}\n{}", testbed.servers.logs()))
            });
        eprintln!("  {:.1} s", begin.elapsed().as_secs_f64());
        if let Err(error) = &result {
            eprintln!("failed: {error:#}");
            self.failures.push(name);
        }
        result.ok()
    }

    fn set(&mut self, name: String, value: f64) {
        self.table.set(name, Side::Levee, value, None);
    }
}
