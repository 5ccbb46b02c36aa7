//! A Markdown table with a row for each call and number of servers, and a column for each contender.

use std::collections::BTreeMap;
use std::fmt;

use levee_tests::everyday::Call;

use super::{Contender, row_name};

/// The cells of each row are added from left to right.
#[derive(Debug)]
pub struct Table<'a> {
    contenders: &'a [Contender],
    rows: BTreeMap<(usize, Call), Vec<String>>,
}

impl<'a> Table<'a> {
    /// A table without rows.
    #[must_use]
    pub fn new(contenders: &'a [Contender]) -> Self {
        Self { contenders, rows: BTreeMap::new() }
    }

    /// Adds the next contender's cell to a row.
    pub fn push(&mut self, nodes: usize, call: Call, cell: String) {
        self.rows.entry((nodes, call)).or_default().push(cell);
    }
}

impl fmt::Display for Table<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.contenders.iter().map(|contender| contender.name.as_str()).collect();
        writeln!(out, "| call | servers | {} |\n|---|--:|{}", names.join(" | "), "--:|".repeat(names.len()))?;
        self.rows.iter().try_for_each(|((nodes, call), cells)| {
            writeln!(out, "| {} | {nodes} | {} |", row_name(*call), cells.join(" | "))
        })
    }
}
