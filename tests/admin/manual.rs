//! Reads a task from the manual: the commands that follow `$ ` in its code blocks, and the output below each.

use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;

use crate::package::in_repository;

/// What differs from run to run.
static UNSTABLE: LazyLock<Regex> = LazyLock::new(|| {
    let kinds = [
        // Times, and the ids and sequences that are made of them.
        r"\d{4}-\d\d-\d\d([T ][\d:.]+Z?)?",
        r"\d{8}T[\d.]+Z|\b\d{14,15}\b",
        r"\b\d\d:\d\d:\d\d\b",
        r"@\[[\d.]+\]",
        // Durations, sizes and versions.
        r"\b[\d.]+ (m?s|B|[KM]iB)\b",
        r"\b0\.\d+\.\d+(-dev)? ",
        // The contents of a backup, and of a bundle.
        r"\bparts/[0-9a-f/]+",
        r"\b\d+ (parts?|files)\b",
        // The results of elections.
        r"\b(meta leader|Leader:) n\d",
    ];
    Regex::new(&kinds.join("|")).expect("a valid pattern")
});

/// What differs in `levee status`, once the rest is masked: a server's uptime, clients and leaders, a stream's leader, and the number
/// of warnings, which includes those about the machine that runs the test.
static UNSTABLE_STATUS: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"( online _) \w+s \d+ \d+|( at risk| working) n\d| \d+ warnings?,").expect("a valid pattern")
});

/// Output with which a command is expected to fail.
static FAILURE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^nats: error: |^levee [a-z -]+: |UNHEALTHY|DAMAGED|INCOMPLETE").expect("a valid pattern")
});

static HERE_DOCUMENT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"<< ?'?(\w+)").expect("a valid pattern"));

/// A command, and lines that it must print in this order. `...` stands for any text.
pub(crate) struct Step {
    /// Its page and line, as in `build/streams.md:12`.
    pub(crate) place: String,
    heading: String,
    pub(crate) command: String,
    pub(crate) output: Vec<String>,
}

pub(crate) fn page(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(in_repository(&format!("deploy/docs/{name}")))?)
}

/// The names of the index and of the pages in the manual's folders, such as `build/streams.md`.
pub(crate) fn pages() -> Result<Vec<String>> {
    let root = in_repository("deploy/docs");
    let (mut names, mut paths) = (Vec::new(), vec![root.clone()]);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            for entry in std::fs::read_dir(path)? {
                paths.push(entry?.path());
            }
        } else if path.extension().is_some_and(|extension| extension == "md") {
            names.push(path.strip_prefix(&root)?.to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// All steps of a page.
pub(crate) fn steps(name: &str) -> Result<Vec<Step>> {
    parse(name, &page(name)?)
}

/// The steps between a heading and the next one, after the reader's replacements.
pub(crate) fn task(name: &str, heading: &str, replacements: &[(&str, &str)]) -> Result<Vec<Step>> {
    let text = replacements.iter().fold(page(name)?, |text, (old, new)| text.replace(old, new));
    let mut steps = parse(name, &text)?;
    steps.retain(|step| step.heading == heading);
    ensure!(!steps.is_empty(), "no commands below {heading:?} in {name}");
    Ok(steps)
}

/// Splits a task before the first command that begins with `start`, for a test that must act in between.
pub(crate) fn split_before<'a>(steps: &'a [Step], start: &str) -> Result<(&'a [Step], &'a [Step])> {
    let at = steps.iter().position(|step| step.command.starts_with(start));
    Ok(steps.split_at(at.with_context(|| format!("the task has no `{start}`"))?))
}

fn parse(name: &str, text: &str) -> Result<Vec<Step>> {
    let (mut steps, mut heading) = (Vec::new(), "");
    let mut lines = text.lines().zip(1..);
    while let Some((line, _)) = lines.next() {
        if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        }
        let Some((indent, _)) = line.split_once("```") else { continue };
        // A here-document keeps its own indentation.
        let mut block = lines
            .by_ref()
            .take_while(|(line, _)| line.trim() != "```")
            .map(|(line, number)| (line.strip_prefix(indent).unwrap_or(line), number))
            .skip_while(|(line, _)| !line.starts_with("$ "))
            .peekable();
        while let Some((first, number)) = block.next() {
            let (place, mut command) =
                (format!("{name}:{number}"), first.trim_start_matches("$ ").to_owned());
            while is_unfinished(&command) {
                command.push('\n');
                command += block.next().with_context(|| format!("{place}: the command has no end"))?.0;
            }
            let output = std::iter::from_fn(|| block.next_if(|(line, _)| !line.starts_with("$ ")));
            let output = output.map(|(line, _)| line.trim().to_owned()).collect();
            steps.push(Step { place, heading: heading.to_owned(), command, output });
        }
    }
    Ok(steps)
}

fn is_unfinished(command: &str) -> bool {
    if let Some(found) = HERE_DOCUMENT.captures(command) {
        return command.lines().last() != Some(&found[1]);
    }
    command.ends_with(['\\', '|'])
        || command.starts_with("for ") && !command.split_whitespace().any(|word| word == "done")
}

impl Step {
    pub(crate) fn shows_failure(&self) -> bool {
        self.output.iter().any(|line| FAILURE.is_match(line))
    }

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
    let line = UNSTABLE.replace_all(line, "_ ").split_whitespace().collect::<Vec<_>>().join(" ");
    UNSTABLE_STATUS.replace(&line, "$1$2").into_owned()
}

#[test]
fn output_may_differ_from_the_manual_only_in_its_unstable_parts() -> Result<()> {
    let steps = parse("page", "```\n$ run\n3 of 3 until 2029-01-03, ...\n...\nMoved  47 B.\n```")?;

    steps[0].compare("first\n3 of 3 until 2031-02-02, and more\nMoved 1.5 KiB.")?;
    assert!(steps[0].compare("2 of 3 until 2029-01-03, and more\nMoved 47 B.").is_err());
    assert!(steps[0].compare("Moved 47 B.\n3 of 3 until 2029-01-03, and more").is_err());
    Ok(())
}

#[test]
fn a_row_of_the_status_must_have_the_state_and_the_replicas_of_the_manual() -> Result<()> {
    let steps = parse("page", "```\n$ run\nn1  online  0.7.0  6s  1  1  1  47 B\n```")?;

    steps[0].compare("n1 online 0.8.0 1m12s 0 0 1 2 KiB")?;
    assert!(steps[0].compare("n1 online 0.7.0 6s 1 1 2 47 B").is_err());
    assert!(steps[0].compare("n1 offline 0.7.0 6s 1 1 1 47 B").is_err());
    Ok(())
}

#[test]
fn a_command_may_have_several_lines() -> Result<()> {
    let text = "# Task\n ```\n # a comment\n $ cat <<END\n a:\n   b\n END\n $ one \\\n   two\n printed\n ```";

    let steps = parse("page", text)?;

    let read: Vec<_> = steps.iter().map(|step| [&step.heading, &step.place, &step.command]).collect();
    assert_eq!(read, [["Task", "page:4", "cat <<END\na:\n  b\nEND"], ["Task", "page:8", "one \\\n  two"]]);
    assert_eq!(steps[1].output, ["printed"]);
    Ok(())
}
