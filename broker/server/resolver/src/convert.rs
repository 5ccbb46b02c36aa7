//! Converts account JWTs into the accounts of a configuration. A faulty export, import, mapping or tier is logged and left
//! out, and the rest of its account works.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use levee_config::Account;
use levee_config::account_hash::AccountHashes;
use levee_config::jwt::{
    self, ActivationClaims, ExportClaim, ImportClaim, MappingClaim, StreamLimits, Token,
};
use levee_config::operator::{AccountToken, AccountTokens};
use levee_config::sharing::{
    Access, Destination, Export, Import, Kind, Latency, Mapping, Renaming, ResponseType, Sampling,
};
use levee_protocol::api::AccountLimits;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{self, Filter, Subject};
use levee_protocol::time::Timestamp;

type Fault = Box<dyn Error>;

/// An account JWT, with the parts that depend neither on other accounts nor on the time.
#[derive(Debug)]
pub(super) struct Converted {
    pub(super) token: Arc<AccountToken>,
    /// None of its imports is activated.
    account: Account,
    /// The activation of each import.
    activations: Vec<Option<Token<ActivationClaims>>>,
}

/// All accounts at one time.
pub struct ActiveAccounts {
    /// For routing, limits and JetStream.
    pub accounts: Vec<Account>,
    /// For authentication.
    pub tokens: AccountTokens,
    /// When the next activation expires or becomes valid.
    pub valid_until: Option<Timestamp>,
}

impl ActiveAccounts {
    pub(super) fn of(all: &[Arc<Converted>], system: &AccountName, now: Timestamp) -> Self {
        let tokens: AccountTokens =
            all.iter().map(|one| (one.token.key.clone(), Arc::clone(&one.token))).collect();
        let activate = |converted: &Arc<Converted>| {
            let mut account = converted.account.clone();
            for (import, activation) in account.sharing.imports.iter_mut().zip(&converted.activations) {
                let pair = activation.as_ref().zip(tokens.get(&import.account));
                import.is_activated = pair.is_some_and(|(activation, exporter)| {
                    activation.subject == account.name.as_str()
                        && activates(activation, import, exporter, now)
                });
            }
            if account.name == *system {
                (account.jetstream, account.tiers) = (None, BTreeMap::new());
            }
            account
        };
        let accounts = all.iter().map(activate).collect();
        let activations = all.iter().flat_map(|one| one.activations.iter().flatten());
        let times = activations.flat_map(|activation| [activation.expires_at, activation.not_before]);
        Self { accounts, tokens, valid_until: times.map(jwt::timestamp).filter(|time| *time > now).min() }
    }
}

/// Whether the exporter has issued the activation for this import, and has not revoked it.
fn activates(
    activation: &Token<ActivationClaims>,
    import: &Import,
    exporter: &AccountToken,
    now: Timestamp,
) -> bool {
    let (claims, imported) = (&activation.claims, import.subjects.exported().as_bytes());
    let is_revoked_by = |export: &ExportClaim| {
        export.kind == claims.kind
            && AccountHashes::of(exporter.key.as_str())
                .expand(&export.subject)
                .is_ok_and(|exported| subject::is_subset(imported, exported.as_bytes()))
            && export.revocations.covers(activation)
    };
    exporter.token.has_key(&activation.issuer)
        && (claims.issuer_account.is_empty() || claims.issuer_account == exporter.key.as_str())
        && claims.kind == import.kind.name()
        && subject::is_valid_filter(claims.subject.as_bytes())
        && subject::is_subset(imported, claims.subject.as_bytes())
        && !activation.has_expired(now)
        && !activation.is_premature(now)
        && !exporter.token.claims.exports.iter().any(is_revoked_by)
}

impl Converted {
    pub(super) fn new(token: Arc<AccountToken>) -> Self {
        let (claims, key) = (&token.token.claims, &token.key);
        let mut account = Account { jwt: Some(Arc::clone(&token)), ..Account::named(key.clone()) };
        let limit = |limit: i64| u64::try_from(limit).ok();
        account.limits.max_connections = limit(claims.limits.conn);
        account.limits.max_leafnodes = limit(claims.limits.leaf);
        account.limits.max_subscriptions = limit(claims.limits.subs);
        account.limits.max_payload = limit(claims.limits.payload);
        for (name, limits) in &claims.limits.tiered_limits {
            let replicas = name
                .strip_prefix('R')
                .and_then(|count| count.parse::<usize>().ok())
                .filter(|count| *count > 0);
            let replicas = keep(key, "tier", name, replicas.ok_or_else(|| "its name must be like R3".into()));
            account.tiers.extend(replicas.zip(stream_limits(limits)));
        }
        account.jetstream = if claims.limits.tiered_limits.is_empty() {
            stream_limits(&claims.limits.jetstream)
        } else {
            (!account.tiers.is_empty()).then(AccountLimits::default)
        };
        let sharing = &mut account.sharing;
        sharing.exports.extend(
            claims.exports.iter().filter_map(|claim| keep(key, "export", &claim.subject, export(key, claim))),
        );
        let mappings = claims.mappings.iter();
        sharing.mappings.extend(
            mappings.filter_map(|(source, to)| keep(key, "mapping", source, mapping(key, source, to))),
        );
        let mut activations = Vec::new();
        for claim in &claims.imports {
            let Some(import) = keep(key, "import", &claim.subject, import(key, claim)) else { continue };
            sharing.imports.push(import);
            let activation =
                (!claim.token.is_empty()).then(|| Token::decode(&claim.token).map_err(Fault::from));
            activations.push(activation.and_then(|decoded| keep(key, "activation", &claim.subject, decoded)));
        }
        Self { token, account, activations }
    }

    /// The accounts that it imports from.
    pub(super) fn exporters(&self) -> impl Iterator<Item = &AccountName> {
        self.account.sharing.imports.iter().map(|import| &import.account)
    }
}

fn keep<T>(account: &AccountName, part: &str, name: &str, converted: Result<T, Fault>) -> Option<T> {
    converted
        .inspect_err(|fault| tracing::warn!("account {account}: ignoring the {part} {name:?}: {fault}"))
        .ok()
}

/// `None` if they allow no storage.
fn stream_limits(limits: &StreamLimits) -> Option<AccountLimits> {
    // A JWT omits a limit of 0, and clients expect -1 for these.
    let or_unlimited = |limit: i64| if limit > 0 { limit } else { -1 };
    (limits.mem_storage != 0 || limits.disk_storage != 0).then_some(AccountLimits {
        max_memory: limits.mem_storage,
        max_storage: limits.disk_storage,
        max_streams: limits.streams,
        max_consumers: limits.consumer,
        max_ack_pending: or_unlimited(limits.max_ack_pending),
        memory_max_stream_bytes: or_unlimited(limits.mem_max_stream_bytes),
        storage_max_stream_bytes: or_unlimited(limits.disk_max_stream_bytes),
        max_bytes_required: limits.max_bytes_required,
    })
}

fn kind(name: &str) -> Result<Kind, Fault> {
    let kind = [Kind::Stream, Kind::Service].into_iter().find(|kind| kind.name() == name);
    Ok(kind.ok_or("its type must be stream or service")?)
}

fn export(account: &AccountName, claim: &ExportClaim) -> Result<Export, Fault> {
    let subject = AccountHashes::of(account.as_str()).expand(&claim.subject)?;
    let mut export = Export::public(kind(&claim.kind)?, Filter::parse(&subject)?);
    if claim.account_token_position > 0 {
        export.access = Access::AccountToken(claim.account_token_position);
    } else if claim.token_req {
        export.access = Access::Activation;
    }
    if !claim.response_type.is_empty() {
        export.response_type = ResponseType::parse(&claim.response_type).ok_or("unknown response_type")?;
    }
    if claim.response_threshold > 0 {
        export.response_threshold = Duration::from_nanos(claim.response_threshold);
    }
    if let Some(latency) = &claim.service_latency {
        let sampling = match latency.sampling.as_u64().map(u8::try_from) {
            Some(Ok(percent @ 1..=100)) => Sampling::Percent(percent),
            None | Some(Ok(0)) => Sampling::Headers,
            Some(_) => return Err("sampling must be from 1 to 100, or headers".into()),
        };
        export.latency = Some(Latency { sampling, results: Subject::parse(&latency.results)? });
    }
    Ok(export)
}

fn import(importer: &AccountName, claim: &ImportClaim) -> Result<Import, Fault> {
    let kind = kind(&claim.kind)?;
    let hashes = AccountHashes { exporter: Some(&claim.account), ..AccountHashes::of(importer.as_str()) };
    let (subject, to) = (|| hashes.expand(&claim.subject), || hashes.expand(&claim.to));
    let local = hashes.expand_destination(&claim.local_subject)?;
    let subjects = match kind {
        Kind::Stream if local.is_empty() => Renaming::prefixed(&subject()?, &to()?),
        Kind::Stream => Renaming::new(&subject()?, &local),
        Kind::Service if local.is_empty() && !claim.to.is_empty() => {
            Renaming::service(&to()?, &hashes.expand_destination(&claim.subject)?)
        }
        Kind::Service => Renaming::service(&subject()?, &local),
    };
    if !jwt::KeyKind::Account.is_key(&claim.account) {
        return Err("its account is not a public key".into());
    }
    Ok(Import { share: claim.share, ..Import::new(kind, AccountName::parse(&claim.account)?, subjects?) })
}

fn mapping(account: &AccountName, source: &str, claims: &[MappingClaim]) -> Result<Mapping, Fault> {
    let destination = |claim: &MappingClaim| Destination {
        subject: claim.subject.clone(),
        weight: if claim.weight == 0 { 100 } else { claim.weight },
        cluster: Some(claim.cluster.clone()).filter(|cluster| !cluster.is_empty()),
    };
    Ok(Mapping::of_account(account.as_str(), source, claims.iter().map(destination).collect())?)
}
