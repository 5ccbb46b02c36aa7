//! Clusters of server processes: start, kill, stop, restart with the same directory.
//!
//! Nodes use nats-server's configuration format, so a cluster can run either server. Logs go to files. Their
//! last lines are printed when the cluster is dropped, which the test runner shows only on failure.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::{Value, json};

use crate::client;
use crate::place::Dir;
use crate::ports::Port;
use crate::program::Program;
use crate::raw::Raw;
use crate::spawn::Starter;
use crate::wait::{PATIENCE, wait_until};

/// How many lines of each node's log are printed when a test fails.
const LOG_TAIL: usize = 60;

/// Cluster options. The defaults suit most tests.
#[derive(Debug)]
pub struct Setup {
    /// The number of nodes. A single node has no `cluster` block.
    pub nodes: usize,
    /// The number of nodes started immediately; the others wait for [`Cluster::start`].
    pub started: usize,
    /// Name of the cluster.
    pub name: &'static str,
    /// Lines for the configuration of each node.
    pub extra: String,
    /// Additional configuration lines for the first nodes, one entry per node.
    pub single: Vec<String>,
    /// Lines for the JetStream block of each node.
    pub jetstream: String,
    /// The `failure_timeout` of Levee's nodes, if not the default.
    pub failure_timeout: Option<Duration>,
    /// Whether Levee's nodes leave uneven leaders where they are.
    pub keeps_leaders: bool,
    /// The server, if not the one under test.
    pub program: Option<Program>,
    /// The host of each node, if not 127.0.0.1.
    pub hosts: Vec<Host>,
    /// The routes of each node. Defaults to the addresses of all nodes.
    pub routes: Vec<String>,
    /// The store directories of the first nodes, if not in the test's directory.
    pub stores: Vec<PathBuf>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nodes: 1,
            started: usize::MAX,
            name: "levee-tests",
            extra: String::new(),
            single: Vec::new(),
            jetstream: String::new(),
            failure_timeout: None,
            keeps_leaders: false,
            program: None,
            hosts: Vec::new(),
            routes: Vec::new(),
            stores: Vec::new(),
        }
    }
}

impl Setup {
    /// The defaults for a test that is not about failover. With its longer failure timeout, a busy machine causes no election.
    /// Balancing is off, so its leaders stay however long the test takes.
    #[must_use]
    pub fn steady() -> Self {
        Self { failure_timeout: Some(Duration::from_secs(2)), keeps_leaders: true, ..Self::default() }
    }
}

/// The host of a node that is not on 127.0.0.1.
#[derive(Clone, Debug)]
pub struct Host {
    /// The host's address.
    pub address: String,
    /// The prefix of the command that starts the node.
    pub within: Vec<String>,
}

/// A cluster of server processes.
#[derive(Debug)]
pub struct Cluster {
    name: &'static str,
    program: Program,
    nodes: Vec<Node>,
    dir: Dir,
}

impl Cluster {
    /// Starts one node and waits until it is ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn one() -> Result<Self> {
        Self::with(Setup::default()).await
    }

    /// Starts three nodes and waits until they are ready.
    ///
    /// # Errors
    /// When they do not become ready.
    pub async fn three() -> Result<Self> {
        Self::with(Setup { nodes: 3, ..Setup::default() }).await
    }

    /// Like [`three`](Self::three), with [`Setup::steady`].
    ///
    /// # Errors
    /// When they do not become ready.
    pub async fn three_steady() -> Result<Self> {
        Self::with(Setup { nodes: 3, ..Setup::steady() }).await
    }

    /// Creates the cluster that `setup` describes and waits until its started nodes are ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn with(setup: Setup) -> Result<Self> {
        let program = setup.program.clone().map_or_else(Program::subject, Ok)?;
        let dir = Dir::new(setup.name)?;
        let mut nodes = Vec::new();
        for index in 0..setup.nodes {
            nodes.push(Node::new(index, &setup, dir.path())?);
        }
        let mut cluster = Self { name: setup.name, program, nodes, dir };
        cluster.configure(&setup)?;
        for index in 0..setup.started.min(setup.nodes) {
            cluster.start(index)?;
        }
        if setup.started > 0 {
            cluster.ready().await?;
        }
        Ok(cluster)
    }

    /// Writes the configuration of each node.
    fn configure(&self, setup: &Setup) -> Result<()> {
        let mut routes = setup.routes.clone();
        if routes.is_empty() {
            routes = self.nodes.iter().map(|node| format!("nats://{}", node.cluster)).collect();
        }
        for (index, node) in self.nodes.iter().enumerate() {
            let mut text = format!(
                "server_name: {}\nlisten: \"{}\"\nhttp: \"{}\"\njetstream {{\n  store_dir: \"{}\"\n  max_mem: 512MB\n  \
                 max_file: 20GB\n  {}\n}}\n{}\n{}\n",
                node.name,
                node.client,
                node.http,
                node.store.display(),
                setup.jetstream,
                setup.extra,
                setup.single.get(index).map_or("", String::as_str)
            );
            if self.nodes.len() > 1 {
                // Each node gets a different order, because the order must not matter.
                let mut routes = routes.clone();
                let nth = index % routes.len();
                routes.rotate_left(nth);
                write!(
                    text,
                    "cluster {{\n  name: {}\n  listen: \"{}\"\n  routes: [\n    {}\n  ]\n}}\n",
                    setup.name,
                    node.cluster,
                    routes.join("\n    ")
                )?;
                if setup.keeps_leaders && self.program.is_levee() {
                    set_levee_option(&mut text, "balance_leaders: false");
                }
                if let Some(timeout) = setup.failure_timeout.filter(|_| self.program.is_levee()) {
                    set_levee_option(&mut text, &format!("failure_timeout: \"{}ms\"", timeout.as_millis()));
                }
            }
            std::fs::write(&node.config, text).with_context(|| format!("write {}", node.config.display()))?;
        }
        Ok(())
    }

    /// Starts a node, and does not wait for it.
    ///
    /// # Errors
    /// When the process can not be started.
    pub fn start(&mut self, index: usize) -> Result<()> {
        self.start_with(index, &[])
    }

    /// Starts a node with additional environment variables.
    ///
    /// # Errors
    /// When the process can not be started.
    pub fn start_with(&mut self, index: usize, variables: &[(&str, &str)]) -> Result<()> {
        let program = self.program.clone();
        self.nodes[index].start(&program, variables, Starter::shared())
    }

    /// Starts a node from the given thread, such as that of an [emulated disk](crate::hardware).
    pub(crate) fn start_from(&mut self, index: usize, starter: &Starter) -> Result<()> {
        self.nodes[index].start(&self.program, &[], starter)
    }

    /// Starts a node from a different server program than the cluster's, such as another release.
    ///
    /// # Errors
    /// When the process can not be started.
    pub fn start_as(&mut self, index: usize, program: &Program) -> Result<()> {
        self.nodes[index].start(program, &[], Starter::shared())
    }

    /// Sends SIGKILL and returns the time at which it was sent.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn kill(&mut self, index: usize) -> Result<std::time::Instant> {
        self.nodes[index].kill()
    }

    /// Sends SIGKILL to all nodes at once, calls `release` to unblock those waiting for a disk, and waits for
    /// them to exit.
    ///
    /// # Errors
    /// When a process can not be killed.
    pub fn kill_all(&mut self, release: impl FnOnce()) -> Result<()> {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.kill_together(&all, release)
    }

    /// Like [`kill_all`](Self::kill_all), for the given nodes only.
    ///
    /// # Errors
    /// When a process can not be killed.
    pub fn kill_together(&mut self, indexes: &[usize], release: impl FnOnce()) -> Result<()> {
        let children: Vec<Child> =
            indexes.iter().filter_map(|index| self.nodes[*index].child.take()).collect();
        for child in &children {
            kill_process(Pid::from_child(child), Signal::KILL).context("SIGKILL")?;
        }
        release();
        for mut child in children {
            child.wait().context("wait for the end")?;
        }
        Ok(())
    }

    /// Kills all nodes without printing their logs, as dropping the cluster would.
    ///
    /// # Errors
    /// When a process can not be killed.
    pub fn end_quietly(mut self) -> Result<()> {
        self.kill_all(|| ())?;
        self.nodes.clear();
        Ok(())
    }

    /// Sends SIGSTOP, which suspends the process until [`resume`](Self::resume).
    ///
    /// # Errors
    /// When the node does not run.
    pub fn pause(&self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        node.signal(Signal::STOP)?;
        // The signal is delivered asynchronously, and the node can still answer its peers until all its
        // threads have stopped.
        let pid = Pid::from_child(node.child.as_ref().context("the node does not run")?);
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), stopped).context("wait until the node has stopped")?;
        Ok(())
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn resume(&self, index: usize) -> Result<()> {
        self.nodes[index].signal(Signal::CONT)
    }

    /// Applies text replacements to a node's configuration file.
    ///
    /// # Errors
    /// When a text to replace is not found.
    pub fn reword(&self, index: usize, words: &[(&str, &str)]) -> Result<()> {
        let path = &self.nodes[index].config;
        let mut text = std::fs::read_to_string(path)?;
        for (old, new) in words {
            ensure!(text.contains(old), "{old} in {text}");
            text = text.replace(old, new);
        }
        Ok(std::fs::write(path, text)?)
    }

    /// Removes the `jetstream` block from a node's configuration, apart from its `store_dir`. [`Setup::jetstream`] must be empty.
    ///
    /// # Errors
    /// When there is no such block.
    pub fn remove_jetstream_block(&self, index: usize) -> Result<()> {
        self.reword(
            index,
            &[("jetstream {\n  store_dir", "store_dir"), ("  max_mem: 512MB\n  max_file: 20GB\n  \n}\n", "")],
        )
    }

    /// Applies text replacements to a node's configuration, sends SIGHUP, and waits until the node logs
    /// `outcome` once more.
    ///
    /// # Errors
    /// When it does not log it.
    pub async fn reload(&self, index: usize, words: &[(&str, &str)], outcome: &str) -> Result<()> {
        let said = || self.nodes[index].log().matches(outcome).count();
        let before = said();
        self.reword(index, words)?;
        self.nodes[index].signal(Signal::HUP)?;
        wait_until(outcome, PATIENCE, async || Ok((said() > before).then_some(()))).await
    }

    /// Sends SIGUSR2, which puts the node into lame duck mode.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn lame_duck(&self, index: usize) -> Result<()> {
        self.nodes[index].signal(Signal::USR2)
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// When the node does not run, or does not exit.
    pub async fn stop(&mut self, index: usize) -> Result<ExitStatus> {
        self.nodes[index].signal(Signal::TERM)?;
        self.ended(index).await
    }

    /// Waits until a node's process exits on its own.
    ///
    /// # Errors
    /// When it does not.
    pub async fn ended(&mut self, index: usize) -> Result<ExitStatus> {
        let node = &mut self.nodes[index];
        let what = format!("{} ends", node.name);
        let status = wait_until(&what, PATIENCE, async || {
            Ok(node.child.as_mut().context("the node does not run")?.try_wait()?)
        })
        .await?;
        self.nodes[index].child = None;
        Ok(status)
    }

    /// Whether a node's process has exited or was never started. Does not reap it.
    #[must_use]
    pub fn is_over(&self, index: usize) -> bool {
        let Some(child) = &self.nodes[index].child else { return true };
        let state = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
        // The state follows the process name, which may contain any character.
        state.rsplit(')').next().is_none_or(|state| state.trim_start().starts_with('Z'))
    }

    /// Waits until every started node serves the JetStream API and, if all are started, until a stream can
    /// have a replica on each.
    ///
    /// # Errors
    /// When that does not happen, or a process exits.
    pub async fn ready(&mut self) -> Result<()> {
        let running: Vec<usize> = self.running().collect();
        for index in &running {
            self.answers(*index).await?;
        }
        if running.len() == self.nodes.len() {
            self.accepts_streams().await?;
        }
        Ok(())
    }

    /// Waits until a node serves the JetStream API.
    ///
    /// # Errors
    /// When it does not, or its process exits.
    pub async fn answers(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        let what = format!("{} answers the JetStream API", node.name);
        let mut over = None;
        let address = node.client.clone();
        let child = &mut node.child;
        let done = wait_until(&what, PATIENCE, async || {
            if let Some(status) = child.as_mut().context("the node does not run")?.try_wait()? {
                over = Some(status);
                return Ok(Some(()));
            }
            let mut raw = Raw::connect(&address).await?;
            raw.hello(&json!({})).await?;
            let info = raw.request_json("$JS.API.INFO", "").await?;
            ensure!(info.get("error").is_none(), "{info}");
            Ok(Some(()))
        })
        .await;
        if let Some(status) = over {
            bail!("{} ended with {status}:\n{}", node.name, node.log_tail(LOG_TAIL));
        }
        done
    }

    async fn accepts_streams(&self) -> Result<()> {
        let replicas = self.nodes.len();
        let config = json!({
            "name": "READY", "subjects": ["levee.tests.ready"], "storage": "memory", "num_replicas": replicas
        });
        let mut raw = Raw::connect(&self.nodes[0].client).await?;
        raw.hello(&json!({})).await?;
        wait_until("a stream can have a replica on each node", PATIENCE, async || {
            let made = raw.request_json("$JS.API.STREAM.CREATE.READY", &config.to_string()).await?;
            ensure!(made.get("error").is_none(), "{made}");
            let gone = raw.request_json("$JS.API.STREAM.DELETE.READY", "").await?;
            ensure!(gone["success"] == true, "{gone}");
            let mut followers = made["cluster"]["replicas"].as_array().into_iter().flatten();
            ensure!(followers.all(|follower| follower["offline"] != true), "{made}");
            Ok(Some(()))
        })
        .await
    }

    /// A client pinned to one node. It ignores discovered servers.
    ///
    /// # Errors
    /// When it can not connect.
    pub async fn client(&self, index: usize) -> Result<async_nats::Client> {
        client::connect_to(&[self.nodes[index].url()]).await
    }

    /// A client on each running node.
    ///
    /// # Errors
    /// When one can not connect.
    pub async fn clients(&self) -> Result<Vec<async_nats::Client>> {
        futures::future::try_join_all(self.running().map(|index| self.client(index))).await
    }

    /// A client that fails over between all nodes.
    ///
    /// # Errors
    /// When it can not connect to any.
    pub async fn any_client(&self) -> Result<async_nats::Client> {
        let urls: Vec<String> = self.nodes.iter().map(Node::url).collect();
        client::connect_to(&urls).await
    }

    /// The index of the node with this server name.
    ///
    /// # Errors
    /// When there is none.
    pub fn index_of(&self, name: &str) -> Result<usize> {
        self.nodes.iter().position(|node| node.name == name).with_context(|| format!("no node {name}"))
    }

    /// The nodes that the test has started and not stopped or killed.
    pub fn running(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].child.is_some())
    }

    /// Any running node but this one.
    ///
    /// # Errors
    /// When there is none.
    pub fn other_than(&self, index: usize) -> Result<usize> {
        self.running().find(|other| *other != index).context("no other node runs")
    }

    /// The nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// One node.
    #[must_use]
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// The server that the nodes run.
    #[must_use]
    pub fn program(&self) -> &Program {
        &self.program
    }

    /// The name of the cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        self.name
    }

    /// The directory with stores, logs and configurations.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Prints the tail of each node's log. The test runner shows it if the test fails.
    pub fn show_logs(&self) {
        for node in &self.nodes {
            println!("---- {} ({})\n{}", node.name, node.log.display(), node.log_tail(LOG_TAIL));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // A node that the test stopped has no process.
            let _ = node.kill();
        }
        self.show_logs();
    }
}

/// Adds an option to the `levee` block of a configuration. A second block would replace the first.
fn set_levee_option(config: &mut String, option: &str) {
    const BLOCK: &str = "levee {";
    if !config.contains(BLOCK) {
        config.push_str("levee {\n}\n");
    }
    *config = config.replacen(BLOCK, &format!("{BLOCK}\n  {option}\n"), 1);
}

/// One node: its addresses and files, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    name: String,
    client: String,
    http: String,
    cluster: String,
    store: PathBuf,
    config: PathBuf,
    log: PathBuf,
    within: Vec<String>,
    child: Option<Child>,
    // Held so that no other test takes the ports while the node is down.
    _ports: Vec<Port>,
}

impl Node {
    fn new(index: usize, setup: &Setup, dir: &Path) -> Result<Self> {
        let name = format!("n{}", index + 1);
        let mut ports = Vec::new();
        let mut address = |fixed: u16| -> Result<String> {
            if let Some(host) = setup.hosts.get(index) {
                return Ok(format!("{}:{fixed}", host.address));
            }
            let port = Port::take()?;
            let address = format!("127.0.0.1:{}", port.number());
            ports.push(port);
            Ok(address)
        };
        let (client, http, cluster) = (address(4222)?, address(8222)?, address(6222)?);
        let store = dir.join(format!("{name}-store"));
        Ok(Self {
            client,
            http,
            cluster,
            store: setup.stores.get(index).cloned().unwrap_or(store),
            config: dir.join(format!("{name}.conf")),
            log: dir.join(format!("{name}.log")),
            within: setup.hosts.get(index).map(|host| host.within.clone()).unwrap_or_default(),
            child: None,
            _ports: ports,
            name,
        })
    }

    fn start(&mut self, program: &Program, variables: &[(&str, &str)], starter: &Starter) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let serve = program.serve(&self.config);
        let mut command = match self.within.split_first() {
            Some((first, rest)) => {
                let mut within = std::process::Command::new(first);
                within.args(rest).arg(serve.get_program()).args(serve.get_args());
                within
            }
            None => serve,
        };
        command.envs(variables.iter().copied());
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("open {}", self.log.display()))?;
        self.child = Some(starter.start(&command, Some(log))?);
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the node does not run")?;
        kill_process(Pid::from_child(child), signal).with_context(|| format!("{signal:?}"))
    }

    fn kill(&mut self) -> Result<std::time::Instant> {
        let mut child = self.child.take().context("the node does not run")?;
        let now = std::time::Instant::now();
        child.kill().context("SIGKILL")?;
        child.wait().context("wait for the end")?;
        Ok(now)
    }

    /// Server name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process id, while the node runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// `host:port` for clients.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.client
    }

    /// `host:port` for other nodes.
    #[must_use]
    pub fn cluster_address(&self) -> &str {
        &self.cluster
    }

    /// `host:port` for monitoring.
    #[must_use]
    pub fn monitoring_address(&self) -> &str {
        &self.http
    }

    /// URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        format!("nats://{}", self.client)
    }

    /// Store directory.
    #[must_use]
    pub fn store(&self) -> &Path {
        &self.store
    }

    /// Fetches a monitoring document.
    ///
    /// # Errors
    /// When the node does not serve it.
    pub async fn monitoring(&self, path: &str) -> Result<Value> {
        client::http_json(&self.http, path).await
    }

    /// The text of `/metrics`.
    ///
    /// # Errors
    /// When the node does not respond.
    pub async fn metrics(&self) -> Result<String> {
        client::http_text(&self.http, "/metrics").await
    }

    /// The value of a series without labels.
    ///
    /// # Errors
    /// When `/metrics` does not have it.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let metrics = self.metrics().await?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
    }

    /// The `/connz` entry of a client.
    ///
    /// # Errors
    /// When it is not listed.
    pub async fn connection(&self, client: &async_nats::Client) -> Result<Value> {
        let path = format!("/connz?auth=1&cid={}", client.server_info().client_id);
        let connz = self.monitoring(&path).await?;
        connz["connections"].get(0).cloned().with_context(|| format!("{path}: {connz}"))
    }

    /// The node's whole log since the cluster was created.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read(&self.log).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
    }

    /// Waits until the log matches the regular expression `pattern`.
    ///
    /// # Errors
    /// When it does not.
    pub async fn logs(&self, what: &str, limit: Duration, pattern: &str) -> Result<()> {
        let pattern = regex::Regex::new(pattern).context("pattern")?;
        wait_until(what, limit, async || Ok(pattern.is_match(&self.log()).then_some(())))
            .await
            .with_context(|| format!("{} logged:\n{}", self.name, self.log_tail(LOG_TAIL)))
    }

    fn log_tail(&self, lines: usize) -> String {
        let log = self.log();
        let skipped = log.lines().count().saturating_sub(lines);
        log.lines().skip(skipped).collect::<Vec<_>>().join("\n")
    }
}
