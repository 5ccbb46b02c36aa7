//! The `tls {}` of `cluster` and of `gateway`: the keys of the client port's block, with verification always on in both directions.

use super::{Tls, read_with};
use crate::Config;
use crate::grammar::{Entry, Problem};
use crate::options::boolean;

/// TLS between servers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterTls {
    /// Certificates, authorities, timeout and pinned keys. `verify` is always set.
    pub common: Tls,
    /// Whether the certificates of dialed servers go unverified. Servers that dial in are still verified.
    /// Default: no.
    pub insecure: bool,
    /// `verify_cert_and_check_known_urls`: whether a server that dials in needs a DNS name that matches the
    /// host of a configured route. Default: no.
    pub checks_known_urls: bool,
}

/// Keys that nats-server reads in this block and does not apply to routes.
const CLIENTS_ONLY: &[&str] = &["connection_rate_limit", "first", "handshake_first", "immediate"];

pub(crate) fn read(config: &mut Config, entry: &Entry, block: &str) -> Result<ClusterTls, Vec<Problem>> {
    let (mut insecure, mut checks_known_urls, mut notes) = (false, false, Vec::new());
    let common = read_with(config, entry, |entry, key| match key {
        "insecure" => Some(boolean(entry).map(|is| insecure = is)),
        "verify_cert_and_check_known_urls" => Some(boolean(entry).map(|is| checks_known_urls = is)),
        _ if CLIENTS_ONLY.contains(&key) => {
            notes.push(format!("{}: {block}.tls.{key} changes nothing here: it is for clients", entry.at));
            Some(Ok(()))
        }
        _ => None,
    })?;
    config.notes.extend(notes);
    let missing = match (common.pairs.is_empty(), &common.ca_file) {
        (true, _) => "`cert_file` and `key_file`",
        (false, None) => {
            "`ca_file`, because servers always verify each other and the system's authorities are not used"
        }
        (false, Some(_)) => {
            return Ok(ClusterTls { common: Tls { verify: true, ..common }, insecure, checks_known_urls });
        }
    };
    Err(vec![entry.problem(format!("{block}.tls needs {missing}; `levee certs` writes these files"))])
}
