//! Tables in Markdown. Figures of both sides stand side by side, ours first.

use crate::figures::Figure;
use crate::report::{Measured, number};

/// One kind of table.
pub struct Table {
    /// Names of the columns.
    pub head: &'static str,
    /// A row's line, or lines, if it has such figures.
    pub line: fn(&Measured<'_>) -> Option<String>,
}

/// The cost and the latencies of the [ordinary application](crate::load::application).
pub const APPLICATION: Table = Table {
    head: "\
| workload, Levee / nats-server | CPU us per message | PubAck p50, us | PubAck p99, us | delivery p50, us | delivery p99, us |
|---|--:|--:|--:|--:|--:|",
    line: |measured| {
        measured.ours(Figure::DeliveryP50Us)?;
        let figures = [Figure::CpuPerMillion, Figure::LatencyP50Us, Figure::LatencyP99Us, Figure::DeliveryP50Us, Figure::DeliveryP99Us];
        Some(format!("| {} | {} |", measured.name, figures.map(|figure| medians(measured, figure)).join(" | ")))
    },
};

/// Throughput and CPU.
pub const THROUGHPUT: Table = Table {
    head: "\
| workload | Levee msg/s | nats-server msg/s | ratio | CPU s/M, Levee / nats-server |
|---|--:|--:|--:|--:|",
    line: throughput,
};

/// Latency at a rate that both are offered.
pub const LATENCY: Table = Table {
    head: "\
| workload | offered msg/s | Levee p50 / p99 / p99.9, ms | nats-server p50 / p99 / p99.9, ms |
|---|--:|--:|--:|",
    line: latency,
};

/// Median latency beside that of the [floor](crate::load::floor).
pub const FLOOR: Table = Table {
    head: "\
| workload | floor, us | Levee, us | Levee / floor | nats-server, us |
|---|--:|--:|--:|--:|",
    line: |measured| {
        let is_closed_loop = measured.ours(Figure::AnswerP50Us).is_some();
        let median = if is_closed_loop { Figure::AnswerP50Us } else { Figure::LatencyP50Us };
        beside_bound(measured, median, Figure::FloorP50Us)
    },
};

/// Throughput beside the disk's best synced rate.
pub const DISK: Table = Table {
    head: "\
| workload | disk, MB/s | Levee, MB/s | Levee / disk | nats-server, MB/s |
|---|--:|--:|--:|--:|",
    line: |measured| beside_bound(measured, Figure::PayloadRate, Figure::DiskRate),
};

/// Memory, bytes written, and other CPU use.
pub const SPENDING: Table = Table {
    head: "\
| workload | peak memory MiB, Levee / nats-server | bytes written per payload byte | CPU s/M with background work | load client's CPU s/M | peak CPU use of other processes |
|---|---|---|---|---|---|",
    line: spending,
};

/// Figures that few rows have.
pub const OTHER: Table = Table {
    head: "\
| workload | figure | Levee | nats-server |
|---|---|--:|--:|",
    line: other,
};

impl Table {
    /// The whole table; empty if no row has a line.
    #[must_use]
    pub fn text(&self, rows: &[Measured<'_>]) -> String {
        self.of_lines(rows.iter().filter_map(self.line))
    }

    pub(super) fn of_lines(&self, lines: impl Iterator<Item = String>) -> String {
        let lines: Vec<String> = lines.collect();
        if lines.is_empty() { String::new() } else { format!("{}\n{}\n", self.head, lines.join("\n")) }
    }
}

fn throughput(measured: &Measured<'_>) -> Option<String> {
    Some(format!(
        "| {} | {} | {} | {} | {} |",
        measured.name,
        measured.ours(Figure::Rate)?.text(),
        measured.theirs(Figure::Rate)?.text(),
        measured.ratio(Figure::Rate).map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")),
        medians(measured, Figure::CpuPerMillion),
    ))
}

fn latency(measured: &Measured<'_>) -> Option<String> {
    let side = |of: &dyn Fn(Figure) -> Option<f64>| {
        let percentiles = [Figure::LatencyP50Us, Figure::LatencyP99Us, Figure::LatencyP999Us];
        let values: Option<Vec<String>> =
            percentiles.iter().map(|figure| Some(number(of(*figure)? / 1e3))).collect();
        let (offered, kept) = (of(Figure::Offered)?, of(Figure::Kept)?);
        let behind = if kept < 0.9 * offered {
            format!(" (fell behind: {} msg/s)", number(kept))
        } else {
            String::new()
        };
        Some(format!("{}{behind}", values?.join(" / ")))
    };
    Some(format!(
        "| {} | {} | {} | {} |",
        measured.name,
        number(measured.ours(Figure::Offered)?.median),
        side(&|figure| Some(measured.ours(figure)?.median))?,
        side(&|figure| Some(measured.theirs(figure)?.median))?,
    ))
}

fn beside_bound(measured: &Measured<'_>, figure: Figure, bound: Figure) -> Option<String> {
    let (bound, ours, theirs) = (measured.ours(bound)?, measured.ours(figure)?, measured.theirs(figure)?);
    let ratio = ours.median / bound.median;
    Some(format!(
        "| {} | {} | {} | {ratio:.2} | {} |",
        measured.name,
        bound.text(),
        ours.text(),
        theirs.text()
    ))
}

fn spending(measured: &Measured<'_>) -> Option<String> {
    measured.ours(Figure::PeakMemoryMib)?;
    let others = [measured.ours(Figure::OthersShare), measured.theirs(Figure::OthersShare)];
    let others = others.iter().flatten().map(|spread| spread.high).reduce(f64::max);
    Some(format!(
        "| {} | {} | {} | {} | {} | {} |",
        measured.name,
        medians(measured, Figure::PeakMemoryMib),
        medians(measured, Figure::WrittenPerPayloadByte),
        medians(measured, Figure::CpuPerMillionSettled),
        medians(measured, Figure::ClientCpuPerMillion),
        others.map_or_else(|| "-".to_owned(), |share| format!("{:.0} %", share * 100.0)),
    ))
}

fn other(measured: &Measured<'_>) -> Option<String> {
    let lines: Vec<String> =
        Figure::OF_FEW_ROWS.iter().filter_map(|figure| one_figure(measured, *figure)).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// A line of [`OTHER`].
pub(super) fn one_figure(measured: &Measured<'_>, figure: Figure) -> Option<String> {
    let (ours, theirs) = (measured.ours(figure)?.text(), measured.theirs(figure)?.text());
    Some(format!("| {} | {} | {ours} | {theirs} |", measured.name, figure.label()))
}

fn medians(measured: &Measured<'_>, figure: Figure) -> String {
    match (measured.ours(figure), measured.theirs(figure)) {
        (Some(ours), Some(theirs)) => format!("{} / {}", number(ours.median), number(theirs.median)),
        _ => "-".to_owned(),
    }
}
