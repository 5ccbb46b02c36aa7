//! `levee dev --sites 2`, driven from a second process as in the README.

use std::fs::File;
use std::path::Path;
use std::process::Child;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api_ok, connect_to, read_all};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use levee_tests::{mqtt, skip, spawn, tools};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// `levee dev` derives its other ports from this one. They are all below those that other tests reserve.
const FIRST_PORT: &str = "5222";

/// A running `levee dev`. Its nodes end when it does.
struct Dev {
    process: Child,
    program: Program,
    dir: Dir,
}

impl Dev {
    fn start(program: Program) -> Result<Self> {
        let dir = Dir::new("dev")?;
        let mut command = std::process::Command::new(program.path());
        command.args(["dev", "--sites", "2", "--port", FIRST_PORT, "--dir"]).arg(dir.path());
        let process = spawn::start(&command, Some(File::create(dir.path().join("output"))?))?;
        Ok(Self { process, program, dir })
    }

    async fn run(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::new(self.program.path());
        tools::output(command.arg("dev").args(arguments).arg("--dir").arg(self.dir.path())).await
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("output")).unwrap_or_default()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        println!("{}", self.output());
    }
}

/// One field of each line of `levee dev status` that begins with `prefix`.
fn column(status: &str, prefix: &str, pick: fn(&str) -> Option<&str>) -> Vec<String> {
    status.lines().filter(|line| line.starts_with(prefix)).filter_map(pick).map(str::to_owned).collect()
}

fn urls(status: &str, prefix: &str) -> Vec<String> {
    column(status, prefix, |line| line.split_whitespace().nth(1))
}

fn pids(status: &str, prefix: &str) -> Vec<String> {
    column(status, prefix, |line| Some(line.split_once(" pid ")?.1))
}

fn is_running(pid: &str) -> bool {
    Path::new("/proc").join(pid).exists()
}

#[tokio::test]
async fn two_linked_sites_survive_killing_and_starting_one() -> Result<()> {
    let program = Program::subject()?;
    if !program.is_levee() {
        skip::not_claimed("levee dev", "it is Levee's command");
        return Ok(());
    }
    let mut dev = Dev::start(program)?;
    let status =
        wait_until("the sites are up", PATIENCE, async || dev.run(&["status"]).await.map(Some)).await?;
    let (east, west) = (connect_to(&urls(&status, "east")).await?, connect_to(&urls(&status, "west")).await?);
    ensure!(dev.output().contains(&format!("levee site protect --server {}\n", urls(&status, "west")[0])));
    ensure!(!dev.output().contains("[INF]"));
    for node in column(&status, "", |line| line.split(' ').next()) {
        let log = std::fs::read_to_string(dev.dir.path().join(node).join("levee.log"))?;
        ensure!(
            log.contains("TLS required for route connections") && !log.contains("max_connections"),
            "{log}"
        );
    }
    let output = dev.output();
    let brokers = output.lines().find_map(|line| line.strip_prefix("MQTT:")).context("no MQTT ports")?;
    let broker = brokers.trim().split(',').next().unwrap_or_default().parse()?;
    wait_until("MQTT is served", PATIENCE, async || mqtt::Connection::open(broker, "dev").await.map(Some))
        .await?;
    ensure!(dev.output().contains("Console: http://127.0.0.1:"));
    let config = json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 });
    wait_until("east has three servers", PATIENCE, async || {
        api_ok(&east, "STREAM.CREATE.S", &config).await.map(Some)
    })
    .await?;
    fill(&east, "s", 10).await?;
    let west_sees_the_stream = async || {
        wait_until("west reaches east over the link", PATIENCE, async || {
            let response = west.request("$JS.east.API.STREAM.INFO.S", "".into()).await?;
            let info: Value = serde_json::from_slice(&response.payload)?;
            Ok((info["state"]["messages"] == 10).then_some(()))
        })
        .await
    };
    west_sees_the_stream().await?;

    for (arguments, cause) in
        [(&["kill", "north"][..], "no site or server \"north\""), (&[], "another `levee dev` is running")]
    {
        let error = dev.run(arguments).await.err().context("accepted")?;
        ensure!(error.to_string().contains(cause), "{error}");
    }
    dev.run(&["kill", "east"]).await?;
    ensure!(pids(&status, "east").len() == 3 && !pids(&status, "east").iter().any(|pid| is_running(pid)));
    ensure!(pids(&dev.run(&["status"]).await?, "") == pids(&status, "west"));
    api_ok(&west, "INFO", &Value::Null).await?;

    dev.run(&["start", "east"]).await?;
    ensure!(read_all(&connect_to(&urls(&status, "east")).await?, "S").await?.len() == 10);
    west_sees_the_stream().await?;

    let all = pids(&dev.run(&["status"]).await?, "");
    kill_process(Pid::from_child(&dev.process), Signal::TERM)?;
    let end = wait_until("levee dev ends", PATIENCE, async || Ok(dev.process.try_wait()?)).await?;
    ensure!(end.success() && all.len() == 6 && !all.iter().any(|pid| is_running(pid)));
    Ok(())
}
