//! Parses `tls {}`: the node's certificates and handshake settings.
//!
//! The block yields [`Tls`]. The files that it names yield [`Keys`], and are reread because certificates are
//! renewed while a node runs.

mod authorities;
pub(super) mod cluster;
mod keys;
pub(super) mod remote;

use std::collections::BTreeSet;
use std::time::Duration;

use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tls::cipher_suite_name;
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::ring::{ALL_CIPHER_SUITES, kx_group};

pub use self::authorities::Authorities;
pub use self::cluster::ClusterTls;
pub use self::keys::{Files, Keys};
pub use self::remote::{DialKeys, RemoteTls};
use super::grammar::{Element, Entry, Problem, Value};
use super::options::{self, Read, all_or_problems, block_of, boolean, each, integer, mismatch, text, texts};
use super::{Config, parse_duration};

/// TLS settings for clients, and for monitoring with `https`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Tls {
    /// `cert_file` and `key_file`, or `certs`: at least one. A client gets the first that matches it.
    pub pairs: Vec<Pair>,
    /// The authorities that sign client certificates. Default: none.
    pub ca_file: Option<String>,
    /// Whether clients need a certificate. Default: no.
    pub verify: bool,
    /// `verify: optional`: whether a client is asked for a certificate, and may have none. Default: no.
    pub verify_if_given: bool,
    /// Whether the certificate identifies the user. Default: no.
    pub verify_and_map: bool,
    /// How long a client may take for its handshake. Default: 2 s.
    pub timeout: Duration,
    /// Whether the handshake precedes INFO. Default: no.
    pub handshake_first: HandshakeFirst,
    /// Whether TLS 1.2 is refused, `min_version: "1.3"`. Default: no.
    pub is_at_least_1_3: bool,
    /// Cipher suites for TLS 1.2. Default: all supported.
    pub cipher_suites: Option<Vec<String>>,
    /// Key exchange groups. Default: all supported.
    pub curves: Option<Vec<String>>,
    /// Hexadecimal digests of the allowed client keys. Default: none, any certified key is accepted.
    pub pinned_certs: BTreeSet<String>,
    /// Handshakes per second, to limit reconnect storms. Default: no limit.
    pub connection_rate_limit: Option<u64>,
}

/// A certificate and its key, both PEM.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Pair {
    /// The certificate, followed by its chain up to an authority that clients trust.
    pub cert_file: String,
    /// Its private key, without a password.
    pub key_file: String,
}

/// `handshake_first`
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HandshakeFirst {
    /// The server sends INFO in plaintext, then TLS begins.
    No,
    /// TLS begins at once.
    Yes,
    /// TLS begins at once if the client begins it within this time; otherwise as with `No`.
    Within(Duration),
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            pairs: Vec::new(),
            ca_file: None,
            verify: false,
            verify_if_given: false,
            verify_and_map: false,
            timeout: Duration::from_secs(2),
            handshake_first: HandshakeFirst::No,
            is_at_least_1_3: false,
            cipher_suites: None,
            curves: None,
            pinned_certs: BTreeSet::new(),
            connection_rate_limit: None,
        }
    }
}

impl Tls {
    /// Whether `pinned_certs` allows a peer with this certificate.
    #[must_use]
    pub fn pins(&self, own: Option<&Certificate>) -> bool {
        self.pinned_certs.is_empty() || own.is_some_and(|own| self.pinned_certs.contains(&own.key_digest))
    }
}

/// `auto`
const FALLBACK_DELAY: Duration = Duration::from_millis(50);

const NO_EFFECT: &[(&str, &str)] =
    &[("insecure", "it is for connections that a server opens, and clients are always verified")];

const UNSUPPORTED: &[&str] = &[
    "ca_certs_match",
    "cert_match",
    "cert_match_by",
    "cert_match_skip_invalid",
    "cert_store",
    "ocsp_peer",
    "verify_cert_and_check_known_urls",
];

/// Suites that nats-server offers and `rustls` does not have.
const UNSUPPORTED_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
];

/// Suites missing from `rustls` that nats-server offers only with `allow_insecure_cipher_suites`.
const INSECURE_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Groups that nats-server has and `rustls` with `ring` does not.
const UNSUPPORTED_CURVES: &[&str] =
    &["CurveP521", "SecP256r1MLKEM768", "SecP384r1MLKEM1024", "X25519MLKEM768"];

/// The group of a name in `curve_preferences`, if it is offered.
fn curve(name: &str) -> Option<&'static dyn SupportedKxGroup> {
    match name {
        "X25519" => Some(kx_group::X25519),
        "CurveP256" => Some(kx_group::SECP256R1),
        "CurveP384" => Some(kx_group::SECP384R1),
        _ => None,
    }
}

/// Parses the block of the client port without reading its files.
pub(super) fn read_of_client_port(config: &mut Config, entry: &Entry) -> Result<Tls, Vec<Problem>> {
    read_with(config, entry, |_, _| None)
}

/// Parses the `tls` block of any other port.
pub fn read(config: &mut Config, entry: &Entry) -> Result<Tls, Vec<Problem>> {
    let tls = read_of_client_port(config, entry)?;
    if tls.connection_rate_limit.is_some() {
        let reason = "only the top-level `tls` block limits handshakes";
        config.notes.push(format!("{}: tls.connection_rate_limit changes nothing here: {reason}", entry.at));
    }
    Ok(tls)
}

/// Like `read`, for a block with extra keys. `special` parses those and returns `None` for all others.
fn read_with(
    config: &mut Config,
    entry: &Entry,
    mut special: impl FnMut(&Entry, &str) -> Option<Read<()>>,
) -> Result<Tls, Vec<Problem>> {
    let mut tls = Tls::default();
    let (mut cert_file, mut key_file) = (None, None);
    let (mut insecure, mut allows_insecure) = (Vec::new(), false);
    all_or_problems(each(block_of(entry, "tls")?, |entry, key| {
        if let Some(done) = special(entry, key) {
            return done.map_err(|problem| vec![problem]);
        }
        let done = match key {
            "cert_file" => file(entry).map(|file| cert_file = Some(file)),
            "key_file" => file(entry).map(|file| key_file = Some(file)),
            "certs" | "certificates" => pairs(entry).map(|pairs| tls.pairs = pairs),
            "ca_file" => file(entry).map(|file| tls.ca_file = Some(file)),
            "verify" => match &entry.value {
                Value::Text(word) if word.eq_ignore_ascii_case("optional") => {
                    tls.verify_if_given = true;
                    Ok(())
                }
                _ => boolean(entry).map(|verify| tls.verify |= verify),
            },
            "verify_and_map" => boolean(entry).map(|map| {
                tls.verify |= map;
                tls.verify_and_map = map;
            }),
            "timeout" => options::seconds(&mut config.warnings, entry)
                .map(|timeout| tls.timeout = timeout.unwrap_or(tls.timeout)),
            "handshake_first" | "first" | "immediate" => {
                handshake_first(entry).map(|first| tls.handshake_first = first)
            }
            "min_version" => is_at_least_1_3(entry).map(|is| tls.is_at_least_1_3 = is),
            "allow_insecure_cipher_suites" => boolean(entry).map(|allows| allows_insecure = allows),
            "cipher_suites" => {
                cipher_suites(config, &mut insecure, entry).map(|suites| tls.cipher_suites = Some(suites))
            }
            "curve_preferences" => curves(config, entry).map(|curves| tls.curves = Some(curves)),
            "pinned_certs" => pinned_certs(entry).map(|pinned| tls.pinned_certs = pinned),
            "connection_rate_limit" => integer(entry).map(|limit| {
                tls.connection_rate_limit = u64::try_from(limit).ok().filter(|limit| *limit > 0);
            }),
            _ => options::other(config, entry, key, NO_EFFECT, UNSUPPORTED, "tls."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let refuse = |message: String| Err(vec![entry.problem(message)]);
    if tls.verify && tls.verify_if_given {
        return refuse(
            "cannot combine 'verify: optional' with options requiring client certificates".to_owned(),
        );
    }
    if !insecure.is_empty() && !allows_insecure {
        return refuse(format!(
            "insecure cipher suites configured without 'allow_insecure_cipher_suites' option set: {}",
            insecure.join(", ")
        ));
    }
    match (cert_file, key_file) {
        (None, None) => {}
        (Some(_), Some(_)) if !tls.pairs.is_empty() => {
            return refuse("cannot combine 'cert_file' option with 'certs' option".to_owned());
        }
        (Some(cert_file), Some(key_file)) => tls.pairs.push(Pair { cert_file, key_file }),
        (Some(_), None) => return refuse("missing 'key_file' in TLS configuration".to_owned()),
        (None, Some(_)) => return refuse("missing 'cert_file' in TLS configuration".to_owned()),
    }
    Ok(tls)
}

/// Parses a file name. An empty one comes from an unset variable and is rejected.
fn file(entry: &Entry) -> Read<String> {
    options::credential(entry)
}

/// The keys of an element of `certs`.
const PAIR: [&str; 2] = ["cert_file", "key_file"];

fn pairs(entry: &Entry) -> Read<Vec<Pair>> {
    let Value::List(list) = &entry.value else { return Err(mismatch(entry, "a list")) };
    let pair = |element: &Element| {
        let Value::Block(block) = &element.value else {
            let found = element.value.kind();
            return Err(element.problem(format!("a certificate is a block, but this is {found}")));
        };
        if let Some(other) = block.entries().find(|entry| !PAIR.contains(&entry.key.as_str())) {
            return Err(other.problem(format!("unknown field \"{}\"", other.key)));
        }
        let named = |key: &str| match block.entry(key) {
            Some(entry) => file(entry),
            None => Err(element
                .problem(format!("a certificate needs `cert_file` and `key_file`, and has no `{key}`"))),
        };
        Ok(Pair { cert_file: named("cert_file")?, key_file: named("key_file")? })
    };
    list.iter().map(pair).collect()
}

fn handshake_first(entry: &Entry) -> Read<HandshakeFirst> {
    let name = match &entry.value {
        Value::Bool(true) => return Ok(HandshakeFirst::Yes),
        Value::Bool(false) => return Ok(HandshakeFirst::No),
        Value::Text(name) => name.to_ascii_lowercase(),
        _ => return Err(mismatch(entry, "true, false, auto or a duration like 300ms")),
    };
    match name.as_str() {
        "true" | "on" => Ok(HandshakeFirst::Yes),
        "false" | "off" => Ok(HandshakeFirst::No),
        "auto" | "auto_fallback" => Ok(HandshakeFirst::Within(FALLBACK_DELAY)),
        _ => match parse_duration(&name) {
            Ok(Duration::ZERO) => Ok(HandshakeFirst::Yes),
            Ok(delay) => Ok(HandshakeFirst::Within(delay)),
            Err(_) => Err(entry.problem(format!("field \"{}\"'s value \"{name}\" is invalid", entry.key))),
        },
    }
}

fn is_at_least_1_3(entry: &Entry) -> Read<bool> {
    match text(entry)?.as_str() {
        "1.3" => Ok(true),
        "1.2" => Ok(false),
        version @ ("1.0" | "1.1") => Err(entry.problem(format!("unsupported TLS version: TLS {version}"))),
        version => Err(entry.problem(format!("unknown version: {version}"))),
    }
}

/// Returns the listed suites that are supported, and adds insecure ones to `insecure`.
fn cipher_suites(config: &mut Config, insecure: &mut Vec<String>, entry: &Entry) -> Read<Vec<String>> {
    let offered: Vec<String> = ALL_CIPHER_SUITES.iter().copied().map(cipher_suite_name).collect();
    let mut suites = Vec::new();
    for (element, name) in texts(entry)? {
        if offered.iter().any(|offered| offered == name) {
            suites.push(name.to_owned());
        } else if INSECURE_SUITES.contains(&name) || UNSUPPORTED_SUITES.contains(&name) {
            config.notes.push(format!("{}: the cipher suite {name} is not offered here", element.at));
            insecure.extend(INSECURE_SUITES.contains(&name).then(|| name.to_owned()));
        } else {
            return Err(element.problem(format!("unrecognized cipher {name}")));
        }
    }
    Ok(suites)
}

fn curves(config: &mut Config, entry: &Entry) -> Read<Vec<String>> {
    let mut curves = Vec::new();
    for (element, name) in texts(entry)? {
        if curve(name).is_some() {
            curves.push(name.to_owned());
        } else if UNSUPPORTED_CURVES.contains(&name) {
            config.notes.push(format!("{}: the curve {name} is not offered here", element.at));
        } else {
            return Err(element.problem(format!("unrecognized curve preference {name}")));
        }
    }
    if curves.is_empty() {
        return Err(
            entry.problem("none of these curves is offered here: name X25519, CurveP256 or CurveP384")
        );
    }
    Ok(curves)
}

fn pinned_certs(entry: &Entry) -> Read<BTreeSet<String>> {
    let mut pinned = BTreeSet::new();
    for (element, digest) in texts(entry)? {
        let digest = digest.to_ascii_lowercase();
        if digest.len() != 64 || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(element.problem(format!(
                "'pinned_certs' key {digest} does not look like hex-encoded sha256 of DER encoded SubjectPublicKeyInfo"
            )));
        }
        pinned.insert(digest);
    }
    Ok(pinned)
}

#[cfg(test)]
mod tests;
