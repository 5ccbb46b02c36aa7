//! A connection URL. The client library passes over the parameters that it does not know, even one that selects the database.

use anyhow::{Context as _, bail, ensure};
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _};

use crate::config::refused_parameter;

const EXPECTED: &str = "expected a URL such as redis://user@host:6379/0, or rediss:// for TLS";
/// These tune another client, so they have no effect here. The certificate is always verified.
const FOR_OTHER_CLIENTS: [&str; 13] = [
    "client_name",
    "decode_responses",
    "dial_timeout",
    "family",
    "health_check_interval",
    "max_connections",
    "pool_size",
    "protocol",
    "read_timeout",
    "socket_connect_timeout",
    "socket_timeout",
    "ssl_cert_reqs",
    "timeout",
];

pub(super) fn parse(text: &str) -> anyhow::Result<ConnectionInfo> {
    let is_sentinel = text.split_once("://").is_some_and(|(scheme, _)| scheme.ends_with("sentinel"));
    ensure!(!is_sentinel, "Redis Sentinel is not supported; use an address that leads to the primary");
    let url = redis::parse_redis_url(text).context(EXPECTED)?;
    let parameters: Vec<(String, String)> = url.query_pairs().into_owned().collect();
    // The library's errors name the part, and quote no secret.
    let info = url.into_connection_info().context(EXPECTED)?;
    let is_socket = matches!(info.addr(), ConnectionAddr::Unix(_));
    let mut settings = info.redis_settings().clone();
    for (index, (name, value)) in parameters.iter().enumerate() {
        match (name.as_str(), value.parse::<u32>()) {
            ("db", Ok(number)) => settings = settings.set_db(number.into()),
            ("user" | "pass", _) if is_socket => {}
            (name, _) if FOR_OTHER_CLIENTS.contains(&name) => {}
            _ => bail!(refused_parameter(&parameters, index)),
        }
    }
    Ok(info.set_redis_settings(settings))
}
