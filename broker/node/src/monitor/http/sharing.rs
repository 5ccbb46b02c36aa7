//! The exports, imports and mappings of an account in `/accountz`.

use levee_config::Config;
use levee_config::sharing::{self, Access, Export, Kind, Latency, Mapping, ResolvedImport, Sampling};
use levee_protocol::ids::AccountName;
use serde_json::{Map, Value, json};

/// Adds `exports`, `imports` and `mappings` to an account's details, unless they are empty.
pub(super) fn describe(detail: &mut Value, config: &Config, name: &AccountName) {
    let own = config.accounts.iter().find(|account| account.name == *name).map(|account| &account.sharing);
    let exports: Vec<Value> = own.iter().flat_map(|own| &own.exports).map(export).collect();
    let resolved = sharing::resolve(config.accounts.iter().map(|account| (&account.name, &account.sharing)));
    let imports: Vec<Value> =
        resolved.iter().filter(|resolved| resolved.importer == name).map(import).collect();
    for (field, list) in [("exports", exports), ("imports", imports)] {
        if !list.is_empty() {
            detail[field] = list.into();
        }
    }
    let global = config.mappings.iter().filter(|_| *name == AccountName::global());
    let mappings: Map<_, _> = own.iter().flat_map(|own| &own.mappings).chain(global).map(mapping).collect();
    if !mappings.is_empty() {
        detail["mappings"] = mappings.into();
    }
}

fn export(export: &Export) -> Value {
    let mut shown = json!({ "subject": export.subject.as_str(), "type": export.kind.name() });
    match &export.access {
        Access::Public => {}
        Access::Accounts(accounts) => shown["approved_accounts"] = json!(accounts),
        Access::AccountToken(position) => shown["account_token_position"] = json!(position),
        Access::Activation => shown["token_req"] = json!(true),
    }
    if export.kind == Kind::Service {
        shown["response_type"] = json!(export.response_type.name());
    }
    if let Some(sampled) = &export.latency {
        shown["service_latency"] = latency(sampled);
    }
    shown
}

fn import(ResolvedImport { import, export, .. }: &ResolvedImport<'_>) -> Value {
    let local = import.subjects.local().as_str();
    let mut shown = json!({
        "subject": import.subjects.exported().as_str(),
        "account": import.account,
        "local_subject": local,
        "type": import.kind.name(),
        "invalid": export.is_err(),
        "share": import.share,
        "tracking": false,
    });
    if import.kind == Kind::Service {
        shown["to"] = json!(local);
    }
    match export {
        Ok(Export { latency: Some(sampled), .. }) => shown["latency"] = latency(sampled),
        Ok(_) => {}
        Err(fault) => shown["error"] = json!(fault.to_string()),
    }
    shown
}

fn latency(latency: &Latency) -> Value {
    let sampling = match latency.sampling {
        Sampling::Percent(percent) => json!(percent),
        Sampling::Headers => json!("headers"),
    };
    json!({ "sampling": sampling, "results": latency.results.as_str() })
}

fn mapping(mapping: &Mapping) -> (String, Value) {
    let destinations = mapping.destinations().map(|destination| {
        let mut shown = json!({ "subject": destination.subject, "weight": destination.weight });
        if let Some(cluster) = &destination.cluster {
            shown["cluster"] = json!(cluster);
        }
        shown
    });
    (mapping.source().as_str().to_owned(), destinations.collect())
}
