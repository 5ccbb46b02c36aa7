//! Parses `leafnodes { remotes [] }`.

use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::subject::Filter;
use nkeys::{KeyPair, KeyPairType};

use super::{LeafUrl, NOT_COMPRESSED, account, blocks, is_off};
use crate::account_hash::AccountHashes;
use crate::grammar::{Block, Entry, Problem, Value};
use crate::options::{
    Read, all_or_problems, boolean, credential, duration, duration_or, each, optional, other, text, texts,
};
use crate::tls::{self, RemoteTls};
use crate::{Config, permissions};

/// A hub to which this server connects.
#[derive(Clone, Eq, PartialEq)]
pub struct LeafRemote {
    /// The hub's servers, of which one is connected at a time. At least one.
    pub urls: Vec<LeafUrl>,
    /// Whether they are tried in the configured order. Default: no, in a random one.
    pub keeps_order: bool,
    /// Whether the addresses that the hub advertises are ignored. Default: no.
    pub ignores_discovered: bool,
    /// The local account. The credentials decide the hub's. Default: `$G`.
    pub account: AccountName,
    /// A file with a user JWT and its seed. Default: none.
    pub credentials: Option<String>,
    /// The seed of an NKey user. Default: none.
    pub seed: Option<String>,
    /// Default: none, TLS is used if the URL or the hub asks for it, with the system's authorities.
    pub tls: Option<RemoteTls>,
    /// Whether this server acts as the hub although it dials. Default: no.
    pub is_hub: bool,
    /// Subjects that are not taken from the hub, with [functions](AccountHashes). Default: none.
    pub deny_imports: Vec<Filter>,
    /// Subjects that are not sent to the hub, with functions. Default: none.
    pub deny_exports: Vec<Filter>,
    /// Whether the interest of this server's other links is kept from the hub. Default: no.
    pub is_isolated: bool,
    /// Whether the hub is asked to keep the interest of its other leaves from this link. Default: no.
    pub requests_isolation: bool,
    /// Time allowed for the hub's first INFO. Default: 5 s.
    pub first_info_timeout: Duration,
    /// Time allowed for the TCP connection. Default: that of `leafnodes {}`.
    pub dial_timeout: Option<Duration>,
}

/// Without the seed, because configurations end up in logs.
impl std::fmt::Debug for LeafRemote {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = out.debug_struct("LeafRemote");
        fields.field("urls", &self.urls).field("account", &self.account).finish_non_exhaustive()
    }
}

const MIGRATION: &str = "leaders stay where they are when a link is down";
const MASKING: &str = "frames are always masked";

const NO_EFFECT: &[(&str, &str)] = &[
    ("compression", NOT_COMPRESSED),
    ("ws_compress", NOT_COMPRESSED),
    ("ws_compression", NOT_COMPRESSED),
    ("websocket_compress", NOT_COMPRESSED),
    ("websocket_compression", NOT_COMPRESSED),
    ("ws_no_masking", MASKING),
    ("websocket_no_masking", MASKING),
    ("jetstream_cluster_migrate", MIGRATION),
    ("js_cluster_migrate", MIGRATION),
];

/// The remotes that are not disabled.
pub(super) fn read_all(config: &mut Config, entry: &Entry) -> Result<Vec<LeafRemote>, Vec<Problem>> {
    let mut remotes: Vec<LeafRemote> = Vec::new();
    for block in blocks(entry)? {
        let Some(remote) = read(config, block)? else { continue };
        let refuse = |message: String| Err(vec![entry.problem(message)]);
        let Some(first) = remote.urls.first() else {
            return refuse("a remote needs `url` or `urls`".to_owned());
        };
        if remote.urls.iter().any(|url| url.is_websocket != first.is_websocket) {
            return refuse(
                "remote leaf node configuration cannot have a mix of websocket and non-websocket urls"
                    .to_owned(),
            );
        }
        if remote.credentials.is_some() && remote.seed.is_some() {
            return refuse("Remote leafnode can not have both creds and nkey defined".to_owned());
        }
        let identity = |one: &LeafRemote| {
            (one.urls.clone(), one.account.clone(), one.credentials.clone(), one.seed.clone())
        };
        if remotes.iter().any(|known| identity(known) == identity(&remote)) {
            return refuse(format!(
                "duplicate remote urls={:?}, account=\"{}\"",
                remote.urls, remote.account
            ));
        }
        remotes.push(remote);
    }
    Ok(remotes)
}

/// `None` if it is disabled.
fn read(config: &mut Config, block: &Block) -> Result<Option<LeafRemote>, Vec<Problem>> {
    let mut remote = LeafRemote {
        urls: Vec::new(),
        keeps_order: false,
        ignores_discovered: false,
        account: AccountName::global(),
        credentials: None,
        seed: None,
        tls: None,
        is_hub: false,
        deny_imports: Vec::new(),
        deny_exports: Vec::new(),
        is_isolated: false,
        requests_isolation: false,
        first_info_timeout: Duration::from_secs(5),
        dial_timeout: None,
    };
    let mut is_disabled = false;
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "tls" => return tls::remote::read(config, entry).map(|tls| remote.tls = Some(tls)),
            "deny_imports" | "deny_import" => {
                return deny_list(entry).map(|deny| remote.deny_imports = deny);
            }
            "deny_exports" | "deny_export" => {
                return deny_list(entry).map(|deny| remote.deny_exports = deny);
            }
            "url" | "urls" => urls(entry).map(|urls| remote.urls.extend(urls)),
            "no_randomize" | "dont_randomize" => boolean(entry).map(|keeps| remote.keeps_order = keeps),
            "ignore_discovered_servers" => boolean(entry).map(|ignores| remote.ignores_discovered = ignores),
            "account" | "local" => account(entry).map(|account| remote.account = account),
            "credentials" | "creds" => optional(entry).map(|path| remote.credentials = path),
            "nkey" | "seed" => seed(entry).map(|seed| remote.seed = Some(seed)),
            "hub" => boolean(entry).map(|is| remote.is_hub = is),
            "isolate" | "isolate_leafnode_interest" => boolean(entry).map(|is| remote.is_isolated = is),
            "request_isolation" => boolean(entry).map(|requests| remote.requests_isolation = requests),
            "disabled" => boolean(entry).map(|is| is_disabled = is),
            "first_info_timeout" => duration_or(remote.first_info_timeout, &mut config.warnings, entry, key)
                .map(|timeout| remote.first_info_timeout = timeout),
            "dial_timeout" => duration(&mut config.warnings, entry, key)
                .map(|timeout| remote.dial_timeout = Some(timeout).filter(|timeout| !timeout.is_zero())),
            _ if is_off(entry) && NO_EFFECT.iter().any(|(known, _)| *known == key) => Ok(()),
            _ => other(config, entry, key, NO_EFFECT, &["proxy"], "leafnodes.remotes."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok((!is_disabled).then_some(remote))
}

/// The functions are only checked here, because the hub's account is known once a link is open.
fn deny_list(entry: &Entry) -> Result<Vec<Filter>, Vec<Problem>> {
    let denied = permissions::subjects(entry)?;
    let hashes = AccountHashes { leaf_remote: Some("hub"), ..AccountHashes::of("leaf") };
    for filter in &denied {
        hashes
            .expand(filter.as_str())
            .map_err(|error| vec![entry.problem(format!("{}: {error}", entry.key))])?;
    }
    Ok(denied)
}

fn urls(entry: &Entry) -> Read<Vec<LeafUrl>> {
    // The URL is not repeated, because it may hold a password.
    let message = |reason: &str| format!("error parsing leafnode url: {reason}");
    if matches!(entry.value, Value::List(_)) {
        let urls = texts(entry)?.into_iter();
        return urls
            .map(|(at, url)| LeafUrl::parse(url).map_err(|reason| at.problem(message(reason))))
            .collect();
    }
    Ok(vec![LeafUrl::parse(&text(entry)?).map_err(|reason| entry.problem(message(reason)))?])
}

fn seed(entry: &Entry) -> Read<String> {
    let seed = credential(entry)?;
    let is_valid = KeyPair::from_seed(&seed).is_ok_and(|key| key.key_pair_type() == KeyPairType::User);
    if is_valid { Ok(seed) } else { Err(entry.problem("Remote leafnode nkey is not a valid seed of a user")) }
}
