//! `levee serve`, and the binary under the name `nats-server`: runs one node, from flag parsing to exit.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use levee_config::{
    Addresses, Config, Disk, Flags, LEVEE_VERSION, Listen, NATS_VERSION, Signal, SignalTarget, Source,
};
use levee_node::{Node, Stopped, passed_over_store};
use levee_runtime::tasks::Stop;
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::signal::unix::{self, SignalKind, signal};

use crate::config::links;
use crate::logging::{FATAL, Logging, to_stderr};
use crate::reload::inputs::{Environment, UsedVariables};
use crate::reload::socket::{Outcome, ReloadSocket};
use crate::reload::watch::{Read, Watch};
use crate::tuning::{self, Files};
use crate::{help, protocols, runtime, systemd};

/// The name the program was started under, which selects its defaults and how it identifies itself.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Name {
    /// `levee serve`: without a file, JetStream is on.
    Levee,
    /// `nats-server`: JetStream is off unless it is enabled.
    NatsServer,
}

/// Set by `levee dev` on its nodes, so that they exit when it does, for any reason.
pub(crate) const END_WITH_PARENT: &str = "LEVEE_END_WITH_PARENT";

/// What a server says about a build that is not fully optimized. Only those profiles give this crate debug assertions.
pub(crate) const BUILD_CAVEAT: Option<&str> = match cfg!(debug_assertions) {
    true => Some("This build is not fully optimized. To measure Levee, run deploy/quickstart --optimized."),
    false => None,
};

/// Runs a node until it is signaled to stop. `program` is the name it was started under.
pub(crate) fn run(name: Name, program: &str, arguments: impl Iterator<Item = String>) -> ExitCode {
    let flags = match Flags::parse(arguments) {
        Ok(flags) => flags,
        Err(error) => {
            eprint!("{error}\n\n{}", help::wrap(&usage(name)));
            return ExitCode::FAILURE;
        }
    };
    if flags.help {
        print!("{}", help::wrap(&usage(name)));
        return ExitCode::SUCCESS;
    }
    if flags.version {
        match name {
            Name::NatsServer => println!("nats-server: v{NATS_VERSION}"),
            Name::Levee => println!("levee: v{LEVEE_VERSION} (nats-server: v{NATS_VERSION})"),
        }
        return ExitCode::SUCCESS;
    }
    let done = match &flags.signal {
        Some(target) => send(program, target),
        None => serve(name, program, &flags),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            to_stderr(tracing::Level::ERROR, &format!("{program}: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn serve(name: Name, program: &str, flags: &Flags) -> anyhow::Result<()> {
    let own_flags = flags.clone();
    let read: Read = Arc::new(move |source: &dyn Source| {
        let base = match name {
            Name::Levee => Config::levee_defaults(),
            Name::NatsServer => Config::default(),
        };
        protocols::all().load_config(base, &own_flags, &links::Explained(source))
    });
    let mut config = read(&Disk)?;
    if flags.test {
        return check(program, &config);
    }
    for warning in &config.warnings {
        to_stderr(tracing::Level::WARN, warning);
    }
    let logging = Logging::start(&config.log)?;
    let files = tuning::apply(&config);
    files.limit(&mut config.max_connections);
    if std::env::var_os(END_WITH_PARENT).is_some() {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
            .context("can not follow the parent process")?;
    }
    announce(name, &config);
    let pid_file = config.pid_file.clone().map(TemporaryFile::pid).transpose()?;
    let runtime = runtime::start(tokio::runtime::Builder::new_multi_thread())?;
    let done = runtime.block_on(run_node(config, program, files, &logging, &read));
    drop(pid_file);
    match &done {
        Ok(()) => tracing::info!("Server Exiting.."),
        Err(error) => tracing::error!(target: FATAL, "{error:#}"),
    }
    // The node has saved what matters, and a thread that is blocked on the disk must not delay the exit. The runtime is not
    // shut down, because a task that returns from a blocking section afterwards panics at its next timer.
    crate::exit::at_once(if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// `-t`. Startup warnings are errors here, as in nats-server.
fn check(program: &str, config: &Config) -> anyhow::Result<()> {
    // nats-server accepts such a file, so the exit status stays as it is.
    for message in &config.notes {
        eprintln!("{program}: {message}");
    }
    if let Some(reason) = passed_over_store(config) {
        bail!("{reason}");
    }
    if !config.warnings.is_empty() {
        bail!("{}", config.warnings.join("\n"));
    }
    let Some(file) = &config.file else { bail!("-t needs a configuration file: -c <file>") };
    eprintln!("{program}: configuration file {} is valid ({})", file.path, file.digest);
    Ok(())
}

fn announce(name: Name, config: &Config) {
    tracing::info!("Starting {}", if name == Name::NatsServer { "nats-server" } else { "levee" });
    tracing::info!("  Version:  {NATS_VERSION} (levee {LEVEE_VERSION})");
    if let Some(caveat) = BUILD_CAVEAT {
        tracing::info!("{caveat}");
    }
    if let Some(cluster) = config.cluster.as_ref().and_then(|cluster| cluster.name.as_ref()) {
        tracing::info!("  Cluster:  {cluster}");
    }
    if let Some(file) = &config.file {
        tracing::info!("Using configuration file: {} ({})", file.path, file.digest);
    }
    for note in config.notes.iter().chain(&config.open_ports()) {
        tracing::warn!("{note}");
    }
}

async fn run_node(
    config: Config,
    program: &str,
    mut files: Files,
    logging: &Logging,
    read: &Read,
) -> anyhow::Result<()> {
    // Installed first, so that a signal during startup is not lost and does not kill the node halfway.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut reopen = signal(SignalKind::user_defined1())?;
    let mut lame_duck = signal(SignalKind::user_defined2())?;
    let reload_socket = ReloadSocket::open();

    let watch = Watch::new(&config, Arc::clone(read));
    let ports_file_dir = config.ports_file_dir.clone();
    let lame_duck_duration = config.lame_duck_duration;
    let starting = systemd::Starting::watch();
    let cancel = Stop::new();
    let start = Node::start_unless(config, protocols::all(), Some(levee_console::routes), cancel.clone());
    tokio::pin!(start);
    let started = loop {
        // Cancel safe: receiving a signal is, and the start is pinned outside the loop.
        tokio::select! {
            started = &mut start => break started?,
            _ = interrupt.recv() => trapped("interrupt"),
            _ = terminate.recv() => trapped("terminated"),
            // There are no clients to move yet.
            _ = lame_duck.recv() => trapped("user defined signal 2"),
        }
        cancel.stop();
    };
    drop(starting);
    let Some(node) = started else { return Ok(()) };
    let ports_file = ports_file_dir.map(|dir| TemporaryFile::ports(&dir, program, &node)).transpose();
    let ports_file = match ports_file {
        Ok(file) => file,
        Err(error) => {
            tracing::error!("{error:#}");
            None
        }
    };

    watch.start(node.configuration_problems());
    systemd::ready();

    let mut environment = Environment::default();
    let done = loop {
        // All branches are cancel safe: receiving a signal is, and `stopped` only watches.
        tokio::select! {
            // Lame duck mode takes priority over the SIGTERM that systemd sends right after its signal.
            biased;
            stopped = node.stopped() => break exit_result(stopped),
            _ = interrupt.recv() => {
                trapped("interrupt");
                systemd::stopping(Duration::ZERO);
                node.stop().await;
                break Ok(());
            }
            _ = lame_duck.recv() => {
                trapped("user defined signal 2");
                systemd::stopping(lame_duck_duration);
                wait_for_lame_duck(node.lame_duck(), &mut interrupt, &mut terminate).await;
                node.stop().await;
                break Ok(());
            }
            _ = terminate.recv() => {
                trapped("terminated");
                systemd::stopping(Duration::ZERO);
                node.stop().await;
                break Ok(());
            }
            _ = hangup.recv() => {
                trapped("hangup");
                // A signal has no response.
                let _ = reload(&node, &mut files, &mut environment, logging, read);
            }
            requester = reload_socket.requested() => {
                tracing::info!("Reloading the configuration for `levee reload`");
                let outcome = match reload(&node, &mut files, &mut environment, logging, read) {
                    Ok(mut warnings) => {
                        warnings.extend(node.missing_accounts());
                        Outcome::Reloaded { variables: environment.used.clone(), warnings }
                    }
                    Err(cause) => Outcome::Failed { cause },
                };
                environment.wanted.extend(requester.respond(&outcome).await);
                report_variables(&node, &environment);
            }
            request = node.reload_requested() => {
                tracing::info!("Reloading the configuration on a system request");
                request.respond(reload(&node, &mut files, &mut environment, logging, read).map(drop));
            }
            _ = reopen.recv() => {
                trapped("user defined signal 1");
                match logging.reopen() {
                    Ok(()) => tracing::info!("File log re-opened"),
                    Err(error) => tracing::error!("{error:#}"),
                }
            }
        }
    };
    drop(ports_file);
    done
}

/// Reloads the configuration, and reports the outcome to the log, the list of problems and systemd. Returns the file's warnings.
fn reload(
    node: &Node,
    files: &mut Files,
    environment: &mut Environment,
    logging: &Logging,
    read: &Read,
) -> Result<Vec<String>, String> {
    let used = UsedVariables::default();
    let outcome = systemd::reloading(|| apply(node, files, logging, read(&used)?));
    let outcome = outcome.map_err(|error| format!("{error:#}"));
    node.configuration_problems().set_reload_error(outcome.as_ref().err().map(String::as_str));
    match &outcome {
        Ok(_) => {
            environment.used = used.0.into_inner();
            report_variables(node, environment);
        }
        Err(error) => {
            for problem in error.lines() {
                tracing::error!("Failed to reload server configuration: {problem}");
            }
        }
    }
    outcome
}

fn report_variables(node: &Node, environment: &Environment) {
    node.configuration_problems().set_outdated_variables(&environment.outdated());
}

/// Nothing changes if the configuration changes a setting that is not reloadable.
fn apply(
    node: &Node,
    files: &mut Files,
    logging: &Logging,
    mut config: Config,
) -> anyhow::Result<Vec<String>> {
    if config.file.is_none() {
        bail!("can only reload config when a file is provided using -c or --config");
    }
    let reloaded_files = files.after_reload(&config);
    reloaded_files.limit(&mut config.max_connections);
    let reload = node.reload(config)?;
    let config = reload.config();
    logging.change(&config.log)?;
    let warnings: Vec<String> = config.warnings.iter().chain(&config.notes).cloned().collect();
    for remark in warnings.iter().chain(&config.open_ports()) {
        tracing::warn!("{remark}");
    }
    reload.apply();
    *files = reloaded_files;
    files.enforce();
    Ok(warnings)
}

/// Waits for the end of lame duck mode, or for SIGINT. SIGTERM is ignored: systemd and the kubelet send it as
/// soon as the command that started the mode exits, while clients are still connected.
async fn wait_for_lame_duck(
    lame_duck: impl Future<Output = ()>,
    interrupt: &mut unix::Signal,
    terminate: &mut unix::Signal,
) {
    tokio::pin!(lame_duck);
    loop {
        // Cancel safe: receiving a signal is, and the lame duck future is pinned outside the loop.
        tokio::select! {
            () = &mut lame_duck => return,
            _ = interrupt.recv() => return trapped("interrupt"),
            _ = terminate.recv() => trapped("terminated"),
        }
    }
}

/// The exit result of a node that stopped by itself. A supervisor restarts the process only on failure.
fn exit_result(stopped: Stopped) -> anyhow::Result<()> {
    match stopped {
        Stopped::Removed => Ok(()),
        Stopped::Failed => bail!("this server stopped by itself; the log says why"),
    }
}

fn trapped(signal: &str) {
    tracing::info!("Trapped \"{signal}\" signal");
}

/// A file that describes this process and is deleted on drop.
struct TemporaryFile(PathBuf);

impl TemporaryFile {
    fn pid(path: PathBuf) -> anyhow::Result<Self> {
        let text = std::process::id().to_string();
        std::fs::write(&path, text)
            .with_context(|| format!("can not write the pid file {}", path.display()))?;
        Ok(Self(path))
    }

    fn ports(dir: &Path, program: &str, node: &Node) -> anyhow::Result<Self> {
        let document = ports_document(&node.addresses(), &node.protocol_addresses());
        let path = dir.join(format!("{program}_{}.ports", std::process::id()));
        // Renamed into place, so that a reader never sees a partial file.
        let unfinished = path.with_extension("ports.tmp");
        let written = std::fs::File::create(&unfinished)
            .and_then(|mut file| file.write_all(document.as_bytes()))
            .and_then(|()| std::fs::rename(&unfinished, &path));
        written.with_context(|| format!("can not write the ports file {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // The file may already be deleted.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn ports_document(addresses: &Addresses, protocols: &[(&str, Listen)]) -> String {
    let mut document = serde_json::Map::new();
    let mut put = |name: &str, scheme: &str, listen: Option<&Listen>| {
        if let Some(listen) = listen {
            let urls =
                document.entry(name).or_insert_with(|| json!([])).as_array_mut().expect("it is a list");
            urls.push(format!("{scheme}://{}", reachable(listen)).into());
        }
    };
    put("nats", "nats", Some(&addresses.client));
    put("monitoring", "http", addresses.http.as_ref());
    put("monitoring", "https", addresses.https.as_ref());
    put("cluster", "nats", addresses.cluster.as_ref());
    put("leafnodes", "nats", addresses.leafnodes.as_ref());
    for (scheme, listen) in protocols {
        put(scheme, scheme, Some(listen));
    }
    put("websocket", "ws", addresses.ws.as_ref());
    put("websocket", "wss", addresses.wss.as_ref());
    serde_json::Value::Object(document).to_string()
}

/// The address under which this machine reaches a listener on all its addresses.
fn reachable(listen: &Listen) -> Listen {
    let host = match listen.host.as_str() {
        "0.0.0.0" => "127.0.0.1",
        "::" => "::1",
        host => host,
    };
    Listen { host: host.to_owned(), port: listen.port }
}

/// `-sl`: signals the named process, or else the only other process of this program.
fn send(program: &str, target: &SignalTarget) -> anyhow::Result<()> {
    let pid = find_process(program, target.process.as_deref())?;
    let signal = match target.signal {
        Signal::Stop => rustix::process::Signal::KILL,
        Signal::Quit => rustix::process::Signal::INT,
        Signal::Term => rustix::process::Signal::TERM,
        Signal::Reopen => rustix::process::Signal::USR1,
        Signal::Reload => rustix::process::Signal::HUP,
        Signal::LameDuck => rustix::process::Signal::USR2,
    };
    kill_process(pid, signal).with_context(|| format!("can not signal process {}", pid.as_raw_nonzero()))
}

/// `named` is a process id or a pid file.
pub(crate) fn find_process(program: &str, named: Option<&str>) -> anyhow::Result<Pid> {
    let pid = match named {
        Some(text) => match text.parse::<i32>() {
            Ok(pid) => pid,
            Err(_) => {
                let text =
                    std::fs::read_to_string(text).with_context(|| format!("can not read pid file {text}"))?;
                text.trim().parse().context("the pid file does not hold a process id")?
            }
        },
        None => find_other_process(program)?,
    };
    Pid::from_raw(pid.max(0)).with_context(|| format!("invalid pid: {pid}"))
}

fn find_other_process(program: &str) -> anyhow::Result<i32> {
    let own = std::process::id();
    // The kernel keeps fifteen bytes of a name.
    let program: String = program.chars().take(15).collect();
    let mut found: Vec<u32> = Vec::new();
    for entry in std::fs::read_dir("/proc").context("can not list processes")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let named =
            std::fs::read_to_string(entry.path().join("comm")).is_ok_and(|comm| comm.trim() == program);
        if named && pid != own {
            found.push(pid);
        }
    }
    match found.as_slice() {
        [] => bail!("no {program} processes running"),
        [pid] => i32::try_from(*pid).context("process id"),
        several => {
            let list: Vec<String> = several.iter().map(ToString::to_string).collect();
            bail!("multiple {program} processes running:\n{}", list.join("\n"))
        }
    }
}

pub(crate) fn usage(name: Name) -> String {
    let (command, streams) = match name {
        Name::Levee => ("levee serve", "on without -c"),
        Name::NatsServer => ("nats-server", "off"),
    };
    format!(
        "Usage: {command} [options]

Server Options:
    -a, --addr, --net <host>         Bind to host address (default: 0.0.0.0)
    -p, --port <port>                Use port for clients (default: 4222; -1: any free)
    -n, --name, --server_name <name> Server name (default: its id)
    -P, --pid <file>                 File to store PID
    -m, --http_port <port>           Use port for http monitoring
    -ms,--https_port <port>          Use port for https monitoring
    -c, --config <file>              Configuration file
    -t                               Test configuration and exit
    -sl,--signal <signal>[=<pid>]    Send signal to a server process (ldm, stop, quit, term, reopen, reload)
                                     <pid> can be either a PID or the path to a PID file
        --client_advertise <string>  Client URL to advertise to other servers
        --ports_file_dir <dir>       Creates a ports file in the specified directory (<program>_<pid>.ports)

Logging Options:
    -l, --log <file>                 File to redirect log output
        --log_size_limit <bytes>     Size after which the log file is rotated (default: never)
        --log_format <text|json>     Format of log lines (default: text)
    -T, --logtime                    Timestamp log entries (default: true)
        --logtime_utc                Timestamps in UTC instead of local timezone (default: false)
    -D, --debug                      Enable debugging output
    -V, --trace                      Trace the raw protocol
    -DV                              Debug and trace

JetStream Options:
    -js, --jetstream                 Enable JetStream (default: {streams})
    -sd, --store_dir <dir>           Set the storage directory (default: ~/.local/state/levee)

Authorization Options:
        --user <user>                User required for connections
        --pass <password>            Password required for connections
        --auth <token>               Authorization token required for connections

TLS Options:
        --tls                        Enable TLS, do not verify clients (default: false)
        --tlscert <file>             Server certificate file
        --tlskey <file>              Private key for server certificate
        --tlsverify[=optional]       Enable TLS, verify client certificates
        --tlscacert <file>           Client certificate CA for verification

Cluster Options:
        --routes <url-1, url-2>      Other servers to connect to
        --cluster <url>              Address for other servers
        --cluster_listen <url>       Address for other servers
        --cluster_name <string>      Cluster name
        --cluster_advertise <string> Address to advertise to other servers
        --no_advertise               Do not advertise this server to clients

Common Options:
    -h, --help                       Show this message
    -v, --version                    Show version

Example:
  {command} -c nats.conf"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_file_names_an_address_that_can_be_dialed() {
        let listen = |host: &str, port| Listen { host: host.to_owned(), port };
        let addresses = Addresses {
            leafnodes: None,
            client: listen("0.0.0.0", 4222),
            http: Some(listen("::", 8222)),
            https: None,
            ws: None,
            wss: Some(listen("0.0.0.0", 443)),
            cluster: Some(listen("10.0.0.1", 6222)),
        };

        assert_eq!(
            ports_document(&addresses, &[("mqtt", listen("0.0.0.0", 1883))]),
            r#"{"nats":["nats://127.0.0.1:4222"],"monitoring":["http://[::1]:8222"],"cluster":["nats://10.0.0.1:6222"],"mqtt":["mqtt://127.0.0.1:1883"],"websocket":["wss://127.0.0.1:443"]}"#
        );
    }

    #[test]
    fn a_node_that_failed_is_a_failure_of_the_process_and_a_removal_is_not() {
        let failure = exit_result(Stopped::Failed).unwrap_err().to_string();
        assert!(failure.ends_with("the log says why"), "{failure}");
        assert!(exit_result(Stopped::Removed).is_ok());
    }

    #[test]
    fn a_temporary_file_is_deleted_on_drop() {
        let path = std::env::temp_dir().join(format!("levee-pid-{}", std::process::id()));

        let file = TemporaryFile::pid(path.clone()).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), std::process::id().to_string());
        drop(file);

        assert!(!path.exists());
    }
}
