//! Runs the lines of `bare-metal.md` as they are printed. Each machine has its own network namespace, `/etc` and `/var/lib`. The
//! script `stand-in` replaces the build, apt, SSH, sudo and systemd; `package` and `systemd` test the package and the unit.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use levee_tests::network::{self, Network};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, spawn, tools};
use serde_json::Value;

use crate::package::{in_repository, shell};

const TEST: &str = "guide::the_printed_lines_set_up_three_machines";
const SERVERS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const OPERATOR: &str = "10.0.0.9";

#[tokio::test]
async fn the_printed_lines_set_up_three_machines() -> Result<()> {
    let Some(nats) = tools::nats_cli() else { return skip::missing(TEST, "it needs `nats`") };
    if !network::is_within() {
        return tokio::task::spawn_blocking(|| network::run_within(TEST)).await?;
    }
    let guide = fs::read_to_string(in_repository("deploy/docs/bare-metal.md"))?;
    let lines: Vec<&str> = guide.split("```\n").skip(1).step_by(2).flat_map(str::lines).collect();
    let quoted = |start: &str| {
        guide
            .split('`')
            .find(|text| text.starts_with(start))
            .with_context(|| format!("no `{start}` in the guide"))
    };
    assert_eq!(lines.len(), 10);
    let network = Network::new(4)?;
    let mut machines = Machines::new(&network, nats).await?;

    let mut printed = String::new();
    for line in &lines {
        if line.starts_with("levee status") {
            machines.start_servers().await?;
            machines.await_status(line, [quoted("Cluster prod")?, quoted("3 of 3")?]).await?;
        } else {
            printed = machines.run(OPERATOR, line).await?;
        }
    }

    let (console, password) = (quoted("https://10.")?, printed.trim().trim_end_matches(','));
    let login = format!(
        r#"curl -fsS --noproxy '*' --cacert prod/certs/ca.pem -H 'levee-console: 1' -d '{{"user": "ops", {password}}}' {console}/api/session"#
    );
    machines.prints(&login, "token").await?;
    machines.prints("levee export --context prod/ops.json --account APP", "ORDERS").await?;

    let copy = lines.iter().find(|line| line.contains("scp -r")).context("the line that copies")?;
    let key = machines.run(SERVERS[2], "cat /etc/levee/n3.key").await?;
    machines.run(OPERATOR, &format!("{}; {copy}", quoted("levee certs")?)).await?;
    ensure!(machines.run(SERVERS[2], "cat /etc/levee/n3.key").await? != key, "the certificate is renewed");
    Ok(())
}

struct Machines {
    dir: Dir,
    nats: PathBuf,
    servers: Vec<Child>,
}

impl Machines {
    async fn new(network: &Network, nats: PathBuf) -> Result<Self> {
        let machines = Self { dir: Dir::new("guide")?, nats, servers: Vec::new() };
        let (dir, stand_in) = (machines.dir.path(), in_repository("tests/admin/stand-in"));
        link(Program::subject()?.path(), &dir.join("bin"), &["levee"])?;
        link(&stand_in, &dir.join("bin"), &["on", "apt", "scp", "ssh", "sudo", "systemctl"])?;
        link(&stand_in, &dir.join(OPERATOR).join("home/levee/deploy"), &["package", "nats-cli"])?;
        // These hosts have mount namespaces too.
        let hosts = network.hosts_that_share("machines", &dir.join("hosts"))?;
        for (address, host) in SERVERS.into_iter().chain([OPERATOR]).zip(hosts) {
            let prepare = format!(
                "umask 022; mkdir -p {address}/{{etc,lib,home}}; cp /etc/{{hosts,passwd,ld.so.cache}} {address}/etc\n\
                 ip route add {address} via {}",
                host.address
            );
            shell(dir, &prepare).await?;
            fs::write(dir.join(address).join("within"), host.within.join("\n"))?;
            machines.run(address, &format!("ip address add {address} dev eth0")).await?;
        }
        Ok(machines)
    }

    fn command(&self, address: &str, line: &str) -> Command {
        let bin = self.dir.path().join("bin");
        let mut command = Command::new(bin.join("on"));
        command.args([address, line]).env("MACHINES", self.dir.path()).env("LEVEE_NATS_CLI", &self.nats);
        command.env("PATH", format!("{}:/usr/bin:/usr/sbin:/bin:/sbin", bin.display()));
        command
    }

    async fn run(&self, address: &str, line: &str) -> Result<String> {
        tools::output(&mut self.command(address, line).into()).await
    }

    async fn prints(&self, line: &str, text: &str) -> Result<()> {
        wait_until(line, PATIENCE, async || {
            let printed = self.run(OPERATOR, line).await?;
            ensure!(printed.contains(text), "{printed}");
            Ok(Some(()))
        })
        .await
    }

    /// The status may warn only that the disk of the machine that runs the test is filling.
    async fn await_status(&self, line: &str, texts: [&str; 2]) -> Result<()> {
        wait_until(line, PATIENCE, async || {
            let printed = self.run(OPERATOR, line).await?;
            let mut warnings = printed.lines().filter(|row| row.starts_with("warning"));
            ensure!(warnings.all(|row| row.contains("LeveeDiskFilling")), "{printed}");
            ensure!(texts.iter().all(|text| printed.contains(text)), "{printed}");
            Ok(Some(()))
        })
        .await
    }

    /// Starts one after another with the unit's command, and waits for each as `systemctl` does.
    async fn start_servers(&mut self) -> Result<()> {
        self.check_configuration().await?;
        let unit = fs::read_to_string(in_repository("deploy/debian/levee.service"))?;
        let start =
            unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/")).context("ExecStart")?;
        for address in SERVERS {
            let dir = self.dir.path().join(address);
            ensure!(
                dir.join("enabled").exists() && dir.join("started").exists(),
                "{address} was not started"
            );
            let command = self.command(address, &format!("exec {start}"));
            self.servers.push(spawn::start(&command, Some(File::create(dir.join("log"))?))?);
            wait_until("the server is ready", PATIENCE, async || {
                let log = fs::read_to_string(dir.join("log"))?;
                ensure!(log.contains("Server is ready"), "{log}");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// `levee check` may warn only of the machine that runs the test.
    async fn check_configuration(&self) -> Result<()> {
        let report = self.run(SERVERS[0], "levee check -c /etc/levee/levee.conf --json 2>/dev/null").await?;
        let report: Value = serde_json::from_str(&report)?;
        for found in report["checks"].as_array().context("checks")? {
            let is_of_machine =
                matches!(found["check"].as_str(), Some("clock" | "fsync" | "open files" | "store"));
            ensure!(found["result"] == "ok" || is_of_machine, "{found}");
        }
        Ok(())
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for server in &mut self.servers {
            // They exit with the test process in any case.
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

fn link(program: &Path, dir: &Path, names: &[&str]) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    names.iter().try_for_each(|name| symlink(program, dir.join(name)))
}
