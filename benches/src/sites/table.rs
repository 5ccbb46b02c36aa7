//! The results of both sides as one Markdown table.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::number;
use crate::servers::Side;

/// Rows in the order in which they were first filled.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    name: String,
    cells: BTreeMap<Side, Cell>,
}

#[derive(Debug)]
struct Cell {
    value: f64,
    remark: Option<String>,
}

impl Table {
    /// Enters a figure.
    pub fn set(&mut self, name: String, side: Side, value: f64, remark: Option<String>) {
        let index = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row { name, cells: BTreeMap::new() });
            self.rows.len() - 1
        });
        self.rows[index].cells.insert(side, Cell { value, remark });
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "| | Levee | nats-server | Levee / nats-server |\n|---|--:|--:|--:|")?;
        for row in &self.rows {
            let (levee, nats) = (row.cells.get(&Side::Levee), row.cells.get(&Side::Nats));
            let ratio = levee.zip(nats).filter(|(levee, nats)| levee.value >= 0.0 && nats.value > 0.0);
            let ratio = ratio.map(|(levee, nats)| levee.value / nats.value);
            let ratio = ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default();
            writeln!(out, "| {} | {} | {} | {ratio} |", row.name, text(levee), text(nats))?;
        }
        Ok(())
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
    fn a_row_has_a_ratio_only_with_both_figures() {
        let mut table = Table::default();

        table.set("rate".to_owned(), Side::Levee, 50.0, None);
        assert!(table.to_string().ends_with("| 50.0 |  |  |\n"), "{table}");

        table.set("rate".to_owned(), Side::Nats, 20.0, None);
        assert!(table.to_string().ends_with("| 50.0 | 20.0 | 2.50 |\n"), "{table}");
    }
}
