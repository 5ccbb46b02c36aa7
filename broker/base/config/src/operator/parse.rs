//! Parses the top-level keys of operator mode. They refer to each other and to files, so they are collected first and
//! checked together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;

use super::{AccountTokens, FullResolver, InvalidAccount, Operator, Resolver, Sentinel, Trust, UrlResolver};
use crate::grammar::{Entry, Position, Problem, Source, Value};
use crate::jwt::{self, KeyKind, OperatorClaims, Token, UserClaims};
use crate::options::{self, Read, all_or_problems, block_of, boolean, each, integer, optional, text, texts};
use crate::{Authorization, Config, ConfigError, NATS_VERSION};

/// The keys that [`OperatorDraft::read`] takes.
pub(crate) const KEYS: &[&str] = &[
    "operator",
    "operators",
    "root",
    "roots",
    "root_operator",
    "root_operators",
    "trusted",
    "trusted_keys",
    "resolver",
    "account_resolver",
    "accounts_resolver",
    "resolver_preload",
    "resolver_pinned_accounts",
    "resolver_tls",
    "default_sentinel",
];

const RESOLVER_NO_EFFECT: &[(&str, &str)] = &[
    ("ttl", "accounts are kept until they are deleted, and a cache looks them up again at `interval`"),
    (
        "hard_delete",
        "a deleted account's file is kept, so that a server that was down does not bring it back",
    ),
];

const TLS_NO_EFFECT: &[(&str, &str)] = &[("timeout", "a request to the resolver has 1.9 s in all")];

/// The keys of operator mode as the file has them.
#[derive(Default)]
pub(crate) struct OperatorDraft {
    /// JWTs or file names.
    operators: Vec<(Position, String)>,
    trusted_keys: Vec<String>,
    resolver: Option<Resolver>,
    resolver_tls: UrlResolver,
    /// Keys and JWTs.
    preload: Vec<(Position, String, String)>,
    pinned_accounts: BTreeSet<String>,
    default_sentinel: Option<Sentinel>,
}

impl OperatorDraft {
    /// Reads an entry with one of the [`KEYS`].
    pub(crate) fn read(&mut self, config: &mut Config, entry: &Entry, key: &str) -> Result<(), Vec<Problem>> {
        let done = match key {
            "resolver" | "account_resolver" | "accounts_resolver" => {
                self.resolver = Some(resolver(config, entry)?);
                Ok(())
            }
            "resolver_tls" => return self.read_tls(config, entry),
            "resolver_preload" => block_of(entry, key)?.entries().try_for_each(|account| {
                self.preload.push((account.at.clone(), account.key.clone(), text(account)?));
                Ok(())
            }),
            "resolver_pinned_accounts" => {
                keys(entry, KeyKind::Account).map(|keys| self.pinned_accounts.extend(keys))
            }
            "trusted" | "trusted_keys" => keys(entry, KeyKind::Operator).map(|keys| self.trusted_keys = keys),
            "default_sentinel" => sentinel(entry).map(|sentinel| self.default_sentinel = Some(sentinel)),
            _ => one_or_list(entry)
                .map(|all| self.operators.extend(all.into_iter().map(|one| (entry.at.clone(), one)))),
        };
        done.map_err(|problem| vec![problem])
    }

    fn read_tls(&mut self, config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
        let tls = &mut self.resolver_tls;
        all_or_problems(each(block_of(entry, "resolver_tls")?, |entry, key| {
            let done = match key {
                "ca_file" => optional(entry).map(|path| tls.ca_file = path),
                "cert_file" => optional(entry).map(|path| tls.cert_file = path),
                "key_file" => optional(entry).map(|path| tls.key_file = path),
                _ => options::other(config, entry, key, TLS_NO_EFFECT, &["insecure"], "resolver_tls."),
            };
            done.map_err(|problem| vec![problem])
        }))
    }

    /// Verifies the JWTs, and puts the configuration into operator mode if it names an operator.
    pub(crate) fn finish(self, config: &mut Config, source: &dyn Source) -> Result<(), ConfigError> {
        let refuse = |message: &str| Err(ConfigError::Invalid(message.to_owned()));
        if self.operators.is_empty() && self.trusted_keys.is_empty() {
            if config.websocket.as_ref().is_some_and(|websocket| websocket.jwt_cookie.is_some()) {
                return refuse("websocket.jwt_cookie needs an `operator`");
            }
            if self.default_sentinel.is_some() {
                return refuse("default sentinel requires operators and accounts");
            }
            if self.resolver.is_some() || !self.preload.is_empty() {
                return refuse("an account resolver needs an `operator`");
            }
            return Ok(());
        }
        let resolver = match self.resolver {
            None => return refuse("operators require an account resolver to be configured"),
            Some(Resolver::Url(url)) => Resolver::Url(UrlResolver { base: url.base, ..self.resolver_tls }),
            Some(resolver) => resolver,
        };
        let mut trust = Trust(self.trusted_keys.into_iter().map(|key| (key, false)).collect());
        let mut system_accounts = Vec::new();
        for (at, operator) in self.operators {
            let operator = operator_token(&operator, source).map_err(|message| in_file(at, message))?;
            let OperatorClaims { signing_keys, system_account, strict_signing_key_usage: is_strict, .. } =
                operator.claims;
            let own = (!is_strict).then_some(operator.subject);
            trust.0.extend(signing_keys.into_iter().chain(own).map(|key| (key, is_strict)));
            system_accounts.extend(AccountName::parse(&system_account).ok());
        }
        match &config.system_account {
            None => config.system_account = system_accounts.into_iter().next(),
            Some(system) if system_accounts.is_empty() || system_accounts.contains(system) => {}
            Some(_) => return refuse("system_account in config and operator JWT must be identical"),
        }
        let mut preload = AccountTokens::new();
        for (at, key, encoded) in self.preload {
            let mut leave_out =
                |why: String| config.notes.push(format!("{at}: account {key} is left out: {why}"));
            match trust.verify(&encoded) {
                Ok(account) if account.key.as_str() == key => {
                    preload.insert(account.key.clone(), Arc::new(account));
                }
                Ok(account) => leave_out(format!("its JWT is that of {}", account.key)),
                Err(InvalidAccount::Token(error)) => {
                    return Err(in_file(at, format!("invalid account JWT: {error}")));
                }
                Err(error) => leave_out(error.to_string()),
            }
        }
        if let (Resolver::Full(full), Some(system)) = (&resolver, &config.system_account)
            && !preload.contains_key(system)
            && !is_stored(full, system, &trust, source)
        {
            return refuse(&format!(
                "the JWT of the system account, which lists its revoked users, is neither preloaded nor in {}: add \
                 `resolver_preload {{ {system}: <its JWT> }}`",
                full.dir.display()
            ));
        }
        let (pinned_accounts, default_sentinel) = (self.pinned_accounts, self.default_sentinel);
        config.operator = Some(Operator { trust, resolver, preload, pinned_accounts, default_sentinel });
        Ok(())
    }
}

/// Whether a resolver's directory has a trusted JWT of the account, from an earlier push or lookup.
fn is_stored(resolver: &FullResolver, account: &AccountName, trust: &Trust, source: &dyn Source) -> bool {
    let stored = source.read(&resolver.dir.join(format!("{account}.jwt")).to_string_lossy());
    stored.is_ok_and(|jwt| {
        trust.verify(String::from_utf8_lossy(&jwt).trim()).is_ok_and(|token| token.key == *account)
    })
}

/// Checks that a configuration in operator mode has no other source of users.
pub(crate) fn validate(config: &Config, operator: &Operator) -> Result<(), ConfigError> {
    let has_own_users = config.websocket.as_ref().is_some_and(|websocket| {
        websocket.authorization != Authorization::Open || websocket.no_auth_user.is_some()
    });
    let message = if !config.accounts.is_empty() {
        "operators do not allow Accounts to be configured directly"
    } else if config.authorization != Authorization::Open || config.no_auth_user.is_some() || has_own_users {
        "operators do not allow users to be configured directly"
    } else if config.auth_callout.is_some() {
        "operators do not allow authorization callouts to be configured directly"
    } else if config.system_account.is_none() && matches!(operator.resolver, Resolver::Full(_)) {
        "a full resolver needs a system account, in `system_account` or in the operator JWT"
    } else {
        return Ok(());
    };
    Err(ConfigError::Invalid(message.to_owned()))
}

fn in_file(at: Position, message: String) -> ConfigError {
    ConfigError::File(vec![Problem { at, message }])
}

/// An operator given as a JWT or as the name of a file.
fn operator_token(given: &str, source: &dyn Source) -> Result<Token<OperatorClaims>, String> {
    let contents = if given.starts_with("eyJ") { given.into() } else { source.read(given)? };
    let operator = Token::<OperatorClaims>::decode(jwt::undecorated(&String::from_utf8_lossy(&contents)));
    let operator = operator.map_err(|error| format!("error parsing operator JWT: {error}"))?;
    let numbers =
        |version: &str| version.split('.').map(|part| part.parse().unwrap_or(0)).collect::<Vec<u32>>();
    let required = &operator.claims.assert_server_version;
    if numbers(required) > numbers(NATS_VERSION) {
        return Err(format!(
            "the operator requires server version {required:?}, and Levee matches {NATS_VERSION}"
        ));
    }
    Ok(operator)
}

fn resolver(config: &mut Config, entry: &Entry) -> Result<Resolver, Vec<Problem>> {
    let refuse = |message: &str| Err(vec![entry.problem(message)]);
    let Value::Block(block) = &entry.value else {
        return short_resolver(entry).map_err(|problem| vec![problem]);
    };
    let (mut kind, mut dir) = (String::new(), None);
    let (mut allow_delete, mut interval, mut limit) = (None, Duration::from_secs(60), None);
    let mut lookup_timeout = Duration::from_millis(1900);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "type" => text(entry).map(|text| kind = text.to_ascii_lowercase()),
            "dir" => optional(entry).map(|path| dir = path),
            "allow_delete" => boolean(entry).map(|allow| allow_delete = Some(allow)),
            "interval" => {
                options::duration_or(interval, &mut config.warnings, entry, key).map(|time| interval = time)
            }
            "timeout" => options::duration_or(lookup_timeout, &mut config.warnings, entry, key)
                .map(|time| lookup_timeout = time),
            "limit" => integer(entry).map(|max| limit = usize::try_from(max).ok().filter(|max| *max > 0)),
            _ => options::other(config, entry, key, RESOLVER_NO_EFFECT, &[], "resolver."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let is_cache = kind == "cache";
    if is_cache && limit.take().is_some() {
        config
            .notes
            .push(format!("{}: resolver.limit changes nothing here: a cache evicts no account", entry.at));
    }
    match (kind.as_str(), dir) {
        ("mem" | "memory", _) => Ok(Resolver::Memory),
        ("full" | "cache", Some(dir)) => {
            // A cache of nats-server always follows deletions, and has no `allow_delete`.
            let (allow_delete, limit) = (allow_delete.unwrap_or(is_cache), limit.unwrap_or(100_000));
            Ok(Resolver::Full(FullResolver { dir, allow_delete, interval, limit, is_cache, lookup_timeout }))
        }
        ("full" | "cache", None) => refuse("the resolver needs a directory in `dir`"),
        _ => refuse("the type of a resolver must be full, cache or memory"),
    }
}

/// `MEMORY` or `URL(..)`.
fn short_resolver(entry: &Entry) -> Read<Resolver> {
    let given = text(entry)?;
    if ["mem", "memory"].iter().any(|name| given.eq_ignore_ascii_case(name)) {
        return Ok(Resolver::Memory);
    }
    let call = given.trim().strip_suffix(')').and_then(|call| call.split_once('('));
    let url = call.filter(|(name, _)| name.trim().eq_ignore_ascii_case("url"));
    let url = url.map(|(_, url)| url.trim().trim_matches('"').trim_end_matches('/'));
    let is_http = |url: &&str| {
        url.parse::<http::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
    };
    match url.filter(is_http) {
        Some(url) => Ok(Resolver::Url(UrlResolver { base: format!("{url}/"), ..UrlResolver::default() })),
        None => {
            Err(entry.problem("the resolver must be MEMORY, URL(http://..), or a block with `type: full`"))
        }
    }
}

fn sentinel(entry: &Entry) -> Read<Sentinel> {
    let encoded = text(entry)?;
    let user = Token::<UserClaims>::decode(&encoded)
        .map_err(|error| entry.problem(format!("default_sentinel: {error}")))?;
    // A scoped signing key may make it a bearer token.
    if !user.claims.restrictions.bearer_token && user.claims.issuer_account.is_empty() {
        return Err(entry.problem("default sentinel must be a bearer token"));
    }
    Ok(Sentinel(encoded))
}

/// One string or a list of them.
pub(crate) fn one_or_list(entry: &Entry) -> Read<Vec<String>> {
    match &entry.value {
        Value::Text(text) => Ok(vec![text.clone()]),
        _ => Ok(texts(entry)?.into_iter().map(|(_, text)| text.to_owned()).collect()),
    }
}

fn keys(entry: &Entry, kind: KeyKind) -> Read<Vec<String>> {
    let keys = one_or_list(entry)?;
    if keys.iter().all(|key| kind.is_key(key)) {
        return Ok(keys);
    }
    Err(entry.problem(format!("{} must be public keys of kind {kind:?}", entry.key)))
}
