//! `levee dev`: a three-node cluster or two linked sites on this machine, one process per node. Each node's log
//! goes to a file in its directory, and only errors are printed.
//!
//! The nodes are ordinary `levee serve` processes; the broker has no development mode. In a single cluster, a
//! node that exits is restarted a little later, so that failover and recovery can be watched. With two sites
//! it stays down until `levee dev start`, because a site that returns by itself would disturb a failover
//! between sites. A node that was removed from the cluster stays down. If a node exits before all are ready,
//! the command fails.

mod control;
mod layout;
mod log;
mod ports;
mod welcome;

use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::process::{Pid, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use self::control::{Control, NodeStatus, Request};
use self::layout::NodeSpec;
use self::log::NodeLog;
use crate::serve::END_WITH_PARENT;

const DEFAULT_DIR: &str = "levee-data/dev";

/// How long the cluster may take to elect before something must be wrong.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// How long a node may take to stop before it is killed.
const STOP_WITHIN: Duration = Duration::from_secs(15);

/// The delay before a node that exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// The log line of a node that exits because it was removed. Its exit status is that of any clean stop.
const REMOVED: &str = "this server was removed from the cluster and stops";

/// Run three servers, or two linked sites, on this machine until Ctrl-C.
#[derive(Debug, clap::Args)]
pub(crate) struct Dev {
    /// Where the servers keep their data. A second start reuses it.
    #[arg(long, default_value = DEFAULT_DIR, global = true)]
    dir: PathBuf,
    /// First port for clients; the next servers take the next ones. A port that is taken is replaced by a free one.
    #[arg(long, default_value_t = 4222)]
    port: u16,
    /// 2 runs the linked sites `east` and `west`, of three servers each, with generated certificates.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    sites: u8,
    /// Print the servers' whole logs, with debug lines. Otherwise only errors are printed.
    #[arg(short = 'D', long)]
    debug: bool,
    #[command(subcommand)]
    request: Option<Request>,
}

struct Member {
    spec: NodeSpec,
    log: NodeLog,
    /// Has no id once it was waited for.
    process: Child,
    was_removed: bool,
    restart_at: Option<Instant>,
}

/// A node's log line, or the end of the log of the process with this id.
enum LogEvent {
    Line(usize, String),
    Closed(usize, Option<u32>),
}

/// Starts node processes.
struct Launcher {
    program: PathBuf,
    debug: bool,
    log_events: mpsc::Sender<LogEvent>,
}

impl Dev {
    /// Runs until Ctrl-C, or until a node fails.
    pub(crate) fn run(mut self) -> ExitCode {
        match self.request.take() {
            Some(request) => crate::run("dev", request.perform(&self.dir)),
            // One thread, this one: the nodes are bound to the thread that started them.
            None => crate::run("dev", self.run_nodes()),
        }
    }

    async fn run_nodes(self) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let (sender, mut log_events) = mpsc::channel(1024);
        // Resolved once, because the binary may be rebuilt while the nodes run.
        let program = std::env::current_exe().context("can not find this program")?;
        let launcher = Launcher { program, debug: self.debug, log_events: sender };
        let control = Control::listen(&self.dir).await?;
        let layout = if self.has_sites() { layout::two_sites } else { layout::one_cluster };
        let mut members = Vec::new();
        for (at, spec) in layout(&self.dir, self.port)?.into_iter().enumerate() {
            let log = NodeLog::create(&self.dir, &spec.name, at, self.debug)?;
            let process = launcher.spawn(at, &spec)?;
            members.push(Member { spec, log, process, was_removed: false, restart_at: None });
        }
        let result = tokio::select! {
            result = self.watch(&launcher, &control, &mut members, &mut log_events) => result,
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        };
        drop(launcher);
        eprintln!("\nlevee dev: stopping");
        stop(&mut members, &mut log_events).await;
        result
    }

    fn has_sites(&self) -> bool {
        self.sites > 1
    }

    /// Copies logs, serves requests, and restarts nodes that exited. Returns only with an error.
    async fn watch(
        &self,
        launcher: &Launcher,
        control: &Control,
        members: &mut [Member],
        log_events: &mut mpsc::Receiver<LogEvent>,
    ) -> anyhow::Result<()> {
        let https: Vec<u16> = members.iter().map(|member| member.spec.ports.http).collect();
        let ready = timeout(READY_WITHIN, healthy(https));
        tokio::pin!(ready);
        let mut waiting = true;
        loop {
            let next_return =
                members.iter().enumerate().filter_map(|(at, member)| Some((member.restart_at?, at))).min();
            tokio::select! {
                event = log_events.recv() => match event {
                    Some(LogEvent::Line(at, line)) => {
                        members[at].was_removed |= line.contains(REMOVED);
                        members[at].log.write(&line);
                    }
                    // `levee dev kill` has dealt with that process.
                    Some(LogEvent::Closed(at, pid)) if members[at].process.id() != pid => {}
                    Some(LogEvent::Closed(at, _)) => {
                        let status = members[at].end_status().await;
                        if waiting {
                            bail!("server {} exited unexpectedly ({status}); its errors are above, and its log is {}", members[at].spec.name, members[at].log.path().display());
                        }
                        self.ended(&mut members[at], &status);
                    }
                    None => bail!("all servers ended"),
                },
                () = sleep_until(next_return.map(|(due, _)| due)) => {
                    if let Some((_, at)) = next_return {
                        launcher.restart(at, &mut members[at])?;
                    }
                }
                caller = control.accept(), if !waiting => {
                    let mut caller = caller.context("the control socket failed")?;
                    if let Some(request) = caller.request().await {
                        let response = serve(&request, launcher, members).await;
                        caller.respond(&response.map_err(|error| format!("{error:#}"))).await;
                    }
                }
                done = &mut ready, if waiting => {
                    waiting = false;
                    if done.is_err() {
                        bail!("the servers were not ready after {} s; their logs are in {}", READY_WITHIN.as_secs(), self.dir.display());
                    }
                    let welcome: fn(&Path, &[NodeStatus]) = if self.has_sites() { welcome::two_sites } else { welcome::one_cluster };
                    welcome(&self.dir, &statuses(members));
                }
            }
        }
    }

    fn ended(&self, member: &mut Member, status: &str) {
        let name = &member.spec.name;
        if member.was_removed {
            eprintln!("levee dev: server {name} has left the cluster ({status})");
        } else if self.has_sites() {
            eprintln!("levee dev: server {name} exited ({status}); `levee dev start {name}` starts it again");
        } else {
            eprintln!(
                "levee dev: server {name} exited ({status}); it restarts in {} s",
                RESTART_DELAY.as_secs()
            );
            member.restart_at = Some(Instant::now() + RESTART_DELAY);
        }
    }
}

/// Performs a request from another terminal. Killing a node that is down, or starting one that runs, changes nothing.
async fn serve(
    request: &Request,
    launcher: &Launcher,
    members: &mut [Member],
) -> anyhow::Result<Vec<NodeStatus>> {
    let nodes = statuses(members);
    let (Request::Kill { targets } | Request::Start { targets }) = request else { return Ok(nodes) };
    let is_known = |target: &&String| nodes.iter().any(|node| node.is_among(std::slice::from_ref(target)));
    if let Some(unknown) = targets.iter().find(|target| !is_known(target)) {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        bail!("there is no site or server {unknown:?}; the servers are {}", names.join(", "));
    }
    let mut dying = Vec::new();
    for (at, member) in members.iter_mut().enumerate().filter(|(at, _)| nodes[*at].is_among(targets)) {
        member.restart_at = None;
        match (request, member.process.id()) {
            (Request::Start { .. }, None) => launcher.restart(at, member)?,
            (Request::Kill { .. }, Some(_)) => {
                member.process.start_kill()?;
                dying.push(member);
            }
            _ => {}
        }
    }
    // All are signalled before any is waited for, so that a site fails at once.
    for member in dying {
        let (status, name) = (member.end_status().await, &member.spec.name);
        eprintln!("levee dev: server {name} was killed ({status}); `levee dev start {name}` starts it again");
    }
    Ok(statuses(members))
}

fn statuses(members: &[Member]) -> Vec<NodeStatus> {
    let status = |Member { spec, process, .. }: &Member| NodeStatus {
        name: spec.name.clone(),
        cluster: spec.cluster.to_owned(),
        ports: spec.ports,
        pid: process.id(),
    };
    members.iter().map(status).collect()
}

impl Member {
    /// Waits for the end of the process, and describes it.
    async fn end_status(&mut self) -> String {
        match timeout(STOP_WITHIN, self.process.wait()).await {
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "closed its log".to_owned(),
        }
    }
}

impl Launcher {
    fn spawn(&self, at: usize, spec: &NodeSpec) -> anyhow::Result<Child> {
        let mut command = Command::new(&self.program);
        command
            .arg("serve")
            .args(&spec.flags)
            .env(END_WITH_PARENT, "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            // Only this process receives Ctrl-C, and it stops the nodes cleanly.
            .process_group(0)
            .kill_on_drop(true);
        if self.debug {
            command.arg("-D");
        }
        let mut process =
            command.spawn().with_context(|| format!("can not start {}", self.program.display()))?;
        let stderr = process.stderr.take().context("a node without a log")?;
        listen(at, process.id(), stderr, self.log_events.clone());
        Ok(process)
    }

    fn restart(&self, at: usize, member: &mut Member) -> anyhow::Result<()> {
        member.restart_at = None;
        member.process = self.spawn(at, &member.spec)?;
        let pid = member.process.id().unwrap_or_default();
        eprintln!("levee dev: server {} was started again, pid {pid}", member.spec.name);
        Ok(())
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Reads a node's log line by line until its end.
#[allow(clippy::disallowed_methods, reason = "the named tasks are the broker's; these only copy lines")]
fn listen(at: usize, pid: Option<u32>, stderr: tokio::process::ChildStderr, sender: mpsc::Sender<LogEvent>) {
    tokio::spawn(async move {
        let mut reader = BufReader::new(stderr);
        let mut line = Vec::new();
        // Send errors are ignored: the node is being stopped, and its log must not block it.
        while matches!(reader.read_until(b'\n', &mut line).await, Ok(1..)) {
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            sender.send(LogEvent::Line(at, text)).await.ok();
            line.clear();
        }
        sender.send(LogEvent::Closed(at, pid)).await.ok();
    });
}

/// Waits until every node reports healthy, which requires a meta leader.
async fn healthy(https: Vec<u16>) {
    for port in https {
        while !is_healthy(port).await.unwrap_or(false) {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn is_healthy(port: u16) -> std::io::Result<bool> {
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await?;
    Ok(answer.ends_with(b" 200"))
}

async fn stop(members: &mut [Member], log_events: &mut mpsc::Receiver<LogEvent>) {
    for member in members.iter() {
        let pid = member.process.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // It may have just exited.
            let _ = kill_process(pid, rustix::process::Signal::TERM);
        }
    }
    let all_ended = async {
        // Their logs end when they do.
        while let Some(event) = log_events.recv().await {
            if let LogEvent::Line(at, line) = event {
                members[at].log.write(&line);
            }
        }
        for member in members.iter_mut() {
            member.process.wait().await.ok();
        }
    };
    if timeout(STOP_WITHIN, all_ended).await.is_err() {
        eprintln!("levee dev: a server did not stop within {} s and is killed", STOP_WITHIN.as_secs());
        for member in members.iter_mut() {
            member.process.kill().await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_is_recognized_by_its_log_line() {
        assert!(include_str!("../../broker/jetstream/upkeep/src/membership.rs").contains(REMOVED));
    }
}
