//! The ceilings as tables in Markdown.

use std::fmt;

use crate::ceilings::model::{Limit, Machine, Measurement, SHARE_MAX};
use crate::report::number;
use crate::servers::Side;

/// A stage with a smaller share has too few samples to be stated, and would allow a thousand cores.
const SHARE_SHOWN_MIN: f64 = 0.001;

/// The tables of one measurement.
#[derive(Debug)]
pub struct Report {
    /// The name of the program that was measured.
    pub server: String,
    /// What it did.
    pub measurement: Measurement,
    /// The machine that the ceilings are for.
    pub machine: Machine,
}

impl Report {
    fn misses(&self, limit: &Limit) -> bool {
        self.measurement.side == Side::Levee && limit.is_stage && limit.share > SHARE_MAX
    }

    fn micros_per_message(&self, seconds: f64) -> String {
        format!("{:.3}", seconds * 1e6 / self.measurement.usage.messages)
    }

    fn lowest(&self) -> Limit {
        self.measurement.limits(self.machine).swap_remove(0)
    }

    fn write_totals(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Measurement { load, usage, stacks, .. } = &self.measurement;
        let (rate, cpu) =
            (number(usage.messages / usage.seconds), self.micros_per_message(usage.cpu_seconds));
        writeln!(out, "- {rate} messages a second here, each with {cpu} µs of CPU time on all servers")?;
        if usage.refused > 0.0 {
            writeln!(out, "- **{} more were refused**", usage.refused)?;
        }
        // Only the leader counts an entry, and every replica writes it.
        let entries = usage.counter("levee_raft_commit_seconds_count");
        if entries > 0.0 {
            let written = entries * load.servers as f64;
            writeln!(
                out,
                "- {} µs an entry on each server, {} messages an entry, {} entries a sync",
                number(usage.cpu_seconds * 1e6 / written),
                number(usage.messages / entries),
                number(written / usage.counter("levee_storage_syncs_total")),
            )?;
        }
        if let Some(parts) = self.measurement.parts_per_write() {
            writeln!(out, "- {} parts in a divided write", number(parts))?;
        }
        writeln!(out, "- {} sampled stacks", stacks.len())
    }

    fn write_limits(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "| limit | on a server | µs a message | share of one | cores allowed | messages/s | GB/s |"
        )?;
        writeln!(out, "|---|--:|--:|--:|--:|--:|--:|")?;
        let limits = self.measurement.limits(self.machine);
        for limit in limits.iter().filter(|limit| !limit.is_stage || limit.share >= SHARE_SHOWN_MIN) {
            let share = match (limit.is_stage, self.misses(limit)) {
                (false, _) => String::new(),
                (true, false) => percent(limit.share),
                (true, true) => format!("**{}, missed**", percent(limit.share)),
            };
            writeln!(
                out,
                "| {} | {} | {} | {share} | {} | {} | {} |",
                limit.name,
                limit.instances,
                self.micros_per_message(limit.seconds),
                number(1.0 / limit.share),
                number(limit.ceiling),
                number(limit.ceiling * self.measurement.load.payload_bytes as f64 / 1e9),
            )?;
        }
        Ok(())
    }

    fn write_round(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "| a round's critical path | µs a message | share |\n|---|--:|--:|")?;
        for step in self.measurement.round(self.machine).iter().filter(|step| step.seconds > 0.0) {
            let share = percent(step.seconds / self.measurement.usage.cpu_seconds);
            writeln!(out, "| {} | {} | {share} |", step.name, self.micros_per_message(step.seconds))?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "## {}: {}\n", self.measurement.load.name, self.server)?;
        self.write_totals(out)?;
        writeln!(out)?;
        self.write_limits(out)?;
        if self.measurement.side == Side::Levee {
            writeln!(out)?;
            self.write_round(out)?;
        }
        Ok(())
    }
}

/// The lowest ceiling of each report, and for Levee its ratio to nats-server's in the same load.
#[derive(Debug)]
pub struct Summary<'a>(pub &'a [Report]);

impl fmt::Display for Summary<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = percent(SHARE_MAX);
        writeln!(out, "## The lowest ceilings\n")?;
        writeln!(
            out,
            "| load | server | CPU µs a message | limit | messages/s | to nats-server | stages above {rule} |"
        )?;
        writeln!(out, "|---|---|--:|---|--:|--:|---|")?;
        for report in self.0 {
            let Measurement { side, load, usage, .. } = &report.measurement;
            let lowest = report.lowest();
            let mut same_load = self.0.iter().filter(|other| other.measurement.load.name == load.name);
            let nats = same_load.find(|other| *side == Side::Levee && other.measurement.side != Side::Levee);
            let limits = report.measurement.limits(report.machine);
            let missed = limits.iter().filter(|limit| report.misses(limit));
            let missed: Vec<_> =
                missed.map(|limit| format!("{} ({})", limit.name, percent(limit.share))).collect();
            writeln!(
                out,
                "| {} | {} | {} | {} | {} | {} | {} |",
                load.name,
                report.server,
                report.micros_per_message(usage.cpu_seconds),
                lowest.name,
                number(lowest.ceiling),
                nats.map(|nats| number(lowest.ceiling / nats.lowest().ceiling)).unwrap_or_default(),
                missed.join(", "),
            )?;
        }
        Ok(())
    }
}

fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}
