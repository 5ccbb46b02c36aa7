//! The URLs of remotes.

use std::fmt;

use crate::Listen;
use crate::url::{parse_address, split_user_info};

const DEFAULT_PORT: u16 = 7422;

/// `scheme://[user[:password]@]host[:port][/path]`
#[derive(Clone, Eq, PartialEq)]
pub struct LeafUrl {
    /// The hub's address. The default port is 7422.
    pub address: Listen,
    /// Whether the scheme is `ws` or `wss`.
    pub is_websocket: bool,
    /// Whether the scheme is `tls` or `wss`.
    pub is_encrypted: bool,
    /// A user name, or a token. May be empty.
    pub user: String,
    /// The password, if the URL has one.
    pub password: Option<String>,
    /// The path of a WebSocket URL, without a final slash.
    pub path: String,
}

impl LeafUrl {
    /// Any other scheme, such as `nats` or `nats-leaf`, means plain TCP, as on nats-server.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        if text.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
            return Err("it contains a space");
        }
        let (scheme, rest) = text.split_once("://").unwrap_or(("nats", text));
        let (user_info, rest) = split_user_info(rest);
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let address = parse_address(authority, DEFAULT_PORT)
            .map_err(|_| "it needs a host, and a port between 1 and 65535")?;
        let (user, password) = user_info.decode().ok_or("its user or password is not UTF-8")?;
        let scheme = scheme.to_ascii_lowercase();
        Ok(Self {
            address,
            is_websocket: matches!(scheme.as_str(), "ws" | "wss"),
            is_encrypted: matches!(scheme.as_str(), "tls" | "wss"),
            user,
            password,
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}

/// The address alone, because monitoring and logs show it.
impl fmt::Display for LeafUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.address)
    }
}

impl fmt::Debug for LeafUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "\"{self}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_defaults_and_hides_its_secrets() {
        let url = LeafUrl::parse("wss://ann:p%40ss@[::1]/nats/").unwrap();
        assert_eq!((&*url.user, url.password.as_deref(), &*url.path), ("ann", Some("p@ss"), "/nats"));
        assert!(url.is_websocket && url.is_encrypted);
        assert_eq!(format!("{url} {url:?}"), "[::1]:7422 \"[::1]:7422\"");

        let url = LeafUrl::parse("nats-leaf://t0k@hub:1").unwrap();
        assert_eq!((&*url.user, url.password, url.address.port, url.is_encrypted), ("t0k", None, 1, false));
        for invalid in ["", "nats://", "nats://hub:0", "nats://hub:x", "nats://a b", "nats://%ff@hub"] {
            assert!(LeafUrl::parse(invalid).is_err(), "{invalid}");
        }
    }
}
