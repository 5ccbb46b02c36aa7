//! The log of one node: all of it goes to a file, and its errors to the terminal.

use std::fs::File;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;

pub(super) const FILE_NAME: &str = "levee.log";
const COLORS: [&str; 6] = ["36", "35", "33", "32", "34", "31"];

pub(super) struct NodeLog {
    path: PathBuf,
    file: File,
    /// The start of each printed line.
    label: String,
    prints_all: bool,
}

impl NodeLog {
    /// Replaces the log of the last run. `at` is the node's position, which selects its color.
    pub(super) fn create(dir: &Path, node: &str, at: usize, prints_all: bool) -> anyhow::Result<Self> {
        let path = dir.join(node).join(FILE_NAME);
        let file = File::create(&path).with_context(|| format!("can not write {}", path.display()))?;
        let label = match std::io::stderr().is_terminal() {
            true => format!("\x1b[{}m{node} |\x1b[0m", COLORS[at % COLORS.len()]),
            false => format!("{node} |"),
        };
        Ok(Self { path, file, label, prints_all })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn write(&mut self, line: &str) {
        let is_stored = self.file.write_all(format!("{line}\n").as_bytes()).is_ok();
        if self.prints_all || !is_stored || !is_routine(line) {
            eprintln!("{} {line}", self.label);
        }
    }
}

/// Warnings are routine here, because nodes start together and are killed on purpose. A panic has no level.
fn is_routine(line: &str) -> bool {
    let level = line.split_once(" [").and_then(|(_, rest)| rest.split_once("] "));
    matches!(level, Some(("INF" | "WRN", _)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_lines_without_a_level_are_not_routine() {
        let at_level =
            |level| is_routine(&format!("[7] 2026/01/02 03:04:05.000006 [{level}] a client sent [INF] "));

        assert_eq!(["INF", "WRN", "ERR", "FTL"].map(at_level), [true, true, false, false]);
        assert!(!is_routine("thread 'main' panicked"));
    }
}
