//! Parses `websocket {}`: the port for browsers and for clients that can reach no other.

use std::fmt;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Uri};

use super::accounts::Login;
use super::grammar::{Entry, Problem, Value};
use super::options::{
    self, Read, all_or_problems, block_of, boolean, credential, each, mismatch, optional, seconds, text,
    texts,
};
use super::tls::{self, Tls};
use super::{Authorization, Config, Draft, Listen};

/// Settings of the WebSocket listener.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WebSocket {
    /// The listen address. Default host: `0.0.0.0`. Port 0 selects a free port.
    pub listen: Listen,
    /// The address advertised to clients, `host` or `host:port`. Default: none, the listen addresses.
    pub advertise: Option<String>,
    /// TLS settings. Required unless `no_tls` is set, for a proxy that terminates TLS.
    pub tls: Option<Tls>,
    /// Whether the origin must match the request's host. Default: no.
    pub same_origin: bool,
    /// The allowed origins. Default: none, all are allowed.
    pub allowed_origins: Vec<Origin>,
    /// How long a client may take for TLS and its request. Default: 5 s.
    pub handshake_timeout: Duration,
    /// Whether messages are compressed for clients that offer it, as browsers do. Default: no.
    pub compression: bool,
    /// Authentication that overrides that of the client port. Default: no override.
    pub authorization: Authorization,
    /// Time allowed for CONNECT when authentication is required. Default: as on the client port.
    pub auth_timeout: Option<Duration>,
    /// The user for clients without credentials. Default: as on the client port.
    pub no_auth_user: Option<String>,
    /// Extra headers for the upgrade response. Default: none.
    pub headers: Vec<(String, String)>,
    /// The cookie with the user name, for clients that send none. Default: none.
    pub user_cookie: Option<String>,
    /// The cookie with the password. Default: none.
    pub pass_cookie: Option<String>,
    /// The cookie with the token. Default: none.
    pub token_cookie: Option<String>,
    /// The cookie with a bearer JWT, in operator mode. Default: none.
    pub jwt_cookie: Option<String>,
    /// Time between PINGs to an idle client. Default: as on the client port. Shorten it if proxies close idle
    /// connections.
    pub ping_interval: Option<Duration>,
}

impl Default for WebSocket {
    fn default() -> Self {
        Self {
            listen: Listen { host: "0.0.0.0".to_owned(), port: 0 },
            advertise: None,
            tls: None,
            same_origin: false,
            allowed_origins: Vec::new(),
            handshake_timeout: Duration::from_secs(5),
            compression: false,
            authorization: Authorization::Open,
            auth_timeout: None,
            no_auth_user: None,
            headers: Vec::new(),
            user_cookie: None,
            pass_cookie: None,
            token_cookie: None,
            jwt_cookie: None,
            ping_interval: None,
        }
    }
}

/// A web origin: scheme, host and port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Origin {
    is_secure: bool,
    /// In lowercase.
    host: String,
    port: u16,
}

impl Origin {
    /// Parses an origin. `None` if the text is not an HTTP or HTTPS URL.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok()?;
        let (is_secure, usual) = match uri.scheme_str()? {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        let host = uri.host().filter(|host| !host.is_empty())?.to_ascii_lowercase();
        Some(Self { is_secure, host, port: uri.port_u16().unwrap_or(usual) })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, usual) = if self.is_secure { ("https", 443) } else { ("http", 80) };
        write!(out, "{scheme}://{}", self.host)?;
        if self.port == usual { Ok(()) } else { write!(out, ":{}", self.port) }
    }
}

/// Response headers that the server sets itself or must not send.
const RESERVED_HEADERS: &[&str] = &["connection", "content-length", "host", "nats-no-masking", "upgrade"];

/// Reads the block. As on nats-server, there is no port if none is named.
pub(super) fn read(draft: &mut Draft, entry: &Entry) -> Result<(), Vec<Problem>> {
    let (mut websocket, mut port, mut no_tls, mut tls_at) = (WebSocket::default(), None, false, None);
    all_or_problems(each(block_of(entry, "websocket")?, |entry, key| {
        let config = &mut draft.config;
        let done = match key {
            "listen" => options::listen(entry, "0.0.0.0").map(|(host, asked)| {
                websocket.listen.host = host;
                port = asked;
            }),
            "host" | "net" => options::host(entry).map(|host| websocket.listen.host = host),
            "port" => options::port(entry).map(|asked| port = asked),
            "advertise" => optional(entry).map(|to| websocket.advertise = to),
            "no_tls" => boolean(entry).map(|no| no_tls = no),
            "tls" => {
                websocket.tls = Some(tls::read(config, entry)?);
                tls_at = Some(entry.at.clone());
                Ok(())
            }
            "same_origin" => boolean(entry).map(|same| websocket.same_origin = same),
            "allowed_origins" | "allowed_origin" | "allow_origins" | "allow_origin" | "origins"
            | "origin" => origins(entry).map(|origins| websocket.allowed_origins = origins),
            "handshake_timeout" => {
                let default = websocket.handshake_timeout;
                options::duration_or(default, &mut config.warnings, entry, key)
                    .map(|timeout| websocket.handshake_timeout = timeout)
            }
            "compression" | "compress" => boolean(entry).map(|on| websocket.compression = on),
            "authorization" | "authentication" => {
                (websocket.authorization, websocket.auth_timeout) =
                    port_authorization(config, "websocket", entry)?;
                Ok(())
            }
            "no_auth_user" => optional(entry).map(|user| websocket.no_auth_user = user),
            "headers" => headers(entry).map(|headers| websocket.headers = headers),
            "user_cookie" => optional(entry).map(|cookie| websocket.user_cookie = cookie),
            "pass_cookie" => optional(entry).map(|cookie| websocket.pass_cookie = cookie),
            "token_cookie" => optional(entry).map(|cookie| websocket.token_cookie = cookie),
            "jwt_cookie" => optional(entry).map(|cookie| websocket.jwt_cookie = cookie),
            "ping_interval" => options::duration(&mut config.warnings, entry, key).map(|interval| {
                websocket.ping_interval = Some(interval).filter(|interval| !interval.is_zero())
            }),
            _ => options::other(config, entry, key, &[], &[], "websocket."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let Some(port) = port else {
        draft.config.notes.push(format!("{}: websocket names no port, so there is none", entry.at));
        return Ok(());
    };
    if websocket.tls.is_none() && !no_tls {
        return Err(vec![entry.problem(
            "websocket requires TLS configuration; write `no_tls: true` if a proxy encrypts, or TLS is not needed",
        )]);
    }
    websocket.listen.port = port;
    draft.config.websocket = Some(websocket);
    draft.websocket_tls_at = tls_at;
    Ok(())
}

fn origins(entry: &Entry) -> Read<Vec<Origin>> {
    let origin = |text: &str| {
        Origin::parse(text).ok_or_else(|| {
            format!("unable to parse allowed origin \"{text}\": it has to be like https://example.com")
        })
    };
    if let Value::Text(text) = &entry.value {
        return origin(text).map(|origin| vec![origin]).map_err(|message| entry.problem(message));
    }
    let origins = texts(entry)?.into_iter();
    origins.map(|(element, text)| origin(text).map_err(|message| element.problem(message))).collect()
}

/// The `authorization` of a listener's block, and its timeout.
pub fn port_authorization(
    config: &mut Config,
    block: &str,
    entry: &Entry,
) -> Result<(Authorization, Option<Duration>), Vec<Problem>> {
    let (mut user, mut password, mut token, mut auth_timeout) = (None, None, None, None);
    all_or_problems(each(block_of(entry, &format!("{block}.authorization"))?, |entry, key| {
        let done = match key {
            "user" | "username" => credential(entry).map(|text| user = Some(text)),
            "pass" | "password" => credential(entry).map(|text| password = Some(text)),
            "token" => credential(entry).map(|text| token = Some(text)),
            "timeout" => seconds(&mut config.warnings, entry).map(|timeout| auth_timeout = timeout),
            _ => options::other(config, entry, key, &[], &[], &format!("{block}.authorization.")),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let authorization = match (user, password, token) {
        (None, None, None) => Authorization::Open,
        (None, None, Some(token)) => Authorization::Token(token),
        (Some(user), password, None) => {
            Authorization::User(Login::unrestricted(user, password.unwrap_or_default()))
        }
        (None, Some(_), _) => return Err(vec![entry.problem("a password needs a user")]),
        (Some(_), _, Some(_)) => return Err(vec![entry.problem("Cannot have a user/pass and token")]),
    };
    Ok((authorization, auth_timeout))
}

fn headers(entry: &Entry) -> Read<Vec<(String, String)>> {
    let Value::Block(block) = &entry.value else { return Err(mismatch(entry, "a block")) };
    let header = |entry: &Entry| {
        let (name, value) = (&entry.key, text(entry)?);
        let known = name.to_ascii_lowercase();
        if RESERVED_HEADERS.contains(&known.as_str()) || known.starts_with("sec-websocket-") {
            return Err(entry.problem(format!("websocket: invalid header \"{name}\" not allowed")));
        }
        if name.parse::<HeaderName>().is_err() || HeaderValue::from_str(&value).is_err() {
            return Err(
                entry.problem(format!("websocket: \"{name}\" is not the name or the value of a header"))
            );
        }
        Ok((name.clone(), value))
    };
    block.entries().map(header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_a_server_however_it_is_written() {
        let same = |one: &str, other: &str| Origin::parse(one).unwrap() == Origin::parse(other).unwrap();

        assert!(same("https://Example.com", "https://example.com:443/"));
        assert!(!same("https://example.com", "http://example.com"));
        assert!(!same("http://example.com", "http://example.com:8080"));
        assert_eq!(Origin::parse("http://A.com:80").unwrap().to_string(), "http://a.com");
        assert_eq!(Origin::parse("https://[::1]:8443").unwrap().to_string(), "https://[::1]:8443");
        for text in ["", "null", "example.com", "file:///tmp", "https://"] {
            assert_eq!(Origin::parse(text), None, "{text}");
        }
    }
}
