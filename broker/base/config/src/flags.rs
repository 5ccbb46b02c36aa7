//! nats-server's command line flags, in Go's style: `-x`, `--x`, `--x=v`, `--x v`, and `--x=false` for
//! switches. Flags override the file.

use super::options::{host_name, host_port, port_number, unless_empty};
use super::routes::{login, route};
use super::tls::{Pair, Tls};
use super::{Authorization, Config, ConfigError, Draft, Listen, Login};

/// The flags of one command line.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Flags {
    /// `-c`: the file.
    pub config: Option<String>,
    /// `-t`: only check the configuration.
    pub test: bool,
    /// `-v`: print the version.
    pub version: bool,
    /// `-h`: print the usage.
    pub help: bool,
    /// `-sl`: send a signal to another process.
    pub signal: Option<SignalTarget>,
    addr: Option<String>,
    port: Option<i64>,
    name: Option<String>,
    pid: Option<String>,
    http_port: Option<i64>,
    https_port: Option<i64>,
    client_advertise: Option<String>,
    ports_file_dir: Option<String>,
    log: Option<String>,
    log_format: Option<super::LogFormat>,
    log_size_limit: Option<i64>,
    syslog: bool,
    logtime: Option<bool>,
    logtime_utc: Option<bool>,
    debug: Option<bool>,
    trace: Option<bool>,
    max_traced_msg_len: Option<i64>,
    jetstream: Option<bool>,
    store_dir: Option<String>,
    user: Option<String>,
    pass: Option<String>,
    auth: Option<String>,
    routes: Option<String>,
    cluster: Option<String>,
    cluster_name: Option<String>,
    cluster_listen: Option<String>,
    cluster_advertise: Option<String>,
    no_advertise: Option<bool>,
    tls: Option<bool>,
    tls_verify: Option<bool>,
    tls_verify_if_given: bool,
    tls_cert: Option<String>,
    tls_key: Option<String>,
    tls_ca_cert: Option<String>,
}

/// The argument of `-sl`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SignalTarget {
    /// The signal.
    pub signal: Signal,
    /// A process id or a file that holds one. None: the one process of this name.
    pub process: Option<String>,
}

/// The names of signals.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Signal {
    /// Kill at once.
    Stop,
    /// Shut down gracefully, like Ctrl-C.
    Quit,
    /// Shut down gracefully.
    Term,
    /// Reopen the log file.
    Reopen,
    /// Reload the configuration.
    Reload,
    /// Lame duck mode.
    LameDuck,
}

impl Signal {
    fn parse(name: &str) -> Result<Self, ConfigError> {
        Ok(match name {
            "stop" => Self::Stop,
            "quit" => Self::Quit,
            "term" => Self::Term,
            "reopen" => Self::Reopen,
            "reload" => Self::Reload,
            "ldm" => Self::LameDuck,
            _ => return Err(ConfigError::Flag(format!("unknown signal \"{name}\""))),
        })
    }
}

const UNSUPPORTED_VALUES: &[&str] = &["profile"];
const UNSUPPORTED_SWITCHES: &[&str] = &["help_tls"];
/// Flags that take a value and have no effect, like the options of the same name.
const NO_EFFECT_VALUES: &[&str] = &["connect_retries"];

impl Flags {
    /// Reads the arguments after the program's name.
    pub fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Self, ConfigError> {
        let mut flags = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let stripped = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'));
            let Some(flag) = stripped.filter(|flag| !flag.is_empty()) else {
                if argument == "--" {
                    break;
                }
                match argument.to_ascii_lowercase().as_str() {
                    "version" => flags.version = true,
                    "help" => flags.help = true,
                    _ => return Err(ConfigError::Flag(format!("unrecognized command: \"{argument}\""))),
                }
                break;
            };
            let (name, inline) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            flags.set(name, inline, &mut arguments)?;
        }
        // The rest are not flags: Go stops parsing at the first non-flag argument.
        match arguments.next() {
            Some(stray) => Err(ConfigError::Flag(format!("unrecognized command: \"{stray}\""))),
            None => Ok(flags),
        }
    }

    fn set(
        &mut self,
        name: &str,
        inline: Option<String>,
        rest: &mut impl Iterator<Item = String>,
    ) -> Result<(), ConfigError> {
        let mut value = Inline { name, inline, rest };
        match name {
            "a" | "addr" | "net" => self.addr = Some(value.text()?),
            "p" | "port" => self.port = Some(value.number()?),
            "n" | "name" | "server_name" => self.name = Some(value.text()?),
            "P" | "pid" => self.pid = Some(value.text()?),
            "m" | "http_port" => self.http_port = Some(value.number()?),
            "ms" | "https_port" => self.https_port = Some(value.number()?),
            "c" | "config" => self.config = Some(value.text()?),
            "t" => self.test = value.switch()?,
            "sl" | "signal" => {
                let text = value.text()?;
                let (signal, process) = match text.split_once('=') {
                    Some((signal, process)) => (signal, Some(process.to_owned())),
                    None => (text.as_str(), None),
                };
                self.signal = Some(SignalTarget { signal: Signal::parse(signal)?, process });
            }
            "client_advertise" => self.client_advertise = Some(value.text()?),
            "ports_file_dir" => self.ports_file_dir = Some(value.text()?),
            "l" | "log" => self.log = Some(value.text()?),
            "log_format" => self.log_format = Some(value.text()?.parse().map_err(ConfigError::Flag)?),
            "log_size_limit" => self.log_size_limit = Some(value.number()?),
            "s" | "syslog" => self.syslog |= value.switch()?,
            "r" | "remote_syslog" => self.syslog |= !value.text()?.is_empty(),
            "T" | "logtime" => self.logtime = Some(value.switch()?),
            "logtime_utc" => self.logtime_utc = Some(value.switch()?),
            "D" | "debug" => self.debug = Some(value.switch()?),
            "V" | "trace" | "VV" => self.trace = Some(value.switch()?),
            "DV" | "DVV" => {
                let on = value.switch()?;
                (self.debug, self.trace) = (Some(on), Some(on));
            }
            "max_traced_msg_len" => self.max_traced_msg_len = Some(value.number()?),
            "js" | "jetstream" => self.jetstream = Some(value.switch()?),
            "sd" | "store_dir" => self.store_dir = Some(value.text()?),
            "user" => self.user = Some(value.text()?),
            "pass" => self.pass = Some(value.text()?),
            "auth" => self.auth = Some(value.text()?),
            "routes" => self.routes = Some(value.text()?),
            "cluster" => self.cluster = Some(value.text()?),
            "cluster_name" => self.cluster_name = Some(value.text()?),
            "cluster_listen" => self.cluster_listen = Some(value.text()?),
            "cluster_advertise" => self.cluster_advertise = Some(value.text()?),
            "no_advertise" => self.no_advertise = Some(value.switch()?),
            "tls" => self.tls = Some(value.switch()?),
            "tlsverify" => {
                self.tls_verify_if_given =
                    value.inline.take_if(|word| word.eq_ignore_ascii_case("optional")).is_some();
                self.tls_verify = Some(value.switch()? && !self.tls_verify_if_given);
            }
            "tlscert" => self.tls_cert = Some(value.text()?),
            "tlskey" => self.tls_key = Some(value.text()?),
            "tlscacert" => self.tls_ca_cert = Some(value.text()?),
            "v" | "version" => self.version = value.switch()?,
            "h" | "help" => self.help = value.switch()?,
            _ if NO_EFFECT_VALUES.contains(&name) => {
                value.number()?;
            }
            _ if UNSUPPORTED_VALUES.contains(&name) || UNSUPPORTED_SWITCHES.contains(&name) => {
                return Err(ConfigError::Flag(format!("flag -{name} is not supported yet")));
            }
            _ => return Err(ConfigError::Flag(format!("flag provided but not defined: -{name}"))),
        }
        Ok(())
    }
}

/// A flag's value, inline or the next argument.
struct Inline<'a, I> {
    name: &'a str,
    inline: Option<String>,
    rest: &'a mut I,
}

impl<I: Iterator<Item = String>> Inline<'_, I> {
    fn text(&mut self) -> Result<String, ConfigError> {
        self.inline
            .take()
            .or_else(|| self.rest.next())
            .ok_or_else(|| ConfigError::Flag(format!("flag needs an argument: -{}", self.name)))
    }

    fn number(&mut self) -> Result<i64, ConfigError> {
        let text = self.text()?;
        text.parse().map_err(|_| self.invalid(&text, "parse error"))
    }

    fn switch(&mut self) -> Result<bool, ConfigError> {
        match self.inline.take().as_deref() {
            None | Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some(text) => Err(self.invalid(text, "parse error")),
        }
    }

    fn invalid(&self, text: &str, why: &str) -> ConfigError {
        ConfigError::Flag(format!("invalid value \"{text}\" for flag -{}: {why}", self.name))
    }
}

fn flag_error(message: String) -> ConfigError {
    ConfigError::Flag(message)
}

pub(super) fn apply(draft: &mut Draft, flags: &Flags) -> Result<(), ConfigError> {
    let config = &mut draft.config;
    if let Some(host) = &flags.addr {
        // As nats-server: a host, perhaps with a port.
        match host_port(host, "0.0.0.0") {
            Ok((host, port)) => config.listen = Listen { host, port: port.unwrap_or(4222) },
            Err(_) => config.listen.host = host_name(host),
        }
    }
    if let Some(port) = flags.port {
        config.listen.port = port_number(port).map_err(flag_error)?.unwrap_or(4222);
    }
    for (port, monitoring) in [(flags.http_port, &mut config.http), (flags.https_port, &mut config.https)] {
        if let Some(port) = port {
            draft.http_host_follows |= monitoring.is_none();
            let host = monitoring.as_ref().unwrap_or(&config.listen).host.clone();
            *monitoring = port_number(port).map_err(flag_error)?.map(|port| Listen { host, port });
        }
    }
    replace(&mut config.server_name, flags.name.as_ref());
    replace(&mut config.client_advertise, flags.client_advertise.as_ref());
    replace(&mut config.pid_file, flags.pid.as_ref());
    replace(&mut config.ports_file_dir, flags.ports_file_dir.as_ref());
    replace(&mut config.log.file, flags.log.as_ref());
    if let Some(limit) = flags.log_size_limit {
        config.log.file_bytes_max = u64::try_from(limit).ok().filter(|limit| *limit > 0);
    }
    if flags.syslog {
        config
            .notes
            .push(format!("-syslog and -remote_syslog change nothing here: {}", super::options::NO_SYSLOG));
    }
    config.log.format = flags.log_format.unwrap_or(config.log.format);
    config.log.time = flags.logtime.unwrap_or(config.log.time);
    config.log.utc = flags.logtime_utc.unwrap_or(config.log.utc);
    config.log.debug = flags.debug.unwrap_or(config.log.debug);
    config.log.trace = flags.trace.unwrap_or(config.log.trace);
    if let Some(max) = flags.max_traced_msg_len {
        config.log.traced.bytes_max = usize::try_from(max).ok().filter(|max| *max > 0);
    }
    if let Some(on) = flags.jetstream {
        config.jetstream = on.then(|| config.jetstream.take().unwrap_or_default());
    }
    authorization(config, flags)?;
    draft.has_default_jetstream &= flags.jetstream.is_none();
    if let Some(dir) = &flags.store_dir {
        draft.store_in(dir);
    }
    tls(draft, flags)?;
    cluster(draft, flags)
}

/// As on nats-server: any of these flags replaces the certificates of the file, and `--tls=false` turns TLS
/// off.
fn tls(draft: &mut Draft, flags: &Flags) -> Result<(), ConfigError> {
    if flags.tls == Some(false) {
        draft.config.tls = None;
        return Ok(());
    }
    let files = [&flags.tls_cert, &flags.tls_key, &flags.tls_ca_cert];
    if flags.tls.or(flags.tls_verify).is_none() && files.iter().all(|file| file.is_none()) {
        return Ok(());
    }
    let file = |file: &Option<String>, what: &str, flag: &str| {
        let file = file.clone().filter(|file| !file.is_empty());
        let missing =
            || flag_error(format!("TLS Server {what} must be present and valid: name it with --{flag}"));
        file.ok_or_else(missing)
    };
    let pair = Pair {
        cert_file: file(&flags.tls_cert, "certificate", "tlscert")?,
        key_file: file(&flags.tls_key, "private key", "tlskey")?,
    };
    draft.tls_at = None;
    draft.config.tls = Some(Tls {
        pairs: vec![pair],
        ca_file: flags.tls_ca_cert.clone().and_then(unless_empty),
        verify: flags.tls_verify.unwrap_or(false),
        verify_if_given: flags.tls_verify_if_given,
        is_at_least_1_3: false,
        cipher_suites: None,
        curves: None,
        ..draft.config.tls.take().unwrap_or_default()
    });
    Ok(())
}

/// An empty value clears the file's setting.
fn replace<T: From<String>>(target: &mut Option<T>, value: Option<&String>) {
    if let Some(value) = value {
        *target = unless_empty(value.clone());
    }
}

fn authorization(config: &mut Config, flags: &Flags) -> Result<(), ConfigError> {
    for (name, value) in [("user", &flags.user), ("pass", &flags.pass), ("auth", &flags.auth)] {
        if value.as_deref() == Some("") {
            return Err(flag_error(format!("--{name} must not be empty")));
        }
    }
    match (&flags.user, &flags.pass, &flags.auth) {
        (None, None, None) => {}
        (None, None, Some(token)) => config.authorization = Authorization::Token(token.clone()),
        (user, pass, None) => {
            let before = match &config.authorization {
                Authorization::User(login) => Some(login),
                Authorization::Open | Authorization::Users(_) | Authorization::Token(_) => None,
            };
            let user = user.as_ref().or_else(|| before.map(|login| &login.user));
            let user = user.ok_or_else(|| flag_error("--pass needs --user".to_owned()))?.clone();
            let password = pass.as_ref().or_else(|| before.map(|login| &login.password));
            let password = password.cloned().unwrap_or_default();
            config.authorization = Authorization::User(Login::unrestricted(user, password));
        }
        (_, _, Some(_)) => return Err(flag_error("Cannot have a user/pass and token".to_owned())),
    }
    Ok(())
}

fn cluster(draft: &mut Draft, flags: &Flags) -> Result<(), ConfigError> {
    let cluster = &mut draft.cluster;
    replace(&mut cluster.name, flags.cluster_name.as_ref());
    replace(&mut cluster.advertise, flags.cluster_advertise.as_ref());
    cluster.no_advertise = flags.no_advertise.unwrap_or(cluster.no_advertise);
    if let Some(url) = flags.cluster_listen.as_ref().or(flags.cluster.as_ref()) {
        let rest = url.strip_prefix("nats://").unwrap_or(url);
        let rest = rest.strip_prefix("nats-route://").unwrap_or(rest).trim_end_matches('/');
        let (login, rest) = login(rest).ok_or_else(|| {
            flag_error("cluster address: in user and password, % begins a code like %40".to_owned())
        })?;
        // Without credentials in the URL, those of the file still apply.
        if login.is_some() {
            cluster.authorization = login;
        }
        if url.is_empty() {
            // As in nats-server, this disables clustering regardless of the file.
            (cluster.port, cluster.routes) = (None, Vec::new());
        } else {
            let listen = host_port(rest, "0.0.0.0")
                .map_err(|message| flag_error(format!("cluster address: {message}")))?;
            cluster.listen(listen);
        }
    }
    if let Some(text) = &flags.routes {
        let urls = text.split(',').map(str::trim).filter(|url| !url.is_empty());
        cluster.routes = urls.map(route).collect::<Result<_, _>>().map_err(flag_error)?;
    }
    Ok(())
}
