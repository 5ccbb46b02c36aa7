//! `leafnodes { remotes [{ tls {} }] }`: the keys of the client port's block, for a connection that this server opens.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;

use super::{Authorities, Tls, read_with};
use crate::grammar::{Entry, Problem};
use crate::options::boolean;
use crate::{Config, Source};

/// TLS to a hub. The default verifies it with the system's authorities and presents no certificate.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RemoteTls {
    /// Certificates, authorities, timeout and `handshake_first`. All are optional.
    pub common: Tls,
    /// Whether the hub's certificate goes unverified. Default: no.
    pub insecure: bool,
}

/// What the dialing side of a handshake needs.
#[derive(Debug)]
pub struct DialKeys {
    /// The offered suites and groups.
    pub provider: Arc<CryptoProvider>,
    /// The own certificates; there may be none.
    pub certified: Vec<Arc<CertifiedKey>>,
    /// The contents of `ca_file`, if there is one.
    pub authorities: Option<Arc<Authorities>>,
}

pub(crate) fn read(config: &mut Config, entry: &Entry) -> Result<RemoteTls, Vec<Problem>> {
    let mut insecure = false;
    let common = read_with(config, entry, |entry, key| {
        (key == "insecure").then(|| boolean(entry).map(|is| insecure = is))
    })?;
    Ok(RemoteTls { common, insecure })
}

impl RemoteTls {
    /// Reads the files. The error says how to fix the problem.
    pub fn keys(&self, source: &dyn Source) -> Result<DialKeys, String> {
        let (tls, files) = (&self.common, self.common.read(source)?);
        let provider = Arc::new(tls.provider());
        let authorities = tls.ca_file.as_ref().map(|_| tls.authorities(&files, &provider)).transpose()?;
        Ok(DialKeys { certified: tls.certified(&files, &provider)?, authorities, provider })
    }
}
