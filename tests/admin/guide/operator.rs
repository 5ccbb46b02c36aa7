//! A reader of the manual, who types its commands into a shell on their own machine and compares what they print.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{network, skip, tools};

use super::coverage;
use crate::machines::{Machines, OPERATOR};
use crate::manual::{self, Step};

/// Commands that change nothing, and so can be repeated until the cluster has caught up with the manual.
const QUERIES: [&str; 7] = [
    "curl ",
    "levee option list",
    "levee status",
    "levee upgrade status",
    "nats stream get",
    "nats stream info",
    "promtool query",
];

/// `nats sub` waits forever for a message that does not arrive.
const LONGEST_COMMAND: Duration = Duration::from_secs(300);

/// Each command has a process of its own, so a file carries the variables and the directory from one to the next.
const RESUME_SHELL: &str =
    r#". "$MACHINE/variables"; cd "$PWD"; set -a; trap 'export -p >"$MACHINE/variables"' EXIT"#;
/// Where a background job of the manual prints.
const TERMINAL: &str = r#""$MACHINE/terminal""#;

pub(super) struct Operator {
    pub(super) machines: Machines,
    /// The lines that have changed the PATH. Other variables last only for their shell.
    profile: String,
    /// The places of the steps that have run.
    performed: BTreeSet<String>,
}

impl Operator {
    /// `None` if the test is skipped, or has run in a private network of its own.
    pub(super) async fn start(test: &'static str) -> Result<Option<Self>> {
        let Some(nats) = tools::nats_cli() else {
            return skip::missing(test, "it needs `nats`").map(|()| None);
        };
        if !network::is_within() {
            return tokio::task::spawn_blocking(move || network::run_within(test)).await?.map(|()| None);
        }
        let machines = Machines::new(nats).await?;
        let operator = Self { machines, profile: String::new(), performed: BTreeSet::new() };
        operator.open_shell().await?;
        Ok(Some(operator))
    }

    pub(super) async fn open_shell(&self) -> Result<()> {
        let script = format!("{}export -p >\"$MACHINE/variables\"", self.profile);
        self.machines.run(OPERATOR, &script).await.map(drop)
    }

    /// Does a task in a new shell, and returns the number of its commands.
    pub(super) async fn follow(
        &mut self,
        page: &str,
        heading: &str,
        replacements: &[(&str, &str)],
    ) -> Result<usize> {
        let steps = manual::task(page, heading, replacements)?;
        self.open_shell().await?;
        self.perform(&steps).await?;
        Ok(steps.len())
    }

    /// Continues in the open shell.
    pub(super) async fn perform(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps.iter().filter(|step| !coverage::is_exempt(step)) {
            let printed = self.enter(step).await.with_context(|| step.place.clone())?;
            // With `--nocapture`, this is the output to copy into the manual.
            print!("$ {}\n{printed}", step.command);
            self.performed.insert(step.place.clone());
        }
        Ok(())
    }

    /// Fails if a command of these pages has not run.
    pub(super) fn has_followed(&self, pages: &[&str]) -> Result<()> {
        pages.iter().try_for_each(|page| coverage::demand_all(page, &self.performed))
    }

    /// Runs a script in the open shell.
    pub(super) async fn run(&self, script: &str) -> Result<String> {
        self.machines.run(OPERATOR, &format!("{RESUME_SHELL}\n{script}")).await
    }

    /// Starts a command in the background, and waits until the script `is_ready` succeeds.
    pub(super) async fn start_job(&mut self, command: &str, log: &str, is_ready: &str) -> Result<()> {
        self.machines
            .start(OPERATOR, &format!(". \"$MACHINE/variables\"; exec >{log} 2>&1; exec {command}"))?;
        wait_until(command, PATIENCE, async || self.run(is_ready).await.map(Some)).await.map(drop)
    }

    async fn enter(&mut self, step: &Step) -> Result<String> {
        if step.command.starts_with("export PATH=") {
            self.profile += &format!("{}\n", step.command);
        }
        if QUERIES.iter().any(|query| step.command.starts_with(query)) {
            return self.await_output(step).await;
        }
        let printed = if let Some(subscriber) = step.command.strip_suffix(" &") {
            // `nats sub` says that it subscribes before it does.
            let has_subscribed = r#"curl -sS 127.0.0.1:8222/connz | grep '"subscriptions": [1-9]'"#;
            self.start_job(subscriber, TERMINAL, has_subscribed).await.map(|()| String::new())?
        } else {
            self.run_step(step).await?
        };
        if let Err(difference) = step.compare(&printed) {
            return self.await_job(step, &printed).await?.ok_or(difference);
        }
        // Where the manual shows the lines that a command prints, it also says to run them.
        if step.output.iter().any(|line| line.starts_with("scp ")) {
            for line in printed.lines().filter(|line| line.starts_with("  ")) {
                assert_eq!(self.run(line).await?, "", "{line}");
            }
        }
        Ok(printed)
    }

    async fn run_step(&self, step: &Step) -> Result<String> {
        let script = if step.shows_failure() {
            format!("if {}\nthen echo 'It did not fail.'; exit 1; fi", step.command)
        } else {
            step.command.clone()
        };
        tokio::time::timeout(LONGEST_COMMAND, self.run(&script)).await.context("the command does not end")?
    }

    /// Repeats a query as a reader would.
    async fn await_output(&self, step: &Step) -> Result<String> {
        let may_warn = step.output.iter().any(|row| row.starts_with("warning"));
        wait_until(&step.command, PATIENCE, async || {
            let printed = self.run_step(step).await?;
            // The disk of the machine that runs the test may be filling.
            let mut warnings = printed.lines().filter(|row| row.starts_with("warning"));
            ensure!(may_warn || warnings.all(|row| row.contains("LeveeDiskFilling")), "{printed}");
            step.compare(&printed)?;
            Ok(Some(printed))
        })
        .await
    }

    /// Waits until the background job has printed the rest of a step's output. `None` if there is no job.
    async fn await_job(&self, step: &Step, printed: &str) -> Result<Option<String>> {
        let read = format!("cat {TERMINAL}");
        if self.run(&read).await.is_err() {
            return Ok(None);
        }
        let all = wait_until(&step.command, PATIENCE, async || {
            let all = format!("{printed}{}", self.run(&read).await?);
            step.compare(&all).map(|()| Some(all))
        });
        all.await.map(Some)
    }
}
