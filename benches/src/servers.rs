//! Server processes of one side: started fresh in their own directory, with resource use read from the
//! operating system.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::process;

/// Ports below the ephemeral range, so that an outgoing connection cannot take one after it was found free.
const PORTS: std::ops::Range<u16> = 16000..17000;

/// Timeout for a request that a server can answer immediately.
const QUESTION: Duration = Duration::from_millis(250);

/// Timeout for startup, including recovery of a large store after a kill.
const READY_WITHIN: Duration = Duration::from_secs(600);

/// The server under test.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// Levee with its defaults: synced on a quorum before the acknowledgement.
    Levee,
    /// nats-server as shipped: synced every two minutes.
    Nats,
    /// nats-server with `sync_interval: always`.
    NatsSynced,
}

impl Side {
    /// The display name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Levee => "Levee",
            Self::Nats => "nats-server",
            Self::NatsSynced => "nats-server, sync always",
        }
    }
}

/// Where the binaries are.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// Ours.
    pub levee: PathBuf,
    /// Theirs.
    pub nats: PathBuf,
    /// The cipher with which both encrypt their stores, if they do.
    pub cipher: Option<String>,
}

impl Binaries {
    /// Uses the given binaries. By default, builds Levee and takes nats-server from `LEVEE_NATS_SERVER`, then
    /// the PATH.
    pub fn find(levee: Option<PathBuf>, nats: Option<PathBuf>) -> anyhow::Result<Self> {
        let nats = nats.or_else(|| std::env::var_os("LEVEE_NATS_SERVER").map(PathBuf::from));
        Ok(Self {
            levee: levee.map_or_else(build_levee, Ok)?,
            nats: nats.unwrap_or_else(|| PathBuf::from("nats-server")),
            cipher: None,
        })
    }

    /// The version that a side's binary reports.
    pub fn version(&self, side: Side) -> anyhow::Result<String> {
        let binary = self.of(side);
        let output = Command::new(binary)
            .arg("--version")
            .output()
            .with_context(|| format!("can not run {}; --help tells how to name it", binary.display()))?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// The binary of a side.
    #[must_use]
    pub fn of(&self, side: Side) -> &Path {
        match side {
            Side::Levee => &self.levee,
            Side::Nats | Side::NatsSynced => &self.nats,
        }
    }
}

/// Builds the binary next to this program, so that the measurement reflects the current sources.
fn build_levee() -> anyhow::Result<PathBuf> {
    if let Some(cargo) = std::env::var_os("CARGO") {
        let built = Command::new(cargo)
            .args(["build", "--profile", "dist", "--locked", "--package", "levee-cli"])
            .status()
            .context("can not run cargo")?;
        ensure!(built.success(), "levee was not built");
    }
    let beside = std::env::current_exe()?.with_file_name("levee");
    ensure!(beside.exists(), "{} does not exist: name a binary with --levee", beside.display());
    Ok(beside)
}

/// How a process ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stop {
    /// SIGTERM, and time to finish.
    Gracefully,
    /// SIGKILL.
    Killed,
}

/// Configuration that makes these servers one of several sites.
#[derive(Clone, Copy)]
pub struct Site<'a> {
    /// The JetStream domain and cluster name, and the prefix of the server names.
    pub name: &'a str,
    /// More configuration for each node.
    pub options: &'a dyn Fn(usize) -> String,
}

/// The processes that serve clients.
pub struct Servers {
    side: Side,
    binary: PathBuf,
    variables: Vec<(&'static str, String)>,
    processes: Vec<Child>,
    addresses: Vec<String>,
    _dir: tempfile::TempDir,
    root: PathBuf,
}

impl Servers {
    /// Starts `nodes` servers and waits until streams can be created.
    pub fn start(binaries: &Binaries, side: Side, nodes: usize, scratch: &Path) -> anyhow::Result<Self> {
        Self::start_site(binaries, side, nodes, scratch, None)
    }

    /// Like `start`, optionally as one of several sites.
    pub fn start_site(
        binaries: &Binaries,
        side: Side,
        nodes: usize,
        scratch: &Path,
        site: Option<Site<'_>>,
    ) -> anyhow::Result<Self> {
        let mut servers = Self::empty(binaries, side, scratch)?;
        let ports = free_ports(nodes * 2)?;
        let (clients, routes) = ports.split_at(nodes);
        for (node, port) in clients.iter().enumerate() {
            let config =
                configuration(side, binaries.cipher.as_deref(), node, clients, routes, &servers.root, site);
            servers.add(*port, &config)?;
        }
        servers.wait_until_ready()?;
        Ok(servers)
    }

    /// Starts one server without JetStream, with more configuration, and waits until it accepts clients.
    pub fn start_core(
        binaries: &Binaries,
        side: Side,
        scratch: &Path,
        name: &str,
        options: &str,
    ) -> anyhow::Result<Self> {
        let mut servers = Self::empty(binaries, side, scratch)?;
        let port = free_ports(1)?[0];
        let own = format!("server_name: {name}\nlisten: \"127.0.0.1:{port}\"\njetstream: disabled");
        servers.add(port, &format!("{own}\n{options}\n"))?;
        servers.wait_until(|servers| Client::connect(servers.address(0)))?;
        Ok(servers)
    }

    /// Creates the directory, and starts no server.
    pub(crate) fn empty(binaries: &Binaries, side: Side, scratch: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(scratch).with_context(|| format!("can not create {}", scratch.display()))?;
        let dir = tempfile::Builder::new().prefix("bench").tempdir_in(scratch)?;
        Ok(Self {
            side,
            binary: binaries.of(side).to_owned(),
            variables: Vec::new(),
            processes: Vec::new(),
            addresses: Vec::new(),
            root: dir.path().to_owned(),
            _dir: dir,
        })
    }

    /// Sets an environment variable for the servers that start from now on.
    pub(crate) fn set_variable(&mut self, name: &'static str, value: String) {
        self.variables.push((name, value));
    }

    /// Starts one more server, whose configuration has this client port. Does not wait until it is ready.
    pub(crate) fn add(&mut self, port: u16, config: &str) -> anyhow::Result<()> {
        std::fs::write(self.config(self.nodes()), config)?;
        self.addresses.push(format!("127.0.0.1:{port}"));
        self.spawn()
    }

    /// Stops all processes and restarts them on their stores, without waiting until they are ready. Returns
    /// the time at which the first was started.
    pub fn restart(&mut self, stop: Stop) -> anyhow::Result<Instant> {
        self.stop(stop)?;
        let start = Instant::now();
        self.spawn()?;
        Ok(start)
    }

    /// Stops one server gracefully and starts it again after a while. Returns the time of that start.
    pub fn restart_one(&mut self, node: usize, away: Duration) -> anyhow::Result<Instant> {
        self.signal(node, rustix::process::Signal::TERM)?;
        self.processes[node].wait()?;
        std::thread::sleep(away);
        let start = Instant::now();
        self.processes[node] = self.launch(node)?;
        Ok(start)
    }

    /// Kills one server permanently. Its resource use, and the totals, cannot be read afterwards.
    pub fn kill(&mut self, node: usize) -> anyhow::Result<Instant> {
        let start = Instant::now();
        self.processes[node].kill().context("a server ended by itself")?;
        self.processes[node].wait()?;
        Ok(start)
    }

    /// Suspends one server until [`Self::thaw`]. Its connections stay open.
    pub fn freeze(&self, node: usize) -> anyhow::Result<Instant> {
        let start = Instant::now();
        self.signal(node, rustix::process::Signal::STOP)?;
        Ok(start)
    }

    /// Lets a frozen server continue.
    pub fn thaw(&self, node: usize) -> anyhow::Result<()> {
        self.signal(node, rustix::process::Signal::CONT)
    }

    /// Retries `ready` until it succeeds or times out.
    pub fn wait_until<T>(&self, ready: impl Fn(&Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            match ready(self) {
                Ok(value) => return Ok(value),
                Err(error) if Instant::now() > deadline => return Err(error.context(self.logs())),
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// How many processes.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.addresses.len()
    }

    /// The side that they belong to.
    #[must_use]
    pub fn side(&self) -> Side {
        self.side
    }

    /// Where a node serves clients.
    #[must_use]
    pub fn address(&self, node: usize) -> &str {
        &self.addresses[node]
    }

    /// CPU seconds of all processes so far.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.pids().map(process::cpu_seconds).sum()
    }

    /// CPU seconds of one process so far.
    pub(crate) fn cpu_seconds_of(&self, node: usize) -> anyhow::Result<f64> {
        process::cpu_seconds(self.processes[node].id())
    }

    /// Resident memory of all processes at their peaks, in bytes.
    pub fn peak_memory(&self) -> anyhow::Result<u64> {
        self.pids().map(process::peak_resident_bytes).sum()
    }

    /// Resident memory of all processes now, in bytes.
    pub fn memory(&self) -> anyhow::Result<u64> {
        self.pids().map(process::resident_bytes).sum()
    }

    /// Bytes all processes had written to files.
    pub fn written_bytes(&self) -> anyhow::Result<u64> {
        self.pids().map(process::written_bytes).sum()
    }

    /// The bytes that all processes read from the disk for some work, which finds none of their files in the page cache.
    pub fn cold_read_bytes(&self, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<u64> {
        let read = || self.pids().map(process::read_bytes).sum::<anyhow::Result<u64>>();
        process::evict(&self.root)?;
        let before = read()?;
        work()?;
        Ok(read()? - before)
    }

    /// Bytes that one process has written to files.
    pub(crate) fn written_bytes_of(&self, node: usize) -> anyhow::Result<u64> {
        process::written_bytes(self.processes[node].id())
    }

    /// Waits at most `within` for the servers to stop writing. Returns the bytes that they have written.
    pub fn wait_until_quiet(&self, within: Duration) -> anyhow::Result<u64> {
        let (deadline, mut quiet) = (Instant::now() + within, 0);
        let mut written = self.written_bytes()?;
        while quiet < 4 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(100));
            let now = self.written_bytes()?;
            quiet = if now - written < 64 << 10 { quiet + 1 } else { 0 };
            written = now;
        }
        Ok(written)
    }

    /// Bytes of disk the stores take up.
    pub fn disk_bytes(&self) -> anyhow::Result<u64> {
        (0..self.nodes()).map(|node| process::disk_bytes(&self.root.join(format!("n{node}")))).sum()
    }

    /// A path on the same disk as the stores, which is removed with them.
    #[must_use]
    pub fn beside(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The tails of the logs.
    #[must_use]
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for node in 0..self.nodes() {
            let log = std::fs::read_to_string(self.log(node)).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(15).collect();
            text.push_str(&format!("--- log of node {node}, newest first\n{}\n", tail.join("\n")));
        }
        text
    }

    /// Starts the servers that have no process.
    fn spawn(&mut self) -> anyhow::Result<()> {
        for node in self.processes.len()..self.nodes() {
            self.processes.push(self.launch(node)?);
        }
        Ok(())
    }

    fn launch(&self, node: usize) -> anyhow::Result<Child> {
        let log = std::fs::File::options().create(true).append(true).open(self.log(node))?;
        let mut command = Command::new(&self.binary);
        if self.side == Side::Levee {
            command.arg("serve");
        }
        command.envs(self.variables.iter().cloned());
        command.arg("-c").arg(self.config(node)).stdout(Stdio::null()).stderr(log).stdin(Stdio::null());
        command.spawn().with_context(|| format!("can not start {command:?}"))
    }

    fn signal(&self, node: usize, signal: rustix::process::Signal) -> anyhow::Result<()> {
        let pid = rustix::process::Pid::from_child(&self.processes[node]);
        rustix::process::kill_process(pid, signal).context("a server ended by itself")
    }

    fn stop(&mut self, stop: Stop) -> anyhow::Result<()> {
        let signal = match stop {
            Stop::Gracefully => rustix::process::Signal::TERM,
            Stop::Killed => rustix::process::Signal::KILL,
        };
        (0..self.processes.len()).try_for_each(|node| self.signal(node, signal))?;
        for mut process in self.processes.drain(..) {
            process.wait()?;
        }
        Ok(())
    }

    /// Keeps the probe stream, because on nats-server deleting the last stream races with creating the next.
    pub(crate) fn wait_until_ready(&self) -> anyhow::Result<()> {
        let body =
            format!("{{\"name\":\"READY\",\"subjects\":[\"ready\"],\"num_replicas\":{}}}", self.nodes());
        self.wait_until(|servers| {
            // A server without a leader does not reply. Probe with a read first: an abandoned create could
            // still take effect later.
            Client::connect_within(servers.address(0), QUESTION)?.request("$JS.API.INFO", "")?;
            let mut client = Client::connect(servers.address(0))?;
            let answer = client.request("$JS.API.STREAM.CREATE.READY", &body)?;
            ensure!(!answer.contains("\"error\""), "servers are not ready: {answer}");
            Ok(())
        })
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(Child::id)
    }

    fn config(&self, node: usize) -> PathBuf {
        self.root.join(format!("n{node}.conf"))
    }

    pub(crate) fn log(&self, node: usize) -> PathBuf {
        self.root.join(format!("n{node}.log"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn configuration(
    side: Side,
    cipher: Option<&str>,
    node: usize,
    clients: &[u16],
    routes: &[u16],
    root: &Path,
    site: Option<Site<'_>>,
) -> String {
    let sync = if side == Side::NatsSynced { ", sync_interval: always" } else { "" };
    let key = cipher.map(|cipher| format!(", key: benchmark, cipher: {cipher}")).unwrap_or_default();
    let (prefix, domain, options) = site.map_or_else(Default::default, |Site { name, options }| {
        (format!("{name}-"), format!(", domain: {name}"), options(node))
    });
    let mut text = format!(
        "server_name: {prefix}n{node}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"{}/n{node}\"{sync}{key}{domain} }}\n{options}\n",
        clients[node],
        root.display(),
    );
    if clients.len() > 1 {
        let routes_to: Vec<String> =
            routes.iter().map(|port| format!("\"nats://127.0.0.1:{port}\"")).collect();
        text.push_str(&format!(
            "cluster {{ name: {}, listen: \"127.0.0.1:{}\", routes: [{}] }}\n",
            site.map_or("bench", |site| site.name),
            routes[node],
            routes_to.join(", ")
        ));
    }
    text
}

/// Ports on loopback that no server of the benchmarks uses.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    // Connections from the previous run may still be closing, so start at a different port each time.
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let begin = std::process::id() as usize * 101 + NEXT.fetch_add(count, Ordering::Relaxed);
    let in_turn = PORTS.cycle().skip(begin % PORTS.len()).take(PORTS.len());
    let free: Vec<u16> =
        in_turn.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).take(count).collect();
    if free.len() < count {
        bail!("no {count} free ports from {} to {}", PORTS.start, PORTS.end - 1);
    }
    Ok(free)
}
