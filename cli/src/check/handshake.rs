//! Certificates that load, but that the other side of a handshake will refuse, as far as this server's files show it.

use std::fmt;

use levee_cluster::RouteTls;
use levee_config::tls::Keys;
use levee_config::{Config, Source};
use levee_runtime::net::certificate::Certificate;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::time::ASN1Time;

use super::certificate::{self, GATEWAYS, LINKS, Port, ROUTES, is_valid_for};

/// What is wrong with a port's certificate.
#[derive(Eq, PartialEq)]
pub(crate) struct Fault {
    purpose: &'static str,
    pub(super) reason: Reason,
}

#[derive(Eq, PartialEq)]
pub(super) enum Reason {
    NotYetValid,
    LacksUsage(&'static str),
    OtherServer(String),
    UnknownAuthority,
    LacksSite(String),
    LacksHost(String),
}

impl Fault {
    /// Whether it is one however the other side is configured. That may trust other authorities, and dial other names.
    pub(crate) fn is_certain(&self) -> bool {
        matches!(self.reason, Reason::NotYetValid | Reason::LacksUsage(_) | Reason::OtherServer(_))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "for {}: ", self.purpose)?;
        match &self.reason {
            Reason::NotYetValid => out.write_str("not valid yet; check the clocks"),
            Reason::LacksUsage(usage) => write!(out, "lacks the extended key usage {usage}"),
            Reason::OtherServer(refusal) => out.write_str(refusal),
            Reason::UnknownAuthority => out.write_str(
                "signed by no authority in `ca_file`, so servers with the same file will refuse it",
            ),
            Reason::LacksSite(site) => {
                write!(out, "lacks the name {site}, which other sites expect by default")
            }
            Reason::LacksHost(host) => write!(out, "not valid for this server's address {host}"),
        }
    }
}

/// Expiry is not among them: it has its own check and its own problems.
pub(crate) fn faults(config: &Config, source: &dyn Source) -> Vec<Fault> {
    let mut faults = Vec::new();
    for port in certificate::ports(config) {
        let Ok(keys) = port.tls.read(source).and_then(|files| port.tls.keys(&files)) else { continue };
        let chains = keys.certified.iter().flat_map(|own| check_chain(&port, &keys, &own.cert));
        let reasons = chains.chain(check_names(config, &port, &keys));
        faults.extend(reasons.map(|reason| Fault { purpose: port.purpose, reason }));
    }
    faults
}

fn check_chain(port: &Port<'_>, keys: &Keys, chain: &[CertificateDer<'_>]) -> Vec<Reason> {
    let mut reasons = Vec::new();
    let Some((own, intermediates)) = chain.split_first() else { return reasons };
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(own) else { return reasons };
    let is_mutual = [ROUTES, GATEWAYS, LINKS].contains(&port.purpose);
    if parsed.validity().not_before > ASN1Time::now() {
        reasons.push(Reason::NotYetValid);
    }
    if let Ok(Some(usage)) = parsed.extended_key_usage()
        && !usage.value.any
    {
        reasons.extend((!usage.value.server_auth).then_some(Reason::LacksUsage("serverAuth")));
        reasons.extend((is_mutual && !usage.value.client_auth).then_some(Reason::LacksUsage("clientAuth")));
    }
    if let Some(authorities) = keys.authorities.as_ref().filter(|_| is_mutual)
        && let Err(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) = authorities.verify_server_chain(own, intermediates, UnixTime::now())
    {
        reasons.push(Reason::UnknownAuthority);
    }
    reasons
}

fn check_names(config: &Config, port: &Port<'_>, keys: &Keys) -> Option<Reason> {
    let lacks = |name: &str| {
        let mut all = keys.certified.iter().filter_map(|own| Certificate::read(own.cert.first()?));
        !all.any(|own| is_valid_for(&own, name))
    };
    match port.purpose {
        ROUTES => RouteTls::check_name(keys, config.server_name.as_deref()?).err().map(Reason::OtherServer),
        LINKS => config.jetstream.as_ref()?.domain.clone().filter(|site| lacks(site)).map(Reason::LacksSite),
        _ => {
            let host = port.host.filter(|host| !["", "0.0.0.0", "::"].contains(host) && lacks(host))?;
            Some(Reason::LacksHost(host.to_owned()))
        }
    }
}
