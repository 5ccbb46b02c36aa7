//! Whom a valid configuration keeps out, where its text does not show it. What may be intended is no warning.

use levee_config::account::Accounts;
use levee_config::{Authorization, Config, Login};
use levee_protocol::ids::AccountName;

use super::{Finding, Verdict};

const CHECK: &str = "access";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let mut findings = closed_ports(config);
    findings.extend(missing_operator(config));
    findings
}

fn closed_ports(config: &Config) -> Vec<Finding> {
    const CAUSE: &str = "because the client port requires certificates";
    let has_users = config.has_credentials() || config.operator.is_some();
    let findings = config.ports_closed_by_certificates().into_iter().map(|(key, listen)| {
        if has_users {
            Verdict::Ok.of(CHECK, format!("{key} ({listen}) refuses anonymous clients, {CAUSE}"))
        } else {
            let detail = format!(
                "{key} ({listen}) admits no client, {CAUSE} and there are no users: add users, or give its block `tls` with `verify`"
            );
            Verdict::Warning.of(CHECK, detail)
        }
    });
    findings.collect()
}

/// Without accounts, the users without permissions operate the cluster.
fn missing_operator(config: &Config) -> Option<Finding> {
    const DETAIL: &str =
        "no user can operate or back up the cluster: add a user without `permissions`, or a system account";
    let Authorization::Users(users) = &config.authorization else { return None };
    let websocket = config.websocket.as_ref();
    let is_operator = |user: &Login| {
        let types = user.connection_types;
        user.permissions.is_none() && (types.standard || (types.websocket && websocket.is_some()))
    };
    let may_have_others = config.auth_callout.is_some()
        || websocket.is_some_and(|port| port.authorization != Authorization::Open);
    let is_missing = config.jetstream.is_some()
        && Accounts::of(config).operator() == AccountName::global()
        && !(users.is_empty() || may_have_others || users.iter().any(is_operator));
    is_missing.then(|| Verdict::Warning.of(CHECK, DETAIL))
}
