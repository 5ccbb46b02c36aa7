//! A connection URL, or libpq's `key=value` form. tokio-postgres knows only some of the usual parameters, and its errors may
//! quote a password.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use crate::config::{Tls, refused_parameter};

const EXPECTED: &str = "expected a URL such as postgres://user@host:5432/database";
/// These tune another client or its pool, so they have no effect here.
const FOR_OTHER_CLIENTS: [&str; 10] = [
    "client_encoding",
    "connection_limit",
    "fallback_application_name",
    "pgbouncer",
    "pool_max_conns",
    "pool_min_conns",
    "pool_timeout",
    "prepareThreshold",
    "sslcompression",
    "statement_cache_size",
];

type Parameters = Vec<(String, String)>;

/// The settings, and the TLS files if the URL asks for TLS by naming any.
pub(super) fn parse(text: &str) -> anyhow::Result<(Config, Option<Tls>)> {
    let is_url = text.starts_with("postgres://") || text.starts_with("postgresql://");
    let (base, parameters) =
        if is_url { split_url(text) } else { split_keywords(text).map(|all| ("postgres://", all)) }
            .context(EXPECTED)?;
    let (mut url, mut tls) = (format!("{base}?"), None::<Tls>);
    for (index, (name, value)) in parameters.iter().enumerate() {
        let file = || Some(PathBuf::from(value));
        match (name.as_str(), value.as_str()) {
            ("sslrootcert", "system") => tls.get_or_insert_default().ca_file = None,
            ("sslrootcert", _) => tls.get_or_insert_default().ca_file = file(),
            ("sslcert", _) => tls.get_or_insert_default().cert_file = file(),
            ("sslkey", _) => tls.get_or_insert_default().key_file = file(),
            // The connector does this anyway.
            ("gssencmode", "disable" | "prefer") | ("sslsni", "1") | ("schema", "public") => {}
            (name, _) if FOR_OTHER_CLIENTS.contains(&name) => {}
            (name, value) => {
                let encoded = encode(name, value);
                if format!("postgres://?{encoded}").parse::<Config>().is_err() {
                    bail!(refused_parameter(&parameters, index));
                }
                url.push_str(&encoded);
            }
        }
    }
    let config = url.parse::<Config>().ok().context(EXPECTED)?;
    let hosts = config.get_hosts().len();
    ensure!(hosts > 0, "{EXPECTED}; it has no host");
    ensure!(
        [0, 1, hosts].contains(&config.get_ports().len()),
        "the URL needs one port, or one for each host"
    );
    ensure!([0, hosts].contains(&config.get_hostaddrs().len()), "the URL needs one hostaddr for each host");
    let tls = tls.filter(|_| config.get_ssl_mode() != SslMode::Disable);
    Ok((config, tls))
}

/// A parameter as tokio-postgres spells it in a URL, with an ampersand after it.
fn encode(name: &str, value: &str) -> String {
    let (name, value) = match (name, value) {
        // With rustls, `require` verifies everything.
        ("sslmode", "verify-ca" | "verify-full") | ("ssl", "true" | "1" | "require") => {
            ("sslmode", "require")
        }
        ("sslmode", "allow") => ("sslmode", "prefer"),
        ("ssl", "false" | "0") => ("sslmode", "disable"),
        // The connector passes over standbys itself.
        ("target_session_attrs", "primary") => (name, "any"),
        ("keepalives_count", _) => ("keepalives_retries", value),
        other => other,
    };
    let escaped = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    let values = if name == "host" { value.split(',').collect() } else { vec![value] };
    values.into_iter().map(|value| format!("{}={}&", escaped(name), escaped(value))).collect()
}

/// The URL up to its query, and the parameters. As in libpq, the credentials may have a question mark.
fn split_url(url: &str) -> Option<(&str, Parameters)> {
    let has_credentials = |at: &usize| url[..*at].matches('/').count() == 2 || !url[..*at].contains('?');
    let host = url.find('@').filter(has_credentials).unwrap_or(0);
    let Some(mark) = url[host..].find('?') else { return Some((url, Vec::new())) };
    let decoded = |text: &str| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
    let parameters = url[host + mark + 1..].split_terminator('&').map(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        decoded(name).zip(decoded(value))
    });
    Some((&url[..host + mark], parameters.collect::<Option<_>>()?))
}

/// The parameters of a text such as `host=db password='a b'`.
fn split_keywords(mut text: &str) -> Option<Parameters> {
    let mut parameters = Vec::new();
    while !text.trim().is_empty() {
        let (name, rest) = text.split_once('=')?;
        let (name, rest) = (name.trim(), rest.trim_start());
        if !name.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_') {
            return None;
        }
        let quoted = rest.strip_prefix('\'');
        let (mut chars, mut value) = (quoted.unwrap_or(rest).chars(), String::new());
        loop {
            match (chars.next(), quoted) {
                (None, Some(_)) => return None,
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(space), None) if space.is_whitespace() => break,
                (Some('\\'), _) => value.extend(chars.next()),
                (Some(other), _) => value.push(other),
            }
        }
        parameters.push((name.to_owned(), value));
        text = chars.as_str();
    }
    Some(parameters)
}
