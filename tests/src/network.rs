//! A private network that a test can partition.
//!
//! The test re-executes itself in a network namespace that acts as the hub. Each node gets its own namespace
//! with one address, and the hub forwards between them. A partition drops traffic between two nodes, while
//! the test can still reach both. All namespaces are anonymous, so they disappear with the processes.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::cluster::Host;
use crate::{skip, spawn};

/// Set for the re-executed test, which runs inside the namespace.
const WITHIN: &str = "LEVEE_TESTS_WITHIN_NETWORK";

/// Whether this process runs inside a private network.
#[must_use]
pub fn is_within() -> bool {
    std::env::var_os(WITHIN).is_some()
}

/// Why no private network can be created here. `None` if one can.
#[must_use]
pub fn unavailable() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("only root may make network namespaces".into());
    }
    for tool in ["unshare", "nsenter", "ip"] {
        if !["/usr/bin", "/usr/sbin", "/bin", "/sbin"].iter().any(|dir| Path::new(dir).join(tool).exists()) {
            return Some(format!("there is no `{tool}` (packages util-linux and iproute2)"));
        }
    }
    if !Command::new("unshare").args(["--net", "true"]).status().is_ok_and(|status| status.success()) {
        return Some("this kernel, or this container, gives no network namespaces".into());
    }
    None
}

/// Runs one test of the calling suite inside a private network, or skips it if none can be created.
///
/// # Errors
/// When the test fails there.
pub fn run_within(test: &str) -> Result<()> {
    if let Some(why) = unavailable() {
        return skip::unprivileged(test, &why);
    }
    let done = command_within(test)?.output().context("unshare")?;
    let said = String::from_utf8_lossy(&done.stdout);
    // Indented, so that the summary of `deploy/test` does not count the test twice.
    println!("{}", said.replace('\n', "\n  "));
    let complained = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{test} failed within its network: {complained}");
    print!("{complained}");
    ensure!(said.contains("1 passed"), "no test {test} ran within the network");
    Ok(())
}

/// Like [`run_within`], for a long test whose output must appear as it runs. Check [`unavailable`] first.
///
/// # Errors
/// When the test fails there.
pub fn run_within_uncaptured(test: &str) -> Result<()> {
    // The summary of `deploy/test` counts the results on standard output.
    let status = command_within(test)?.stdout(std::io::stderr()).status().context("unshare")?;
    ensure!(status.success(), "{test} failed within its network");
    Ok(())
}

fn command_within(test: &str) -> Result<Command> {
    let mut command = this_program_within()?;
    command.args(["--exact", test, "--nocapture", "--include-ignored"]);
    Ok(command)
}

/// A command that runs the calling program inside a new private network.
///
/// # Errors
/// When the program's file is unknown.
pub fn this_program_within() -> Result<Command> {
    let this = std::env::current_exe().context("where this program is")?;
    let mut command = Command::new("unshare");
    command.args(["--net", "--"]).arg(this).env(WITHIN, "1");
    Ok(command)
}

/// One network namespace per node.
#[derive(Debug)]
pub struct Network {
    homes: Vec<Child>,
    cuts: Vec<(usize, usize)>,
}

impl Network {
    /// Creates the namespaces. Allowed only inside a private network.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn new(nodes: usize) -> Result<Self> {
        ensure!(is_within(), "this would change the machine's own network");
        run(&["ip", "link", "set", "lo", "up"])?;
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("forward")?;
        let mut network = Self { homes: Vec::new(), cuts: Vec::new() };
        for node in 0..nodes {
            let mut keeper = Command::new("unshare");
            keeper.args(["--net", "sleep", "infinity"]);
            let home = spawn::start(&keeper, None)?;
            let id = home.id().to_string();
            network.homes.push(home);
            wait_for_namespace(&id)?;
            let (outside, inside) = (hub(node), address(node));
            let link = link(node);
            run(&["ip", "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &id])?;
            run(&["ip", "addr", "add", &format!("{outside}/30"), "dev", &link])?;
            run(&["ip", "link", "set", &link, "up"])?;
            for command in [
                &["ip", "link", "set", "lo", "up"][..],
                &["ip", "addr", "add", &format!("{inside}/30"), "dev", "eth0"],
                &["ip", "link", "set", "eth0", "up"],
                &["ip", "route", "add", "default", "via", &outside],
            ] {
                run(&[&["nsenter", "-t", &id, "-n"][..], command].concat())?;
            }
        }
        Ok(network)
    }

    /// An address at which all nodes reach the test.
    #[must_use]
    pub fn hub(&self) -> String {
        hub(0)
    }

    /// The host of each node.
    #[must_use]
    pub fn hosts(&self) -> Vec<Host> {
        let within =
            |home: &Child| ["nsenter", "-t", &home.id().to_string(), "-n"].map(str::to_owned).to_vec();
        self.homes
            .iter()
            .enumerate()
            .map(|(node, home)| Host { address: address(node), within: within(home) })
            .collect()
    }

    /// The host of each node, on which `name` resolves to the addresses of all nodes. The mapping is written
    /// to `file`.
    ///
    /// # Errors
    /// When it can not be written.
    pub fn hosts_that_share(&self, name: &str, file: &Path) -> Result<Vec<Host>> {
        let mut hosts = self.hosts();
        let lines = hosts.iter().map(|host| format!("{} {name}\n", host.address));
        std::fs::write(file, lines.collect::<String>())
            .with_context(|| format!("write {}", file.display()))?;
        // The new mount namespace has copies of other tests' disks, which would stay busy for as long as the node runs.
        let release = format!(
            "findmnt -rno TARGET | grep -F '{}/' | xargs -r umount -l 2>/dev/null",
            crate::place::common()?.display()
        );
        let mount = format!("{release}; mount --bind '{}' /etc/hosts && exec \"$@\"", file.display());
        for host in &mut hosts {
            host.within.extend(["unshare", "--mount", "sh", "-c", &mount, "sh"].map(str::to_owned));
        }
        Ok(hosts)
    }

    /// Runs `work` on a thread in a node's namespace. The sockets that it opens stay there.
    ///
    /// # Errors
    /// When it fails.
    pub fn on_host<T: Send>(&self, node: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let namespace = File::open(format!("/proc/{}/ns/net", self.homes[node].id()))?;
        let enter = || move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
        std::thread::scope(|threads| {
            let thread = threads.spawn(|| enter().context("enter a namespace").and_then(|()| work()));
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Routes the packets between nodes into a device of the hub. Those that come out of it go on to their destination.
    pub(crate) fn divert(&self, device: &str) -> Result<()> {
        const TABLE: &str = "100";
        run(&["ip", "link", "set", device, "txqueuelen", "10000", "up"])?;
        run(&["ip", "route", "add", "default", "dev", device, "table", TABLE])?;
        for scope in ["all", device] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{scope}/rp_filter"), "0").context("rp_filter")?;
        }
        (0..self.homes.len())
            .try_for_each(|node| run(&["ip", "rule", "add", "iif", &link(node), "table", TABLE]))
    }

    /// Lets the nodes' TCP connections send a megabyte at once, so that slow start and pacing add no round trips.
    pub(crate) fn open_tcp_windows(&self) -> Result<()> {
        (0..self.homes.len()).try_for_each(|node| {
            self.on_host(node, || {
                for buffer in ["tcp_rmem", "tcp_wmem"] {
                    std::fs::write(format!("/proc/sys/net/ipv4/{buffer}"), "4096 4194304 8388608")
                        .context(buffer)?;
                }
                let options = ["congctl", "reno", "initcwnd", "1000", "initrwnd", "1000"];
                run(&[&["ip", "route", "change", "default", "via", &hub(node)][..], &options].concat())
            })
        })
    }

    /// Drops all traffic between this node and the other nodes.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn isolate(&mut self, node: usize) -> Result<()> {
        self.separate(node..node + 1)
    }

    /// Drops all traffic between these nodes and the other nodes.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn separate(&mut self, nodes: Range<usize>) -> Result<()> {
        for other in (0..self.homes.len()).filter(|other| !nodes.contains(other)) {
            nodes.clone().try_for_each(|node| self.cut(node, other))?;
        }
        Ok(())
    }

    /// Drops all traffic between two nodes.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn cut(&mut self, one: usize, other: usize) -> Result<()> {
        for (from, to) in [(one, other), (other, one)] {
            run(&["ip", "rule", "add", "from", &address(from), "to", &address(to), "blackhole"])?;
            self.cuts.push((from, to));
        }
        Ok(())
    }

    /// Removes all partitions.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn heal(&mut self) -> Result<()> {
        for (from, to) in self.cuts.drain(..) {
            run(&["ip", "rule", "del", "from", &address(from), "to", &address(to), "blackhole"])?;
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for home in &mut self.homes {
            // They exit with the test process in any case.
            let _ = home.kill();
            let _ = home.wait();
        }
    }
}

fn link(node: usize) -> String {
    format!("levee{node}")
}

fn hub(node: usize) -> String {
    format!("10.213.{}.1", node + 1)
}

fn address(node: usize) -> String {
    format!("10.213.{}.2", node + 1)
}

/// Waits until the process that holds a namespace has entered it. It starts in ours, and switches before it
/// runs `sleep`.
fn wait_for_namespace(id: &str) -> Result<()> {
    let ours = std::fs::read_link("/proc/self/ns/net").context("our namespace")?;
    let begin = std::time::Instant::now();
    loop {
        if std::fs::read_link(format!("/proc/{id}/ns/net")).is_ok_and(|theirs| theirs != ours) {
            return Ok(());
        }
        ensure!(begin.elapsed().as_secs() < 10, "no namespace after 10 s");
        std::thread::yield_now();
    }
}

fn run(command: &[&str]) -> Result<()> {
    let done = Command::new(command[0]).args(&command[1..]).output().context("run ip")?;
    let complaint = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{}: {complaint}", command.join(" "));
    Ok(())
}
