//! The results of both sides as one Markdown table.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::number;
use crate::servers::Side;

/// What Levee's figure should be.
#[derive(Clone, Copy, Debug)]
pub enum Aim {
    /// The row only informs.
    None,
    /// At most this, in the unit of the row.
    AtMost(f64),
    /// At least this, in the unit of the row.
    AtLeast(f64),
    /// At least this multiple of nats-server's figure.
    Times(f64),
}

/// Rows in the order in which they were first filled.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    name: String,
    aim: Aim,
    cells: BTreeMap<Side, Cell>,
}

#[derive(Debug)]
struct Cell {
    value: f64,
    remark: Option<String>,
}

impl Table {
    /// Enters a figure. Only the aim given with Levee's figure counts.
    pub fn set(&mut self, name: String, side: Side, value: f64, remark: Option<String>, aim: Aim) {
        let index = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row { name, aim: Aim::None, cells: BTreeMap::new() });
            self.rows.len() - 1
        });
        let row = &mut self.rows[index];
        row.cells.insert(side, Cell { value, remark });
        if side == Side::Levee {
            row.aim = aim;
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "| | Levee | nats-server | Levee / nats-server | aim |\n|---|--:|--:|--:|---|")?;
        for row in &self.rows {
            let (levee, nats) = (row.cells.get(&Side::Levee), row.cells.get(&Side::Nats));
            let ratio = levee.zip(nats).filter(|(levee, nats)| levee.value >= 0.0 && nats.value > 0.0);
            let ratio = ratio.map(|(levee, nats)| levee.value / nats.value);
            let aim = match row.aim {
                Aim::None => String::new(),
                Aim::AtMost(most) => {
                    format!("at most {}{}", number(most), verdict(levee.map(|cell| cell.value <= most)))
                }
                Aim::AtLeast(least) => {
                    format!("at least {}{}", number(least), verdict(levee.map(|cell| cell.value >= least)))
                }
                Aim::Times(times) => {
                    format!("at least {times} times{}", verdict(ratio.map(|ratio| ratio >= times)))
                }
            };
            let ratio = ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default();
            writeln!(out, "| {} | {} | {} | {ratio} | {aim} |", row.name, text(levee), text(nats))?;
        }
        Ok(())
    }
}

fn verdict(is_met: Option<bool>) -> &'static str {
    match is_met {
        Some(true) => ": met",
        Some(false) => ": **missed**",
        None => "",
    }
}

fn text(cell: Option<&Cell>) -> String {
    match cell {
        Some(Cell { value, remark: Some(remark) }) => format!("{} ({remark})", number(*value)),
        Some(Cell { value, remark: None }) => number(*value),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_aim_relative_to_nats_server_is_judged_only_with_both_figures() {
        let mut table = Table::default();

        table.set("rate".to_owned(), Side::Levee, 50.0, None, Aim::Times(3.0));
        assert!(table.to_string().ends_with("|  | at least 3 times |\n"), "{table}");

        table.set("rate".to_owned(), Side::Nats, 20.0, None, Aim::None);
        assert!(table.to_string().ends_with("| 2.50 | at least 3 times: **missed** |\n"), "{table}");
    }
}
