//! Whom a valid configuration keeps out, where its text does not show it. What may be intended is no warning.

use levee_config::Config;

use super::{Finding, Verdict};

const CHECK: &str = "access";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    closed_ports(config)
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
