//! One running site: its configuration, its processes, and test helpers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, ConnectOptions, Request};
use regex::Regex;
use serde_json::Value;
use tokio::process::Command;

use super::{Certificates, Remote, SitePlan, Urls, loopback};
use crate::cluster::{Cluster, Setup};
use crate::ports::Port;
use crate::tools;
use crate::wait::{PATIENCE, wait_until};

/// How long a command may run.
const COMMAND_LIMIT: Duration = Duration::from_secs(120);

/// One cluster with links to others.
#[derive(Debug)]
pub struct Site {
    /// The servers.
    pub cluster: Cluster,
    config: Config,
    // Held while a server is down, so that its link port stays free.
    _ports: Vec<Port>,
}

impl Site {
    /// Writes the configuration and starts nothing.
    pub(super) async fn new(
        plan: SitePlan,
        accounts: &[&str],
        certificates: &Certificates,
        ports: Vec<Port>,
        dialed: BTreeMap<&'static str, Vec<SocketAddr>>,
    ) -> Result<Self> {
        let files = certificates.files(plan.name);
        let tls = format!(
            "cert_file: {:?}, key_file: {:?}, ca_file: {:?}",
            files.certificate,
            files.key,
            certificates.ca_file()
        );
        let config = Config { plan, tls, listeners: ports.iter().map(loopback).collect(), dialed };
        let setup = Setup {
            nodes: config.plan.nodes,
            started: 0,
            name: config.plan.name,
            jetstream: format!("domain: {}", config.plan.name),
            extra: accounts_block(accounts)?,
            single: (0..config.plan.nodes).map(|index| config.text(index)).collect::<Result<_>>()?,
            ..Setup::default()
        };
        Ok(Self { cluster: Cluster::with(setup).await?, config, _ports: ports })
    }

    /// The name of the site, which is also its JetStream domain and its cluster name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.config.plan.name
    }

    /// The site's current configuration.
    #[must_use]
    pub fn plan(&self) -> &SitePlan {
        &self.config.plan
    }

    /// The UDP address on which a server listens for links.
    #[must_use]
    pub fn link_address(&self, index: usize) -> SocketAddr {
        self.config.listeners[index]
    }

    /// Kills all servers at once.
    ///
    /// # Errors
    /// When a process can not be killed.
    pub fn kill(&mut self) -> Result<()> {
        self.cluster.kill_all(|| ())
    }

    /// Starts the servers that are not running, and does not wait for them.
    ///
    /// # Errors
    /// When a process can not be started.
    pub fn start(&mut self) -> Result<()> {
        let running: Vec<usize> = self.cluster.running().collect();
        let mut stopped = (0..self.config.plan.nodes).filter(|index| !running.contains(index));
        stopped.try_for_each(|index| self.cluster.start(index))
    }

    /// Starts the servers that are not running, and waits until the site is ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn restart(&mut self) -> Result<()> {
        self.start()?;
        self.cluster.ready().await
    }

    /// Restarts a site of one server, and copies its store while it is down.
    ///
    /// # Errors
    /// When the store can not be copied.
    pub async fn copy_store(&mut self) -> Result<()> {
        let store = self.cluster.node(0).store().to_owned();
        self.kill()?;
        ensure!(
            Command::new("cp")
                .arg("-a")
                .arg(&store)
                .arg(store.with_extension("other"))
                .status()
                .await?
                .success()
        );
        self.restart().await
    }

    /// Restarts a site of one server on the [other copy](Self::copy_store) of its store.
    ///
    /// # Errors
    /// When it has no copy.
    pub async fn swap_stores(&mut self) -> Result<()> {
        let store = self.cluster.node(0).store().to_owned();
        let [other, moved] = ["other", "moved"].map(|name| store.with_extension(name));
        self.kill()?;
        for (from, to) in [(&store, &moved), (&other, &store), (&moved, &other)] {
            std::fs::rename(from, to)?;
        }
        self.restart().await
    }

    /// Changes the configuration of all servers and reloads those that run. Without a change, this only
    /// reloads.
    ///
    /// # Errors
    /// When a server does not log that it reloaded.
    pub async fn reload(&mut self, change: impl FnOnce(&mut SitePlan)) -> Result<()> {
        self.reload_expecting("Reloaded server configuration", change).await
    }

    /// Like [`reload`](Self::reload), and waits until each running server logs `outcome` once more.
    ///
    /// # Errors
    /// When a server does not log it.
    pub async fn reload_expecting(
        &mut self,
        outcome: &str,
        change: impl FnOnce(&mut SitePlan),
    ) -> Result<()> {
        let before = self.config.clone();
        change(&mut self.config.plan);
        for index in 0..before.plan.nodes {
            self.cluster.reword(index, &[(&before.text(index)?, &self.config.text(index)?)])?;
        }
        for index in self.cluster.running() {
            self.cluster.reload(index, &[], outcome).await?;
        }
        Ok(())
    }

    /// A client without credentials that fails over between the site's servers.
    ///
    /// # Errors
    /// When it can not connect.
    pub async fn client(&self) -> Result<Client> {
        self.cluster.any_client().await
    }

    /// A client of one of the accounts of [`Plan::with_accounts`](super::Plan::with_accounts).
    ///
    /// # Errors
    /// When it can not connect.
    pub async fn client_of(&self, account: &str) -> Result<Client> {
        let options = ConnectOptions::with_user_and_password(account.to_owned(), account.to_owned());
        options.connect(self.url()?).await.with_context(|| format!("connect to {} as {account}", self.name()))
    }

    /// The client URL of the first running server.
    ///
    /// # Errors
    /// When no server runs.
    pub fn url(&self) -> Result<String> {
        let index = self.cluster.running().next().with_context(|| format!("{} is down", self.name()))?;
        Ok(self.cluster.node(index).url())
    }

    /// Waits until a client without credentials reaches the JetStream API of `site` through each running
    /// server.
    ///
    /// # Errors
    /// When it does not.
    pub async fn linked_to(&self, site: &str) -> Result<()> {
        for client in self.cluster.clients().await? {
            wait_until(&format!("{} reaches {site}", self.name()), PATIENCE, async || {
                let request = Request::new().timeout(Some(Duration::from_secs(2)));
                let response = client.send_request(format!("$JS.{site}.API.INFO"), request).await?;
                let info: Value = serde_json::from_slice(&response.payload)?;
                ensure!(info.get("error").is_none() && info["domain"] == site, "{info}");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Runs `levee <arguments> --server <this site>`. A failure of the command is reported in the [`Output`].
    ///
    /// # Errors
    /// When the command can not be started or does not end.
    pub async fn levee(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(self.cluster.program().path());
        command.args(arguments);
        // These tests have clients in both sites.
        let moves_clients = matches!(arguments, ["site", "protect" | "promote" | "switchover", ..])
            && arguments.iter().any(|word| matches!(*word, "--all" | "--all-accounts"));
        if moves_clients {
            command.arg("--keep-clients");
        }
        self.run(command.arg("--server").arg(self.url()?)).await
    }

    /// Runs `nats --server <this site> <arguments>`. Check [`tools::nats_cli`] first to skip a test without
    /// it.
    ///
    /// # Errors
    /// When the command is not installed or does not end.
    pub async fn nats(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(tools::nats_cli().context("the nats CLI is not installed")?);
        self.run(command.arg("--server").arg(self.url()?).args(arguments)).await
    }

    async fn run(&self, command: &mut Command) -> Result<Output> {
        // The user's own NATS context must not apply.
        Output::of(command.env("XDG_CONFIG_HOME", self.cluster.dir())).await
    }

    /// The logs of all servers, one after the other.
    #[must_use]
    pub fn log(&self) -> String {
        self.cluster.nodes().iter().map(|node| node.log()).collect()
    }

    /// Waits until any server has logged a line that matches the regular expression, and returns the line.
    ///
    /// # Errors
    /// When none does.
    pub async fn logs(&self, pattern: &str) -> Result<String> {
        let regex = Regex::new(pattern)?;
        wait_until(&format!("{} logs {pattern}", self.name()), PATIENCE, async || {
            Ok(self.log().lines().find(|line| regex.is_match(line)).map(str::to_owned))
        })
        .await
    }

    /// `/metrics` of all running servers, one after the other.
    ///
    /// # Errors
    /// When a server does not respond.
    pub async fn metrics(&self) -> Result<String> {
        let mut text = String::new();
        for index in self.cluster.running() {
            text += &self.cluster.node(index).metrics().await?;
        }
        Ok(text)
    }

    /// The sum over all running servers of the samples of a metric that have these labels, if there are any.
    ///
    /// # Errors
    /// When a server does not respond or a sample is not a number.
    pub async fn metric(&self, name: &str, labels: &[(&str, &str)]) -> Result<Option<f64>> {
        let mut sum = None;
        for line in self.metrics().await?.lines() {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let has = |(label, value): &(&str, &str)| series.contains(&format!("{label}=\"{value}\""));
            if series.split('{').next() == Some(name) && labels.iter().all(has) {
                *sum.get_or_insert(0.0) += value.parse::<f64>().with_context(|| line.to_owned())?;
            }
        }
        Ok(sum)
    }
}

/// The output and exit code of a command.
#[derive(Debug)]
pub struct Output {
    command: String,
    /// The exit code, unless a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Output {
    /// Runs a command.
    ///
    /// # Errors
    /// When it can not be started or does not end.
    pub async fn of(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::null()).kill_on_drop(true);
        let shown = format!("{:?}", command.as_std());
        let ended = tokio::time::timeout(COMMAND_LIMIT, command.output()).await;
        let output = ended.with_context(|| format!("{shown} did not end"))?.context(shown.clone())?;
        Ok(Self {
            command: shown,
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// The standard output of a command that must have succeeded.
    ///
    /// # Errors
    /// When it failed.
    pub fn success(self) -> Result<String> {
        ensure!(self.code == Some(0), "{} failed:\n{}{}", self.command, self.stdout, self.stderr);
        Ok(self.stdout)
    }

    /// Both outputs of a command that must have failed.
    ///
    /// # Errors
    /// When it succeeded.
    pub fn failure(self) -> Result<String> {
        ensure!(self.code != Some(0), "{} succeeded:\n{}{}", self.command, self.stdout, self.stderr);
        Ok(self.stdout + &self.stderr)
    }

    /// The standard output, as JSON, of a command that must have succeeded.
    ///
    /// # Errors
    /// When it failed or printed something else.
    pub fn json(self) -> Result<Value> {
        let stdout = self.success()?;
        serde_json::from_str(&stdout).with_context(|| format!("not JSON: {stdout}"))
    }
}

/// Everything that the site's part of a configuration file is made from.
#[derive(Clone, Debug)]
struct Config {
    plan: SitePlan,
    tls: String,
    listeners: Vec<SocketAddr>,
    /// Where this site reaches the servers of each site: their listeners, or a proxy.
    dialed: BTreeMap<&'static str, Vec<SocketAddr>>,
}

impl Config {
    fn text(&self, index: usize) -> Result<String> {
        let (listen, tls) = (self.listeners[index], &self.tls);
        let mut text =
            format!("levee {{\n  links {{\n    listen: \"{listen}\"\n    tls {{ {tls} }}\n    remotes: [\n");
        for remote in &self.plan.remotes {
            writeln!(text, "      {{\n        site: {}", remote.site)?;
            let urls: Vec<String> = self.addresses(remote)?.iter().map(|to| format!("quic://{to}")).collect();
            if !urls.is_empty() {
                writeln!(text, "        urls: {urls:?}")?;
            }
            if !remote.accounts.is_empty() {
                writeln!(text, "        accounts: {:?}", remote.accounts)?;
            }
            writeln!(text, "        {}\n      }}", remote.extra)?;
        }
        writeln!(text, "    ]\n  }}\n  {}\n}}\n{}", self.plan.levee, self.plan.extra)?;
        Ok(text)
    }

    fn addresses(&self, remote: &Remote) -> Result<Vec<SocketAddr>> {
        let of = |site: &str| self.dialed.get(site).with_context(|| format!("the plan has no site {site}"));
        Ok(match &remote.urls {
            Urls::All => of(remote.site)?.clone(),
            Urls::Only(indexes) => {
                let all = of(remote.site)?;
                indexes.iter().map(|index| all[*index]).collect()
            }
            Urls::Of(site) => of(site)?.clone(),
            Urls::None => Vec::new(),
        })
    }
}

/// The configuration of the accounts that [`Plan::with_accounts`](super::Plan::with_accounts) describes.
///
/// # Errors
/// When it can not be formatted.
pub fn accounts_block(accounts: &[&str]) -> Result<String> {
    let Some(first) = accounts.first() else { return Ok(String::new()) };
    let mut text = "accounts {\n  SYS { users: [{ user: SYS, password: SYS }] }\n".to_owned();
    for name in accounts {
        writeln!(text, "  {name} {{ jetstream: enabled, users: [{{ user: {name}, password: {name} }}] }}")?;
    }
    writeln!(text, "}}\nsystem_account: SYS\nno_auth_user: {first}")?;
    Ok(text)
}
