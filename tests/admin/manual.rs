//! Reads a task from the manual: the commands that follow `$ ` in its code blocks, and the output below each.

use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;

use crate::package::in_repository;

/// Times, ids made of times, durations, sizes and versions.
static UNSTABLE: LazyLock<Regex> = LazyLock::new(|| {
    let kinds = [
        r"\d{4}-\d\d-\d\d([T ][\d:.]+Z)?",
        r"\d{8}T[\d.]+Z",
        r"\b[\d.]+ (m?s|B|[KM]iB)\b",
        r"\b0\.\d+\.\d+(-dev)? ",
    ];
    Regex::new(&kinds.join("|")).expect("a valid pattern")
});

/// A command, and lines that it must print in this order. `...` stands for any text.
pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) output: Vec<String>,
}

pub(crate) fn page(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(in_repository(&format!("deploy/docs/{name}")))?)
}

/// The text between a heading and the next one.
pub(crate) fn section(name: &str, heading: &str) -> Result<String> {
    let page = page(name)?;
    let (_, rest) =
        page.split_once(&format!("# {heading}\n")).with_context(|| format!("no {heading:?} in {name}"))?;
    Ok(rest.split("\n#").next().unwrap_or_default().to_owned())
}

pub(crate) fn steps(section: &str) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for block in section.split("```").skip(1).step_by(2).filter(|block| block.trim_start().starts_with("$ "))
    {
        let mut lines = block.trim().lines().map(str::trim).peekable();
        while let Some(first) = lines.next() {
            let mut command = first.trim_start_matches("$ ").to_owned();
            while command.starts_with("for ") && !command.ends_with("done") {
                command = format!("{command}\n{}", lines.next().context("a loop without its end")?);
            }
            let output = std::iter::from_fn(|| lines.next_if(|line| !line.starts_with("$ ")));
            steps.push(Step { command, output: output.map(str::to_owned).collect() });
        }
    }
    ensure!(!steps.is_empty(), "no commands in {section}");
    Ok(steps)
}

impl Step {
    pub(crate) fn compare(&self, printed: &str) -> Result<()> {
        let mut lines = printed.lines().map(stable);
        for expected in self.output.iter().filter(|line| !matches!(line.as_str(), "" | "...")) {
            let pattern = regex::escape(&stable(expected)).replace(r"\.\.\.", ".*");
            let pattern = Regex::new(&format!("^{pattern}$"))?;
            ensure!(
                lines.any(|line| pattern.is_match(&line)),
                "the manual says that `{}` prints\n{expected}\nbut it has printed\n{printed}",
                self.command
            );
        }
        Ok(())
    }
}

fn stable(line: &str) -> String {
    UNSTABLE.replace_all(line, "_ ").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn output_may_differ_from_the_manual_only_in_its_unstable_parts() -> Result<()> {
    let steps = steps("```\n$ run\n3 of 3 until 2029-01-03, ...\n...\nMoved  47 B.\n```")?;

    steps[0].compare("first\n3 of 3 until 2031-02-02, and more\nMoved 1.5 KiB.")?;
    assert!(steps[0].compare("2 of 3 until 2029-01-03, and more\nMoved 47 B.").is_err());
    assert!(steps[0].compare("Moved 47 B.\n3 of 3 until 2029-01-03, and more").is_err());
    Ok(())
}
