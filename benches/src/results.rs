//! Runs as lines of JSON, so that measurements can be kept, merged and reported again. Measuring a row again
//! replaces its earlier results, so the page can be updated row by row.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::figures::Outcome;
use crate::servers::Side;

/// The environment of a set of runs.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Setting {
    /// The command line.
    pub command: String,
    /// CPUs, memory, kernel.
    pub machine: String,
    /// The file system of the servers' stores.
    pub file_system: String,
    /// The cost of synced writes there. Empty in files that predate this measurement.
    #[serde(default)]
    pub disk: String,
    /// Machine pauses under load. Empty in files that predate this measurement.
    #[serde(default)]
    pub pauses: String,
    /// Our version.
    pub levee: String,
    /// Their version.
    pub nats: String,
}

/// One run of one side.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Run {
    /// The row's name.
    pub row: String,
    /// The server under test.
    pub side: Side,
    /// The measurements, unless the run failed.
    #[serde(default)]
    pub outcome: Outcome,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
enum Line {
    Setting(Setting),
    Run(Run),
}

/// All measurements, and the file that they are appended to.
#[derive(Default)]
pub struct Results {
    /// Settings in order, each with the rows whose latest runs used it.
    sessions: Vec<(Setting, Vec<Run>)>,
    file: Option<(PathBuf, File)>,
}

impl Results {
    /// Loads a file; its rows replace existing ones.
    pub fn load(&mut self, path: &Path) -> anyhow::Result<()> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("can not read {}", path.display()))?;
        for (at, line) in text.lines().enumerate() {
            let line = serde_json::from_str(line)
                .with_context(|| format!("{}:{}: not a line of results", path.display(), at + 1))?;
            match line {
                Line::Setting(setting) => self.begin(setting),
                Line::Run(run) => {
                    self.take(run).with_context(|| format!("{}:{}", path.display(), at + 1))?;
                }
            }
        }
        Ok(())
    }

    /// Writes the current results to a file, replacing its contents.
    pub fn write_to(&self, path: &Path) -> anyhow::Result<()> {
        let mut text = String::new();
        for (setting, runs) in self.sessions.iter().filter(|(_, runs)| !runs.is_empty()) {
            let setting = Line::Setting(setting.clone());
            for line in std::iter::once(setting).chain(runs.iter().cloned().map(Line::Run)) {
                text.push_str(&serde_json::to_string(&line)?);
                text.push('\n');
            }
        }
        std::fs::write(path, text).with_context(|| format!("can not write {}", path.display()))
    }

    /// Appends everything that is added from now on to a file.
    pub fn save_to(&mut self, path: &Path) -> anyhow::Result<()> {
        let file = File::options().create(true).append(true).open(path);
        let file = file.with_context(|| format!("can not write {}", path.display()))?;
        self.file = Some((path.to_owned(), file));
        Ok(())
    }

    /// Records the setting of the runs that follow.
    pub fn add_setting(&mut self, setting: Setting) -> anyhow::Result<()> {
        self.append(&Line::Setting(setting.clone()))?;
        self.begin(setting);
        Ok(())
    }

    /// Records a run under the last setting.
    pub fn add_run(&mut self, run: Run) -> anyhow::Result<()> {
        self.append(&Line::Run(run.clone()))?;
        self.take(run)
    }

    /// The settings that have runs, in order.
    pub fn settings(&self) -> impl Iterator<Item = &Setting> {
        self.sessions.iter().filter(|(_, runs)| !runs.is_empty()).map(|(setting, _)| setting)
    }

    /// The names of the rows that have runs, in the order of their measurement.
    #[must_use]
    pub fn rows(&self) -> Vec<&str> {
        let mut seen = BTreeSet::new();
        self.runs().map(|run| run.row.as_str()).filter(|row| seen.insert(*row)).collect()
    }

    /// The runs of a row that did not fail.
    #[must_use]
    pub fn outcomes(&self, row: &str, side: Side) -> Vec<&Outcome> {
        let runs = self.runs().filter(|run| run.row == row && run.side == side && run.failure.is_none());
        runs.map(|run| &run.outcome).collect()
    }

    /// The runs that failed.
    pub fn failures(&self) -> impl Iterator<Item = &Run> {
        self.runs().filter(|run| run.failure.is_some())
    }

    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.sessions.iter().flat_map(|(_, runs)| runs)
    }

    fn begin(&mut self, setting: Setting) {
        if self.sessions.last().is_none_or(|(last, _)| *last != setting) {
            self.sessions.push((setting, Vec::new()));
        }
    }

    fn take(&mut self, run: Run) -> anyhow::Result<()> {
        let (now, before) = self.sessions.split_last_mut().context("a run before any setting")?;
        for (_, runs) in before {
            runs.retain(|known| known.row != run.row);
        }
        now.1.push(run);
        Ok(())
    }

    fn append(&mut self, line: &Line) -> anyhow::Result<()> {
        let Some((path, file)) = &mut self.file else { return Ok(()) };
        writeln!(file, "{}", serde_json::to_string(line)?)
            .with_context(|| format!("can not write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Figure;

    fn setting(command: &str) -> Setting {
        Setting { command: command.to_owned(), ..Setting::default() }
    }

    fn run(row: &str, rate: f64) -> Run {
        let mut outcome = Outcome::default();
        outcome.set(Figure::Rate, rate);
        Run { row: row.to_owned(), side: Side::NatsSynced, outcome, failure: None }
    }

    fn rates(results: &Results, row: &str) -> Vec<Option<f64>> {
        let outcomes = results.outcomes(row, Side::NatsSynced);
        outcomes.iter().map(|outcome| outcome.get(Figure::Rate)).collect()
    }

    #[test]
    fn saved_runs_are_loaded_and_failures_are_kept_apart() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("runs.jsonl");
        let mut saved = Results::default();
        saved.save_to(&path).expect("writable");
        saved.add_setting(setting("one")).expect("writable");
        saved.add_run(run("a", 12.5)).expect("writable");
        saved.add_run(Run { failure: Some("why".to_owned()), ..run("a", 1.0) }).expect("writable");

        let mut loaded = Results::default();
        loaded.load(&path).expect("readable");

        assert_eq!(rates(&loaded, "a"), [Some(12.5)]);
        assert_eq!(loaded.failures().count(), 1);
    }

    #[test]
    fn a_row_that_is_measured_again_replaces_its_earlier_results() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("runs.jsonl");
        let mut results = Results::default();
        for (command, rows) in [("one", [("a", 1.0), ("b", 2.0)]), ("two", [("a", 3.0), ("a", 4.0)])] {
            results.add_setting(setting(command)).expect("kept in memory");
            for (row, rate) in rows {
                results.add_run(run(row, rate)).expect("kept in memory");
            }
        }
        results.write_to(&path).expect("writable");

        let mut loaded = Results::default();
        loaded.load(&path).expect("readable");
        loaded.add_setting(setting("three")).expect("kept in memory");
        loaded.add_run(run("b", 5.0)).expect("kept in memory");

        assert_eq!(rates(&loaded, "a"), [Some(3.0), Some(4.0)]);
        assert_eq!(rates(&loaded, "b"), [Some(5.0)]);
        assert_eq!(loaded.rows(), ["a", "b"]);
        let commands: Vec<&str> = loaded.settings().map(|setting| setting.command.as_str()).collect();
        assert_eq!(commands, ["two", "three"], "nothing on the page is of the first one any more");
    }

    #[test]
    fn a_file_that_begins_with_a_run_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("runs.jsonl");
        let line = serde_json::to_string(&Line::Run(run("a", 1.0))).expect("a line");
        std::fs::write(&path, line).expect("writable");

        let refused = Results::default().load(&path).expect_err("no setting");

        assert!(format!("{refused:#}").contains("runs.jsonl:1: a run before any setting"), "{refused:#}");
    }
}
