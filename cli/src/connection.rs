//! The connection flags of commands that are NATS clients. Their names and variables are those of the `nats` CLI.
//! A flag wins over the context of `--context`, that wins over the variables, and those win over any other context.

mod account;
mod context;
mod diagnosis;
pub(crate) mod raw;
pub(crate) mod variables;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_nats::{ConnectOptions, Event, ServerAddr, ServerError};
use futures::future::BoxFuture;
use levee_auth::account_access::ACCESS_DENIED;
use levee_client::{Client, Denials};
use levee_protocol::api::call;
use levee_protocol::api::duration_text::parse_with_days;
use levee_protocol::ids::AccountName;

pub(crate) use self::account::AccountConnection;
use self::context::Context;
use self::diagnosis::connect_with;
use crate::exit::OrInvalid as _;

pub(crate) const HEADING: &str = "Connection";
const DEFAULT_SERVER: &str = "nats://127.0.0.1:4222";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where and how to connect.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Connection {
    /// Servers, separated by commas. A URL may have a user and a password in it, or a token. [default: nats://127.0.0.1:4222]
    #[arg(short, long, value_name = "URL", env = "NATS_URL", hide_env_values = true, help_heading = HEADING)]
    pub(crate) server: Option<String>,
    /// User to connect as. Without a password, a token.
    #[arg(long, env = "NATS_USER", hide_env_values = true, help_heading = HEADING)]
    pub(crate) user: Option<String>,
    /// Password of the user.
    #[arg(long, env = "NATS_PASSWORD", hide_env_values = true, help_heading = HEADING)]
    pub(crate) password: Option<String>,
    /// Token to connect with.
    #[arg(long, env = "NATS_TOKEN", hide_env_values = true, conflicts_with = "user", help_heading = HEADING)]
    pub(crate) token: Option<String>,
    /// Credentials file with a user JWT and its seed.
    #[arg(long, value_name = "FILE", env = "NATS_CREDS", help_heading = HEADING)]
    pub(crate) creds: Option<String>,
    /// File with the seed of a user NKey.
    #[arg(long, value_name = "FILE", env = "NATS_NKEY", help_heading = HEADING)]
    pub(crate) nkey: Option<String>,
    /// Authorities that sign the certificates of the servers, instead of those of the system.
    #[arg(long, value_name = "FILE", env = "NATS_CA", help_heading = HEADING)]
    pub(crate) tlsca: Option<String>,
    /// Certificate to show to the servers.
    #[arg(long, value_name = "FILE", env = "NATS_CERT", help_heading = HEADING)]
    pub(crate) tlscert: Option<String>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE", env = "NATS_KEY", help_heading = HEADING)]
    pub(crate) tlskey: Option<String>,
    /// Start with the TLS handshake, before the server's INFO.
    #[arg(long, help_heading = HEADING)]
    pub(crate) tlsfirst: bool,
    /// Time to wait for a response. [default: 10s]
    #[arg(long, value_name = "DURATION", env = "NATS_TIMEOUT", value_parser = duration, help_heading = HEADING)]
    pub(crate) timeout: Option<Duration>,
    /// JetStream domain to send API requests to.
    #[arg(long, value_name = "DOMAIN", help_heading = HEADING)]
    pub(crate) js_domain: Option<String>,
    /// Prefix of the JetStream API, if it is imported from another account.
    #[arg(long, value_name = "PREFIX", conflicts_with = "js_domain", help_heading = HEADING)]
    pub(crate) js_api_prefix: Option<String>,
    /// Prefix of reply subjects, instead of _INBOX.
    #[arg(long, value_name = "PREFIX", help_heading = HEADING)]
    pub(crate) inbox_prefix: Option<String>,
    /// Context of the `nats` CLI to take the other settings from: a name or a .json file.
    #[arg(long, value_name = "NAME", env = "NATS_CONTEXT", help_heading = HEADING)]
    pub(crate) context: Option<String>,
    /// Ignore the context that `nats context select` chose.
    #[arg(long, help_heading = HEADING)]
    pub(crate) no_context: bool,
    /// The account to act in, which only an [`AccountConnection`] has a flag for.
    #[arg(skip)]
    pub(crate) account: Option<AccountName>,
}

impl Connection {
    /// The same flags for a command that uses a context only if `--context` names one.
    pub(crate) fn without_selected_context(&self) -> Self {
        Self { no_context: true, ..self.clone() }
    }

    /// Connects to any of the servers. `name` is the client name that monitoring shows.
    pub(crate) async fn client(&self, name: &str) -> anyhow::Result<Client> {
        self.connect_to(self.servers()?, name).await
    }

    /// The servers that the flags or the context name.
    pub(crate) fn servers(&self) -> anyhow::Result<Vec<ServerAddr>> {
        let urls = given(self.server.as_ref()).or(given(Some(&self.load_context()?.url)));
        let servers = urls.as_deref().unwrap_or(DEFAULT_SERVER).split(',').map(|url| url.trim().parse());
        servers
            .collect::<Result<_, _>>()
            .context("the servers to connect to must be URLs such as nats://host:4222")
            .or_invalid()
    }

    /// Connects to any of `servers`, with the credentials in the flags or the context.
    ///
    /// Boxed, because the future is large, and every command's future would contain it and its drop glue.
    pub(crate) fn connect_to<'a>(
        &'a self,
        servers: Vec<ServerAddr>,
        name: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<Client>> {
        Box::pin(async move {
            let (prefix, denials) = (self.api_prefix()?, Denials::default());
            let observer = denials.clone();
            let options = self.options().await?.name(self.client_name(name)).event_callback(move |event| {
                show_denial(&event);
                observer.observe(&event);
                std::future::ready(())
            });
            let client = Client::new(connect_with(options, servers).await?, prefix).with_denials(denials);
            self.confirm_account(&client).await?;
            Ok(client)
        })
    }

    /// What the subjects of JetStream API requests start with, without the final dot: `$JS.API` by default.
    pub(crate) fn api_prefix(&self) -> anyhow::Result<String> {
        let context = self.load_context()?;
        let of = |domain: Option<&String>, prefix: Option<&String>| {
            given(domain).map(|domain| call::domain_prefix(&domain)).or_else(|| given(prefix))
        };
        let prefix = of(self.js_domain.as_ref(), self.js_api_prefix.as_ref())
            .or_else(|| of(Some(&context.jetstream_domain), Some(&context.jetstream_api_prefix)));
        Ok(prefix.as_deref().unwrap_or(call::DEFAULT_PREFIX).trim_end_matches('.').to_owned())
    }

    /// How long to wait for a response.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// The password and the token that [`Self::client`] would send.
    pub(crate) fn secrets(&self) -> Vec<String> {
        match self.load_context().and_then(|context| self.credentials(&context)) {
            Ok((token, Identity::Password { password, .. })) => token.into_iter().chain([password]).collect(),
            Ok((token, _)) => token.into_iter().collect(),
            Err(_) => Vec::new(),
        }
    }

    fn load_context(&self) -> anyhow::Result<Context> {
        match given(self.context.as_ref()) {
            Some(name) => Context::named(&name),
            None if self.no_context => Ok(Context::default()),
            None => Context::selected(),
        }
        .or_invalid()
    }

    pub(crate) async fn options(&self) -> anyhow::Result<ConnectOptions> {
        let context = self.load_context()?;
        let (token, identity) = self.credentials(&context).or_invalid()?;
        let mut options = match identity {
            Identity::Anonymous => ConnectOptions::new(),
            Identity::Password { user, password } => ConnectOptions::with_user_and_password(user, password),
            Identity::Credentials(path) => ConnectOptions::with_credentials_file(&path)
                .await
                .with_context(|| format!("credentials file {}", path.display()))
                .or_invalid()?,
            Identity::NKey(path) => ConnectOptions::with_nkey(seed_in(&path).or_invalid()?),
        };
        if let Some(token) = token {
            options = options.token(token);
        }
        let tls = self.tls(&context).or_invalid()?;
        if let Some(authorities) = tls.authorities {
            options = options.add_root_certificates(authorities);
            // async-nats verifies a discovered address by the host name in the URL. Without one, it would not fail over.
            if self.servers()?.iter().all(|server| server.host().parse::<IpAddr>().is_ok()) {
                options = options.verify_discovered_servers_by_ip();
            }
        }
        if let Some((certificate, key)) = tls.client {
            options = options.add_client_certificate(certificate, key);
        }
        if tls.first {
            options = options.tls_first();
        }
        if let Some(prefix) = given(self.inbox_prefix.as_ref()).or_else(|| given(Some(&context.inbox_prefix)))
        {
            options = options.custom_inbox_prefix(prefix);
        }
        Ok(options.request_timeout(Some(self.timeout())))
    }

    fn tls(&self, context: &Context) -> anyhow::Result<TlsFiles> {
        let client =
            match (file(self.tlscert.as_ref(), &context.cert), file(self.tlskey.as_ref(), &context.key)) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                _ => bail!("a client certificate and its private key must be given together"),
            };
        let authorities = file(self.tlsca.as_ref(), &context.ca);
        let files = TlsFiles { authorities, client, first: self.tlsfirst || context.tls_first };
        files.check()?;
        Ok(files)
    }

    /// A user and a password come before a credentials file, and that before an NKey. A token is sent beside any of them.
    fn credentials(&self, context: &Context) -> anyhow::Result<(Option<String>, Identity)> {
        let mut login = Login::new(given(self.user.as_ref()), given(self.password.as_ref()));
        login.token = login.token.or_else(|| given(self.token.as_ref()));
        if login.user.is_none() && login.token.is_none() {
            let in_url = Login::named_in(&self.servers()?);
            login = in_url.unwrap_or(login);
        }
        let identity = if let Some(user) = login.user.or_else(|| given(Some(&context.user))) {
            Identity::Password { user, password: login.password.unwrap_or_else(|| context.password.clone()) }
        } else if let Some(path) = file(self.creds.as_ref(), &context.creds) {
            Identity::Credentials(path)
        } else if let Some(path) = file(self.nkey.as_ref(), &context.nkey) {
            Identity::NKey(path)
        } else {
            ensure!(
                context.nsc.is_empty(),
                "the context takes its credentials from nsc, which is not supported: give a credentials file"
            );
            Identity::Anonymous
        };
        Ok((login.token.or_else(|| given(Some(&context.token))), identity))
    }
}

/// How a client authenticates, apart from a token.
enum Identity {
    Anonymous,
    Password { user: String, password: String },
    Credentials(PathBuf),
    NKey(PathBuf),
}

struct TlsFiles {
    authorities: Option<PathBuf>,
    /// A certificate and its private key.
    client: Option<(PathBuf, PathBuf)>,
    first: bool,
}

impl TlsFiles {
    /// Whether a server without TLS is refused, as async-nats and the `nats` CLI do.
    fn require_tls(&self) -> bool {
        self.first || self.authorities.is_some() || self.client.is_some()
    }

    /// Fails with the path of the first file that cannot be opened, which the errors of async-nats lack.
    fn check(&self) -> anyhow::Result<()> {
        let (certificate, key) = self.client.as_ref().map(|(certificate, key)| (certificate, key)).unzip();
        let files = [
            (self.authorities.as_ref(), "--tlsca", "ca"),
            (certificate, "--tlscert", "cert"),
            (key, "--tlskey", "key"),
        ];
        for (path, flag, field) in files {
            let Some(path) = path else { continue };
            std::fs::File::open(path).with_context(|| {
                format!("read {} (from {flag}, or `{field}` in the context)", path.display())
            })?;
        }
        Ok(())
    }
}

/// The user seed in an NKey file or a credentials file.
fn seed_in(path: &Path) -> anyhow::Result<String> {
    line_in(path, "SU")?.with_context(|| format!("{} has no user seed", path.display()))
}

fn line_in(path: &Path, prefix: &str) -> anyhow::Result<Option<String>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    Ok(text.lines().map(str::trim).find(|line| line.starts_with(prefix)).map(str::to_owned))
}

/// A user and a password, or a token.
struct Login {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

impl Login {
    /// A name without a password is a token.
    fn new(name: Option<String>, password: Option<String>) -> Self {
        match password {
            Some(_) => Self { user: name, password, token: None },
            None => Self { user: None, password, token: name },
        }
    }

    fn named_in(servers: &[ServerAddr]) -> Option<Self> {
        let (server, name) = servers.iter().find_map(|server| Some((server, server.username()?)))?;
        Some(Self::new(Some(unescaped(name)), server.password().map(unescaped)))
    }
}

/// Parses the value of a flag that is a duration.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let nanos = parse_with_days(text).and_then(|span| u64::try_from(span.0).ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| "expected a duration such as 90s, 5m or 2d".to_owned())
}

/// A command may go on without a denied request, and the server may name the subject that a mapping chose.
fn show_denial(event: &Event) {
    if let Event::ServerError(ServerError::Other(text)) = event
        && (text.starts_with("Permissions Violation") || text == ACCESS_DENIED)
    {
        eprintln!("the server reports: {}", crate::table::printable(text));
    }
}

/// An empty value counts as not given, in variables and in context files.
fn given(value: Option<&String>) -> Option<String> {
    value.filter(|value| !value.is_empty()).cloned()
}

fn file(flag: Option<&String>, in_context: &str) -> Option<PathBuf> {
    given(flag)
        .map(PathBuf::from)
        .or_else(|| (!in_context.is_empty()).then(|| context::expand_path(in_context)))
}

/// A part of a URL in which `%` and two digits stand for a byte.
fn unescaped(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_the_context() {
        let path = std::env::temp_dir().join(format!("levee-context-{}.json", std::process::id()));
        std::fs::write(&path, r#"{"url": "nats://a:1,nats://b:2", "jetstream_domain": "hub", "token": ""}"#)
            .unwrap();
        let plain = Connection { context: Some(path.display().to_string()), ..Connection::default() };
        let flagged = Connection {
            server: Some("c:3".into()),
            js_api_prefix: Some("IMPORTED.".into()),
            ..plain.clone()
        };

        let seen = [&plain, &flagged].map(|connection| {
            let ports: Vec<u16> = connection.servers().unwrap().iter().map(ServerAddr::port).collect();
            (ports, connection.api_prefix().unwrap())
        });
        std::fs::remove_file(&path).unwrap();

        assert_eq!(seen, [(vec![1, 2], "$JS.hub.API".to_owned()), (vec![3], "IMPORTED".to_owned())]);
    }

    #[test]
    fn escapes_in_urls_are_bytes() {
        for (text, expected) in [
            ("plain", "plain"),
            ("p%40ss%3Aw%25rd", "p@ss:w%rd"),
            ("%c3%A9", "é"),
            ("100%", "100%"),
            ("%4", "%4"),
            ("%zz", "%zz"),
        ] {
            assert_eq!(unescaped(text), expected);
        }
    }
}
