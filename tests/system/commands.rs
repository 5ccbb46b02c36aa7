//! The commands of the `nats` CLI whose output varies between runs, on Levee and on nats-server. `compat/commands.rs`
//! compares the others line by line.
//!
//! A line of `commands/*.txt` is `[1|3] [&] user: [tty] command => pattern && !pattern`. The command must succeed, and
//! its output must match each pattern, and none that starts with `!`. A number limits it to that many nodes, and `tty` gives it
//! a terminal. `&` leaves it running: the other commands of its paragraph are repeated until its output matches.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Setup;
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::system::{add_orders, login, server_id, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use regex::Regex;
use tokio::process::{Child, Command};
use tokio::time::timeout;

struct Step<'a> {
    is_background: bool,
    user: &'a str,
    command: &'a str,
    patterns: &'a str,
}

impl<'a> Step<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (is_background, line) = line.strip_prefix("& ").map_or((false, line), |rest| (true, rest));
        let (user, rest) = line.split_once(": ")?;
        let (command, patterns) = rest.split_once(" => ")?;
        Some(Self { is_background, user, command, patterns })
    }

    fn check(&self, output: &Path) -> Result<()> {
        let printed = read(output)?;
        for pattern in self.patterns.split(" && ") {
            let (is_wanted, regex) = pattern.strip_prefix('!').map_or((true, pattern), |rest| (false, rest));
            ensure!(
                Regex::new(regex)?.is_match(&printed) == is_wanted,
                "expected /{pattern}/ in:\n{printed}"
            );
        }
        Ok(())
    }
}

fn read(output: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(output)?).into_owned())
}

struct Cli {
    program: PathBuf,
    url: String,
    dir: Dir,
}

impl Cli {
    /// Starts a command, and returns the file of its output.
    fn spawn(&self, step: &Step<'_>) -> Result<(Child, PathBuf)> {
        let output = self.dir.path().join(format!("{}.out", rand::random::<u64>()));
        let mut command = Command::new(&self.program);
        match step.command.strip_prefix("tty ") {
            Some(line) => {
                command = Command::new("script");
                // `nats top` ignores the hangup of its terminal.
                let line = format!("stty rows 60 cols 200; exec setpriv --pdeathsig KILL \"$NATS\" {line}");
                command.args(["-qfec", &line, "/dev/null"]).env("NATS", &self.program).stdin(Stdio::piped())
            }
            None => command.args(step.command.split_whitespace()).stdin(Stdio::null()),
        };
        let file = File::create(&output)?;
        command
            .envs([("NATS_URL", &*self.url), ("NATS_USER", step.user), ("NATS_PASSWORD", "secret")])
            .envs([("HOME", "/nonexistent"), ("SHELL", "/bin/sh"), ("TERM", "xterm"), ("NO_COLOR", "1")])
            .current_dir(self.dir.path())
            .stdout(file.try_clone()?)
            .stderr(file)
            .kill_on_drop(true);
        Ok((command.spawn()?, output))
    }

    /// Retries, because the CLI stops waiting for a slow server, and a change may not have reached every node yet.
    async fn run(&self, step: &Step<'_>) -> Result<()> {
        wait_until(&format!("nats {}", step.command), PATIENCE, async || {
            let (mut child, output) = self.spawn(step)?;
            let status = timeout(PATIENCE / 2, child.wait()).await;
            ensure!(matches!(status, Ok(Ok(status)) if status.success()), "{status:?}:\n{}", read(&output)?);
            step.check(&output).map(Some)
        })
        .await
    }

    async fn run_paragraph(&self, steps: &[Step<'_>]) -> Result<()> {
        let (background, foreground): (Vec<_>, Vec<_>) = steps.iter().partition(|step| step.is_background);
        let running: Vec<_> = background.iter().map(|step| self.spawn(step)).collect::<Result<_>>()?;
        for step in &foreground {
            self.run(step).await?;
        }
        for (step, (_, output)) in background.iter().zip(&running) {
            wait_until(&format!("nats {}", step.command), PATIENCE, async || {
                if step.check(output).is_err() {
                    for step in &foreground {
                        self.run(step).await?;
                    }
                }
                step.check(output).map(Some)
            })
            .await?;
        }
        Ok(())
    }
}

async fn run_list(server: Program, program: PathBuf, list: &str, nodes: usize) -> Result<()> {
    let cluster = start(Setup { program: Some(server), ..with_accounts(nodes) }).await?;
    add_orders(&cluster).await?;
    let mut idle = login(cluster.node(0), "bob").await?;
    idle.send(b"SUB idle 1\r\n").await?;
    idle.until_pong().await?;
    let list = list
        .replace("{n}", &nodes.to_string())
        .replace("{id}", &server_id(&idle)?)
        .replace("{cid}", &idle.info()["client_id"].to_string())
        .replace("{url}", &cluster.node(0).url());
    let cli = Cli { program, url: cluster.node(nodes / 2).url(), dir: Dir::new("commands")? };
    std::fs::write(cli.dir.path().join("file"), "contents")?;

    for paragraph in list.split("\n\n") {
        let lines = paragraph.lines().map(|line| line.strip_prefix(&format!("{nodes} ")).unwrap_or(line));
        let lines = lines.filter(|line| !line.starts_with(['#', '1', '3']));
        let steps = lines.map(|line| Step::parse(line).with_context(|| line.to_owned()));
        cli.run_paragraph(&steps.collect::<Result<Vec<_>>>()?).await?;
    }
    Ok(())
}

/// nats-server must pass as well, which shows that the patterns ask for its behavior.
async fn run_on_both(list: &str, nodes: usize) -> Result<()> {
    let (Some(cli), Some(reference)) = (tools::nats_cli(), tools::nats_server()) else {
        return skip::missing("the commands of the nats CLI", "there is no `nats` or no nats-server");
    };
    // A cluster of nats-server now and then gets stuck in these operations. One pass proves the patterns.
    let on_reference = async {
        for _ in 0..2 {
            let Err(error) = run_list(reference.clone(), cli.clone(), list, nodes).await else {
                return Ok(());
            };
            println!("a run on nats-server failed: {error:#}");
        }
        run_list(reference, cli.clone(), list, nodes).await
    };
    let (on_reference, on_subject) =
        tokio::join!(on_reference, run_list(Program::subject()?, cli.clone(), list, nodes));
    on_subject.context("on the server under test")?;
    on_reference.context("on nats-server")
}

#[tokio::test]
async fn reports_work_on_one_node() -> Result<()> {
    run_on_both(include_str!("commands/reports.txt"), 1).await
}

#[tokio::test]
async fn reports_work_on_three_nodes() -> Result<()> {
    run_on_both(include_str!("commands/reports.txt"), 3).await
}

#[tokio::test]
async fn an_audit_of_a_standalone_server_has_its_streams() -> Result<()> {
    let Some(cli) = tools::nats_cli() else { return skip::missing("nats audit", "there is no `nats`") };
    let list = "ops: audit gather --output audit.zip --no-progress --trace => Discovered stream ORDERS && Archive created
ops: audit analyze audit.zip => PASS: [1-9] && FAIL: 0";
    run_list(Program::subject()?, cli, list, 1).await
}

#[tokio::test]
async fn operations_work_on_one_node() -> Result<()> {
    run_on_both(include_str!("commands/operations.txt"), 1).await
}

#[tokio::test]
async fn operations_work_on_three_nodes() -> Result<()> {
    run_on_both(include_str!("commands/operations.txt"), 3).await
}
