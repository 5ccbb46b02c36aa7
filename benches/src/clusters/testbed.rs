//! A cluster in three zones whose servers come and go. Server `n` is in zone `n % 3`.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::Shape;
use crate::client::Client;
use crate::load::many_streams;
use crate::servers::{self, Binaries, Servers, Side};
use crate::{process, setup};

pub(super) const ZONES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

struct Ports {
    cluster: u16,
    http: u16,
}

pub(super) struct Testbed<'a> {
    binaries: &'a Binaries,
    pub(super) shape: &'a Shape,
    pub(super) servers: Servers,
    ports: Vec<Ports>,
    /// The servers that were neither removed nor killed.
    pub(super) running: BTreeSet<usize>,
}

impl<'a> Testbed<'a> {
    pub(super) fn start(binaries: &'a Binaries, shape: &'a Shape, per_zone: u8) -> anyhow::Result<Self> {
        let servers = Servers::empty(binaries, Side::Levee, &shape.scratch)?;
        let mut testbed = Self { binaries, shape, servers, ports: Vec::new(), running: BTreeSet::new() };
        testbed.add(ZONES * usize::from(per_zone))?;
        Ok(testbed)
    }

    /// Starts more servers, and waits until they can get replicas.
    pub(super) fn add(&mut self, count: usize) -> anyhow::Result<()> {
        eprintln!("starting {count} servers");
        let free = servers::free_ports(3 * count)?;
        let (clients, others) = free.split_at(count);
        self.ports.extend(others.chunks(2).map(|pair| Ports { cluster: pair[0], http: pair[1] }));
        for port in clients {
            let node = self.servers.nodes();
            self.servers.add(*port, &self.configuration(node, *port))?;
            self.running.insert(node);
        }
        self.wait_for("the servers to join", || {
            let plan =
                setup::api(&mut Client::connect(self.address())?, "LEVEE.REBALANCE.PLAN", &Value::Null)?;
            let members = plan["servers"].as_array().into_iter().flatten();
            let online = members.filter(|member| member["online"] == true).count();
            ensure!(online == self.running.len(), "{online} are online");
            Ok(())
        })
    }

    fn configuration(&self, node: usize, port: u16) -> String {
        let Ports { cluster, http } = self.ports[node];
        let routes: Vec<String> =
            self.ports.iter().map(|ports| format!("nats://127.0.0.1:{}", ports.cluster)).collect();
        format!(
            "server_name: n{node}\nlisten: '127.0.0.1:{port}'\nhttp: '127.0.0.1:{http}'\nserver_tags: ['az:{}']\n\
             jetstream {{ store_dir: '{}', unique_tag: 'az:' }}\nlevee {{ failure_timeout: '{}' }}\n\
             cluster {{ name: bench, listen: '127.0.0.1:{cluster}', routes: {routes:?} }}\n",
            node % ZONES,
            self.servers.beside(&format!("n{node}")).display(),
            self.shape.failure_timeout,
        )
    }

    /// Returns how long that took.
    pub(super) fn create_streams(&self) -> anyhow::Result<Duration> {
        eprintln!("creating {} streams", self.shape.streams);
        let config = json!({ "num_replicas": ZONES, "allow_direct": true });
        many_streams::create_with(&self.servers, self.shape.streams, &config)
    }

    pub(super) fn rebalance(&self) -> anyhow::Result<()> {
        self.command(&["rebalance", "--concurrency", "16"])
    }

    /// Decommissions a server, which then exits by itself.
    pub(super) fn remove(&mut self, node: usize) -> anyhow::Result<()> {
        self.running.remove(&node);
        self.command(&["server", "remove", &format!("n{node}")])?;
        self.wait_for(&format!("n{node} to exit"), || {
            ensure!(TcpStream::connect(self.servers.address(node)).is_err(), "it still listens");
            Ok(())
        })
    }

    pub(super) fn kill_zone(&mut self, zone: usize) -> anyhow::Result<()> {
        eprintln!("killing zone {zone}");
        for node in (zone..self.servers.nodes()).step_by(ZONES) {
            if self.running.remove(&node) {
                self.servers.kill(node)?;
            }
        }
        Ok(())
    }

    /// Runs a `levee` command, and shows its latest output as progress.
    fn command(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let what = format!("levee {}", arguments.join(" "));
        eprintln!("{what}");
        let path = self.servers.beside("command.log");
        let log = std::fs::File::create(&path)?;
        let mut command = Command::new(&self.binaries.levee);
        command.args(arguments).args(["--yes", "--no-context", "--server", self.address()]);
        let mut child = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        let printed = || std::fs::read_to_string(&path).unwrap_or_default();
        let ended = self.wait_for(&what, || {
            child.try_wait()?.with_context(|| printed().lines().next_back().unwrap_or_default().to_owned())
        });
        child.kill()?;
        child.wait()?;
        ensure!(ended?.success(), "{what}: {}", printed());
        Ok(())
    }

    /// Retries `check`, and shows its errors as progress.
    pub(super) fn wait_for<T>(
        &self,
        what: &str,
        mut check: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (began, mut shown) = (Instant::now(), Instant::now());
        loop {
            let error = match check() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let waited = began.elapsed().as_secs();
            ensure!(
                waited < self.shape.timeout,
                "waited {waited} s for {what}: {error:#}\n{}",
                self.servers.logs()
            );
            if shown.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("  {waited} s, waiting for {what}: {error:#}");
                shown = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The client address of a running server.
    pub(super) fn address(&self) -> &str {
        self.servers.address(*self.running.first().expect("two zones keep running"))
    }

    /// The Raft groups of an account on one server, from `/raftz`, which resumes none of them.
    pub(super) fn groups(&self, node: usize, account: &str) -> anyhow::Result<Vec<Value>> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[node].http))?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        stream
            .write_all(format!("GET /raftz?acc={account} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let mut report: Value = serde_json::from_str(response.split_once("\r\n\r\n").context("no body")?.1)?;
        Ok(report[account].as_object_mut().into_iter().flatten().map(|(_, group)| group.take()).collect())
    }

    /// The meta leader, and the last index of its log.
    pub(super) fn meta(&self) -> anyhow::Result<(usize, u64)> {
        self.wait_for("a meta leader", || {
            for node in &self.running {
                if let Some(meta) = self.groups(*node, "$SYS")?.iter().find(|meta| meta["state"] == "LEADER")
                {
                    return Ok((*node, meta["pindex"].as_u64().context("no last index")?));
                }
            }
            anyhow::bail!("no server leads")
        })
    }

    /// The TCP connections between the servers.
    pub(super) fn connections(&self) -> anyhow::Result<usize> {
        process::accepted_connections(|port| self.ports.iter().any(|ports| ports.cluster == port))
    }

    /// Fails if a server logged an error or a panic.
    pub(super) fn check_logs(&self) -> anyhow::Result<()> {
        for node in 0..self.servers.nodes() {
            let log = std::fs::read_to_string(self.servers.log(node))?;
            let errors = log.lines().filter(|line| line.contains("[ERR]") || line.contains("panicked"));
            let errors: Vec<&str> = errors.take(10).collect();
            ensure!(errors.is_empty(), "n{node} logged {errors:#?}");
        }
        Ok(())
    }
}
