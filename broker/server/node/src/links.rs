//! Starts the links to other sites, before the node has joined its cluster.

use levee_auth::keyring::Keyring;
use levee_cluster::site::Transport;
use levee_config::Config;
use levee_jetstream::JetStream;
use levee_runtime::tasks;

use super::StartError;
use super::certificates::{Certificates, TlsBlock};
use super::listeners::resolve;

const PURPOSE: &str = "other sites";

/// Reads the certificates and opens the sockets, if links are configured.
pub(super) fn open(
    config: &Config,
    certificates: &mut Certificates,
) -> Result<Option<Transport>, StartError> {
    let Some(links) = &config.levee.links else { return Ok(None) };
    let keyring = Keyring::open(&links.tls).map_err(StartError::Tls)?;
    certificates.add(TlsBlock::Links, Some(&keyring));
    let address = links.listen.as_ref().map(|listen| resolve(listen, PURPOSE)).transpose()?;
    Transport::open(address, keyring).map(Some).map_err(|error| StartError::Listen {
        address: links.listen.as_ref().map_or_else(|| "a UDP port".to_owned(), ToString::to_string),
        purpose: PURPOSE,
        reason: error.to_string(),
    })
}

pub(super) fn start(
    config: &Config,
    transport: Option<Transport>,
    jetstream: &JetStream,
    tasks: &tasks::Scope,
) {
    if let (Some(links), Some(transport)) = (&config.levee.links, transport) {
        tasks.spawn("site links", jetstream.server.links().start(transport, links));
    }
}
