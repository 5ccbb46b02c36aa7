//! The table at the top of the results page: one figure of each row that most users would choose by.

use crate::figures::Figure;
use crate::report::Measured;
use crate::report::table::Table;

const ROWS: [(&str, Figure); 16] = [
    ("core 1 to 1, 128 B", Figure::Rate),
    ("core request/reply, 50 requesters, 128 B", Figure::Rate),
    ("R1 file, window 4000, 1 KiB", Figure::Rate),
    ("R1 file, 50 publishers, one at a time, 128 B", Figure::Rate),
    ("R1 file, 1 publisher, one at a time, 128 B", Figure::Rate),
    ("R1 file, 1 publisher, one at a time, 128 B, both synced", Figure::Rate),
    ("R3 file, window 4000, 1 KiB", Figure::Rate),
    ("R3 file, 50 publishers, one at a time, 128 B", Figure::Rate),
    ("R3 file, 1 publisher, one at a time, 128 B", Figure::Rate),
    ("R3 file, 1 publisher, one at a time, 128 B, both synced", Figure::Rate),
    ("R3 file, fetch 500, explicit acks, 128 B", Figure::Rate),
    ("R1 steady, 20000/s, 1 KiB", Figure::LatencyP50Us),
    ("R3 steady, 1000/s, 256 B", Figure::LatencyP50Us),
    ("R1 JSON, s2, window 4000, 1 KiB", Figure::DiskGrowthMib),
    ("R3 key-value get, 50 readers, 10.0k keys, 128 B", Figure::Rate),
    ("idle: an empty server", Figure::IdleMemoryMib),
];

/// The table.
pub(super) const OVERVIEW: Table = Table {
    head: "\
| workload | figure | Levee | nats-server | ratio | better |
|---|---|--:|--:|--:|---|",
    line,
};

fn line(measured: &Measured<'_>) -> Option<String> {
    let (name, figure) = ROWS.into_iter().find(|(name, _)| *name == measured.row.name)?;
    let ratio = measured.ratio(figure)?;
    let better = match ratio {
        0.9..=1.1 => "about equal",
        _ if (ratio > 1.0) == (figure == Figure::Rate) => "Levee",
        _ => "nats-server",
    };
    let (ours, theirs) = (measured.ours(figure)?.text(), measured.theirs(figure)?.text());
    Some(format!("| {name} | {} | {ours} | {theirs} | {ratio:.2}x | {better} |", figure.label()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::{self, Sizes};

    #[test]
    fn its_rows_exist() {
        let all = rows::all(&Sizes { divide_by: 1.0, ..Sizes::default() });

        for (name, _) in ROWS {
            assert!(all.iter().any(|row| row.name == name), "{name}");
        }
    }
}
