//! The exports, imports and mappings of an account in `/accountz`.

use levee_config::Config;
use levee_config::sharing::{self, Access, Export, Kind, Latency, Mapping, ResolvedImport, Sampling};
use levee_protocol::ids::AccountName;
use levee_reports::accountz;

/// An account that has only its exports, imports and mappings.
pub(super) fn describe(config: &Config, name: &AccountName) -> accountz::Account {
    let own = config.accounts.iter().find(|account| account.name == *name).map(|account| &account.sharing);
    let resolved = sharing::resolve(config.accounts.iter().map(|account| (&account.name, &account.sharing)));
    let global = config.mappings.iter().filter(|_| *name == AccountName::global());
    accountz::Account {
        exports: own.iter().flat_map(|own| &own.exports).map(export).collect(),
        imports: resolved.iter().filter(|resolved| resolved.importer == name).map(import).collect(),
        mappings: own.iter().flat_map(|own| &own.mappings).chain(global).map(mapping).collect(),
        ..accountz::Account::default()
    }
}

fn export(export: &Export) -> accountz::Export {
    let mut report = accountz::Export {
        subject: export.subject.as_str().to_owned(),
        kind: export.kind.name().to_owned(),
        response_type: (export.kind == Kind::Service).then(|| export.response_type.name().to_owned()),
        service_latency: export.latency.as_ref().map(latency),
        ..accountz::Export::default()
    };
    match &export.access {
        Access::Public => {}
        Access::Accounts(accounts) => {
            report.approved_accounts = Some(accounts.iter().map(ToString::to_string).collect());
        }
        Access::AccountToken(position) => report.account_token_position = Some(*position),
        Access::Activation => report.token_req = true,
    }
    report
}

fn import(ResolvedImport { import, export, .. }: &ResolvedImport<'_>) -> accountz::Import {
    let local = import.subjects.local().as_str();
    accountz::Import {
        subject: import.subjects.exported().as_str().to_owned(),
        account: import.account.to_string(),
        local_subject: local.to_owned(),
        kind: import.kind.name().to_owned(),
        invalid: export.is_err(),
        share: import.share,
        tracking: false,
        to: (import.kind == Kind::Service).then(|| local.to_owned()),
        latency: export.as_ref().ok().and_then(|export| export.latency.as_ref()).map(latency),
        error: export.as_ref().err().map(ToString::to_string),
    }
}

fn latency(latency: &Latency) -> accountz::Latency {
    let sampling = match latency.sampling {
        Sampling::Percent(percent) => accountz::Sampling::Percent(percent),
        Sampling::Headers => accountz::Sampling::Headers,
    };
    accountz::Latency { sampling, results: latency.results.as_str().to_owned() }
}

fn mapping(mapping: &Mapping) -> (String, Vec<accountz::Destination>) {
    let destinations = mapping.destinations().map(|destination| accountz::Destination {
        subject: destination.subject.clone(),
        weight: destination.weight,
        cluster: destination.cluster.clone(),
    });
    (mapping.source().as_str().to_owned(), destinations.collect())
}
