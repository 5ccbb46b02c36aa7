//! Judges the sinks of stored triggers by a configuration, without a server.

use std::collections::HashMap;
use std::net::{SocketAddr, ToSocketAddrs as _};

use http::Uri;
use levee_events::sink::{AddressPolicy, Forbidden, split_url};
use levee_runtime::net::tcp;

use super::connector::host_and_port;
use crate::block::GatewayBlock;
use crate::catalog::{BUSES, Document, TRIGGERS};

/// What a trigger calls, and where its spec has that.
const URLS: [(&str, &str); 3] = [
    ("sink", "/sink"),
    ("dead-letter sink", "/delivery/deadLetterSink"),
    ("token endpoint", "/auth/oauth2/token_url"),
];

/// One sentence for each URL of a trigger that `allow_sinks` forbids. Takes the account, the path and the document of each stored
/// resource. Blocks while it looks up names, and connects to no sink.
#[must_use]
pub fn forbidden_sinks<'a>(
    gateway: &GatewayBlock,
    resources: impl Iterator<Item = (&'a str, &'a [String], &'a str)>,
) -> Vec<String> {
    let policy = AddressPolicy { allowed: gateway.allow_sinks.clone(), listeners: Vec::new() };
    let (mut by_origin, mut found) = (HashMap::new(), Vec::new());
    for (account, path, body) in resources {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let [BUSES, bus, TRIGGERS, name] = path[..] else { continue };
        let Ok(Document { spec, .. }) = serde_json::from_str(body) else { continue };
        for (role, pointer) in URLS {
            let Some((origin, _)) = spec.pointer(pointer).and_then(|url| split_url(url.as_str()?)) else {
                continue;
            };
            if let Some(cause) =
                by_origin.entry(origin.to_owned()).or_insert_with(|| refusal(&policy, origin))
            {
                found.push(format!(
                    "trigger {name} of bus {bus} in account {account} may not call its {role} {origin}: {cause}"
                ));
            }
        }
    }
    found
}

/// A name that does not resolve passes, as it does in a server.
fn refusal(policy: &AddressPolicy, origin: &str) -> Option<Forbidden> {
    let uri: Uri = origin.parse().ok()?;
    let addresses: Vec<SocketAddr> = host_and_port(&uri).to_socket_addrs().ok()?.collect();
    policy.select(&addresses, tcp::is_local).err()
}
