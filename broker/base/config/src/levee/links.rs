//! `levee { links {} }`: the other sites, how to reach them and which accounts may cross.

use std::collections::BTreeSet;

use levee_protocol::ids::AccountName;
use rustls::pki_types::DnsName;

use crate::grammar::{Element, Entry, Problem, Value};
use crate::options::{
    Read, all_or_problems, block_of, boolean, credential, each, listen, mismatch, other, storage_size, texts,
};
use crate::tls::{Pair, Tls};
use crate::url::parse_address;
use crate::{Config, Listen, Source};

/// The UDP port of a URL or `listen` address that names none.
const DEFAULT_PORT: u16 = 7722;
/// A smaller limit almost certainly lacks its unit.
const BANDWIDTH_MIN: u64 = 1000;
/// The longest site name, in bytes. It travels in the hello of every connection.
const SITE_BYTES_MAX: usize = 255;

/// Links to other sites.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Links {
    /// UDP address for other sites. Default: none, this server only dials. Port 0 asks the system for a free
    /// one.
    pub listen: Option<Listen>,
    /// This server's certificate and the authorities that sign those of other sites. Always mutual and
    /// TLS 1.3.
    pub tls: Tls,
    /// The sites that this one exchanges data with. Default: none.
    pub remotes: Vec<Remote>,
}

/// Another site.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Remote {
    /// Its JetStream domain.
    pub site: String,
    /// The DNS name that its certificates have. Default: the name of the site.
    pub tls_name: String,
    /// Addresses of its servers. Default: none, it has to dial this site.
    pub urls: Vec<Listen>,
    /// Accounts whose streams and API requests may cross. Default: the global account.
    pub accounts: BTreeSet<AccountName>,
    /// Bytes per second that this site sends to it. Default: no limit.
    pub max_bandwidth: Option<u64>,
}

impl Links {
    /// Checks what depends on other blocks of the configuration.
    pub(crate) fn validate(&self, config: &Config) -> Result<(), String> {
        let Some(own) = config.jetstream.as_ref().and_then(|jetstream| jetstream.domain.as_ref()) else {
            return Err("levee.links needs JetStream with a domain, which is the name of this site: set \
                        `jetstream { domain: NAME }`"
                .to_owned());
        };
        if own.len() > SITE_BYTES_MAX {
            return Err(format!("levee.links: the JetStream domain is longer than {SITE_BYTES_MAX} bytes"));
        }
        let exists = |name: &AccountName| {
            *name == AccountName::global()
                || config.operator.is_some()
                || *name == config.system_account()
                || config.accounts.iter().any(|account| account.name == *name)
        };
        for Remote { site, accounts, .. } in &self.remotes {
            if site == own {
                return Err(format!(
                    "levee.links.remotes: \"{site}\" is this site; list only the other sites"
                ));
            }
            if let Some(name) = accounts.iter().find(|name| !exists(name)) {
                return Err(format!(
                    "levee.links.remotes: site \"{site}\" lists the account \"{name}\", which is not in `accounts`"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the certificate files can be read and used.
    pub(crate) fn check_files(&self, source: &dyn Source) -> Result<(), String> {
        let keys = self.tls.read(source).and_then(|files| self.tls.keys(&files));
        keys.map(drop).map_err(|reason| format!("levee.links.tls: {reason}"))
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<Links, Vec<Problem>> {
    let (mut address, mut tls, mut remotes) = (None, None, Vec::new());
    all_or_problems(each(block_of(entry, "levee.links")?, |entry, key| {
        let done = match key {
            "listen" => listen(entry, "0.0.0.0").map(|(host, port)| {
                address = Some(Listen { host, port: port.unwrap_or(DEFAULT_PORT) });
            }),
            "promote_by_update" => boolean(entry).and_then(|promotes| {
                let message = "no stream update promotes a standby; remove `promote_by_update`, and use `levee site promote`";
                if promotes { Err(entry.problem(message)) } else { Ok(()) }
            }),
            "tls" => return read_tls(config, entry).map(|read| tls = Some(read)),
            "remotes" => return read_remotes(config, entry).map(|read| remotes = read),
            _ => other(config, entry, key, &[], &[], "levee.links."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let Some(tls) = tls else {
        let message =
            "levee.links needs `tls { cert_file, key_file, ca_file }`; `levee certs` writes these files";
        return Err(vec![entry.problem(message)]);
    };
    Ok(Links { listen: address, tls, remotes })
}

fn read_tls(config: &mut Config, entry: &Entry) -> Result<Tls, Vec<Problem>> {
    let (mut cert_file, mut key_file, mut ca_file) = (None, None, None);
    all_or_problems(each(block_of(entry, "levee.links.tls")?, |entry, key| {
        let done = match key {
            "cert_file" => credential(entry).map(|file| cert_file = Some(file)),
            "key_file" => credential(entry).map(|file| key_file = Some(file)),
            "ca_file" => credential(entry).map(|file| ca_file = Some(file)),
            _ => other(config, entry, key, &[], &[], "levee.links.tls."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let required = |file: Option<String>, key: &str| {
        file.ok_or_else(|| vec![entry.problem(format!("missing '{key}' in levee.links.tls"))])
    };
    let pair =
        Pair { cert_file: required(cert_file, "cert_file")?, key_file: required(key_file, "key_file")? };
    let ca_file = Some(required(ca_file, "ca_file")?);
    Ok(Tls { pairs: vec![pair], ca_file, verify: true, is_at_least_1_3: true, ..Tls::default() })
}

fn read_remotes(config: &mut Config, entry: &Entry) -> Result<Vec<Remote>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    let (mut remotes, mut problems) = (Vec::<Remote>::new(), Vec::new());
    for element in list {
        let remote = match read_remote(config, element) {
            Ok(remote) => remote,
            Err(found) => {
                problems.extend(found);
                continue;
            }
        };
        let Remote { site, tls_name, .. } = &remote;
        if remotes.iter().any(|earlier| earlier.site == *site) {
            problems.push(element.problem(format!("site \"{site}\" is listed twice")));
        } else if let Some(earlier) = remotes.iter().find(|earlier| earlier.tls_name == *tls_name) {
            problems.push(element.problem(format!(
                "sites \"{}\" and \"{site}\" have the same certificate name \"{tls_name}\", so each could pose as the other",
                earlier.site
            )));
        }
        remotes.push(remote);
    }
    all_or_problems(problems).map(|()| remotes)
}

fn read_remote(config: &mut Config, element: &Element) -> Result<Remote, Vec<Problem>> {
    let refuse = |message: String| Err(vec![element.problem(message)]);
    let Value::Block(block) = &element.value else {
        return refuse(format!("a remote is a block, but this is {}", element.value.kind()));
    };
    let (mut site, mut tls_name, mut urls, mut max_bandwidth) = (None, None, Vec::new(), None);
    let mut accounts = BTreeSet::from([AccountName::global()]);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "site" => site_name(entry).map(|name| site = Some(name)),
            "tls_name" => credential(entry).map(|name| tls_name = Some(name)),
            "urls" => read_urls(entry).map(|read| urls = read),
            "accounts" => read_accounts(entry).map(|read| accounts = read),
            "max_bandwidth" => bandwidth(entry).map(|limit| max_bandwidth = limit),
            _ => other(config, entry, key, &[], &[], "levee.links.remotes."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let Some(site) = site else {
        return refuse("a remote needs `site`, the JetStream domain of the other site".to_owned());
    };
    let tls_name = tls_name.unwrap_or_else(|| site.clone()).to_ascii_lowercase();
    if DnsName::try_from(tls_name.as_str()).is_err() {
        return refuse(format!(
            "\"{tls_name}\" is not a DNS name: set `tls_name` to a DNS name in the certificates of site \"{site}\""
        ));
    }
    Ok(Remote { site, tls_name, urls, accounts, max_bandwidth })
}

fn site_name(entry: &Entry) -> Read<String> {
    let name = credential(entry)?;
    let is_invalid = |c: char| matches!(c, '.' | '*' | '>') || c.is_whitespace() || c.is_control();
    if name.len() > SITE_BYTES_MAX || name.contains(is_invalid) {
        return Err(entry.problem(format!(
            "invalid site name {name:?}: it is a JetStream domain of at most {SITE_BYTES_MAX} bytes, without ., *, > or spaces"
        )));
    }
    Ok(name)
}

fn read_urls(entry: &Entry) -> Read<Vec<Listen>> {
    let mut urls = Vec::new();
    for (element, text) in texts(entry)? {
        let url = url(text).ok_or_else(|| {
            element.problem(format!("invalid link URL {text:?}: expected quic://host or quic://host:port"))
        })?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

fn url(text: &str) -> Option<Listen> {
    let address = text.strip_prefix("quic://")?.trim_end_matches('/');
    parse_address(address, DEFAULT_PORT).ok()
}

fn read_accounts(entry: &Entry) -> Read<BTreeSet<AccountName>> {
    let names = texts(entry)?.into_iter().map(|(element, name)| {
        AccountName::parse(name).map_err(|error| element.problem(format!("account name {name:?}: {error}")))
    });
    names.collect()
}

/// Zero and negative values mean no limit.
fn bandwidth(entry: &Entry) -> Read<Option<u64>> {
    match storage_size(entry)? {
        Some(1..BANDWIDTH_MIN) => Err(entry.problem(format!(
            "max_bandwidth is in bytes per second and must be at least {BANDWIDTH_MIN}; write a size like 100MB"
        ))),
        limit => Ok(limit.filter(|limit| *limit > 0)),
    }
}
