//! The machines of the manual. Each has its own network namespace, `/etc` and `/var/lib`. The script `stand-in` replaces
//! the build, apt, SSH, sudo and systemd; `package` and `systemd` test the package and the unit.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::Result;
use levee_tests::network::Network;
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::{spawn, tools};

use crate::package::{in_repository, shell};

pub(crate) const SERVERS: [&str; 4] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"];
pub(crate) const OPERATOR: &str = "10.0.0.9";

pub(crate) struct Machines {
    /// The stand-ins for systemd, and background jobs. Each server ends with the one that started it.
    processes: Vec<Child>,
    nats: PathBuf,
    _network: Network,
    dir: Dir,
}

impl Machines {
    /// Allowed only inside a private network.
    pub(crate) async fn new(nats: PathBuf) -> Result<Self> {
        let (network, dir) = (Network::new(SERVERS.len() + 1)?, Dir::new("guide")?);
        // These hosts have mount namespaces too.
        let hosts = network.hosts_that_share("machines", &dir.path().join("hosts"))?;
        let mut machines = Self { processes: Vec::new(), nats, _network: network, dir };
        let (dir, stand_in) = (machines.dir.path().to_owned(), in_repository("tests/admin/stand-in"));
        link(Program::subject()?.path(), &dir.join("bin"), &["levee"])?;
        link(&stand_in, &dir.join("bin"), &["on", "apt", "scp", "ssh", "sudo", "systemctl", "systemd"])?;
        link(&stand_in, &dir.join(OPERATOR).join("home/levee/deploy"), &["package", "nats-cli"])?;
        for (address, host) in SERVERS.into_iter().chain([OPERATOR]).zip(hosts) {
            let prepare = format!(
                "umask 022; mkdir -p {address}/{{etc,lib,home}}; cp /etc/{{hosts,passwd,ld.so.cache}} {address}/etc\n\
                 mkfifo {address}/starts; ip route add {address} via {}",
                host.address
            );
            shell(&dir, &prepare).await?;
            fs::write(dir.join(address).join("within"), host.within.join("\n"))?;
            machines.run(address, &format!("ip address add {address} dev eth0")).await?;
            machines.start(address, "exec systemd")?;
        }
        Ok(machines)
    }

    /// Runs a script in the machine's home directory, and returns its output and its errors.
    pub(crate) async fn run(&self, address: &str, script: &str) -> Result<String> {
        tools::output(&mut self.command(address, &format!("exec 2>&1; {script}")).into()).await
    }

    /// Starts a script, which must end with `exec` for its program to stop with the machines.
    pub(crate) fn start(&mut self, address: &str, script: &str) -> Result<()> {
        self.processes.push(spawn::start(&self.command(address, script), None)?);
        Ok(())
    }

    /// Puts a program on the PATH of all machines.
    pub(crate) fn install(&self, program: &Path, name: &str) -> Result<()> {
        Ok(link(program, &self.dir.path().join("bin"), &[name])?)
    }

    fn command(&self, address: &str, script: &str) -> Command {
        let bin = self.dir.path().join("bin");
        let mut command = Command::new(bin.join("on"));
        command.args([address, script]).env("MACHINES", self.dir.path()).env("LEVEE_NATS_CLI", &self.nats);
        command.env("LEVEE_UNIT", in_repository("deploy/debian/levee.service"));
        command.env("PATH", format!("{}:/usr/bin:/usr/sbin:/bin:/sbin", bin.display()));
        // `nats` waits longer, for a busy machine.
        command.env("NO_PROXY", "*").env("no_proxy", "*").env("NATS_TIMEOUT", "45s");
        command
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // They exit with the test process in any case.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn link(program: &Path, dir: &Path, names: &[&str]) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    names.iter().try_for_each(|name| symlink(program, dir.join(name)))
}
