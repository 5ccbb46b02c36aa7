//! Whom a valid configuration keeps out, where its text does not show it. What may be intended is no warning.

use std::collections::BTreeSet;

use levee_config::account::Accounts;
use levee_config::{Authorization, Config, Login};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::PublishGrant;
use levee_protocol::subject::Filter;

use super::{Finding, Verdict};

const CHECK: &str = "access";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let mut findings = closed_ports(config);
    findings.extend(missing_operator(config));
    findings.extend(denials_in_own_domain(config));
    if config.withholds_local_console() {
        let detail = "the console shows no messages without a login. To show them to browsers on this machine, write: \
                      levee { console: read_only }";
        findings.push(Verdict::Ok.of(CHECK, detail));
    }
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
    const DETAIL: &str = "no user can operate the cluster or back up all of it: add a user without `permissions`, or a system account";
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

/// A finding for each deny entry that denies more than it says, however many users have it.
fn denials_in_own_domain(config: &Config) -> Vec<Finding> {
    let Some(domain) = config.jetstream_domain() else { return Vec::new() };
    let grants = config.logins().filter_map(|(login, _)| login.permissions.as_ref());
    let mut details = BTreeSet::new();
    for entry in grants.flat_map(|grant| &grant.publish.deny) {
        let mut alone = PublishGrant { allow: Vec::new(), deny: vec![entry.clone()] };
        alone.deny_without_domain(domain);
        let implied: Vec<&str> = alone.deny.iter().skip(1).map(Filter::as_str).collect();
        if !implied.is_empty() {
            details.insert(format!(
                "the deny entry {} also denies {}, because {domain} is this server's domain",
                entry.as_str(),
                implied.join(", ")
            ));
        }
    }
    details.into_iter().map(|detail| Verdict::Ok.of(CHECK, detail)).collect()
}
