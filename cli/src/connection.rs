//! The connection flags of commands that are NATS clients. Their names and variables are those of the `nats` CLI.

use std::path::PathBuf;

use anyhow::Context as _;
use async_nats::{Client, ConnectOptions, ServerAddr};

/// Where and how to connect.
#[derive(Debug, clap::Args)]
pub(crate) struct Connection {
    /// Servers, separated by commas. A URL may have a user and a password in it, or a token.
    #[arg(short, long, default_value = "nats://127.0.0.1:4222", env = "NATS_URL")]
    server: String,
    /// User to connect as.
    #[arg(long, env = "NATS_USER", requires = "password")]
    user: Option<String>,
    /// Password of the user.
    #[arg(long, env = "NATS_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Token to connect with.
    #[arg(long, env = "NATS_TOKEN", hide_env_values = true, conflicts_with = "user")]
    token: Option<String>,
    /// Authorities that sign the certificates of the servers, instead of those of the system.
    #[arg(long, env = "NATS_CA")]
    tlsca: Option<PathBuf>,
    /// Certificate to show to the servers.
    #[arg(long, env = "NATS_CERT", requires = "tlskey")]
    tlscert: Option<PathBuf>,
    /// Private key of the certificate.
    #[arg(long, env = "NATS_KEY", requires = "tlscert")]
    tlskey: Option<PathBuf>,
}

impl Connection {
    /// Connects to any of the servers. `name` is the client name that monitoring shows.
    pub(crate) async fn connect(&self, name: &str) -> anyhow::Result<Client> {
        self.connect_to(self.servers()?, name).await
    }

    /// The servers that the flags name.
    pub(crate) fn servers(&self) -> anyhow::Result<Vec<ServerAddr>> {
        let servers = self.server.split(',').map(|server| server.trim().parse());
        servers.collect::<Result<_, _>>().context("the servers to connect to")
    }

    /// Connects to any of `servers`, with the credentials in the flags.
    pub(crate) async fn connect_to(&self, servers: Vec<ServerAddr>, name: &str) -> anyhow::Result<Client> {
        let mut options = match (&self.user, &self.password, &self.token) {
            (Some(user), Some(password), _) => {
                ConnectOptions::with_user_and_password(user.clone(), password.clone())
            }
            (_, _, Some(token)) => ConnectOptions::with_token(token.clone()),
            _ => named_in(&self.servers()?),
        };
        if let Some(authorities) = &self.tlsca {
            options = options.add_root_certificates(authorities.clone());
        }
        if let (Some(certificate), Some(key)) = (&self.tlscert, &self.tlskey) {
            options = options.add_client_certificate(certificate.clone(), key.clone());
        }
        let shown: Vec<String> =
            servers.iter().map(|server| format!("{}:{}", server.host(), server.port())).collect();
        options.name(name).connect(servers).await.with_context(|| format!("connect to {}", shown.join(", ")))
    }
}

/// The user and the password in a server's URL, or a token, which has none.
fn named_in(servers: &[ServerAddr]) -> ConnectOptions {
    let Some((server, name)) = servers.iter().find_map(|server| Some((server, server.username()?))) else {
        return ConnectOptions::new();
    };
    match server.password() {
        Some(password) => ConnectOptions::with_user_and_password(unescaped(name), unescaped(password)),
        None => ConnectOptions::with_token(unescaped(name)),
    }
}

/// A part of a URL in which `%` and two digits stand for a byte.
fn unescaped(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        let digits =
            behind.get(..2).filter(|digits| *first == b'%' && digits.iter().all(u8::is_ascii_hexdigit));
        let text = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let escaped = text.and_then(|text| u8::from_str_radix(text, 16).ok());
        bytes.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &behind[2..] } else { behind };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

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
