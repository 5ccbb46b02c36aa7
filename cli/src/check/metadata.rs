//! Whether the configuration suits what the store has: the accounts of its streams, and the sinks of its triggers.

use levee_config::Config;
use levee_gateway::{GatewayBlock, forbidden_sinks};

use super::{Finding, Verdict};
use crate::table::printable;

/// Has no findings before the first start.
pub(super) fn check(config: &Config) -> Vec<Finding> {
    let Some(jetstream) = &config.jetstream else { return Vec::new() };
    let dir = jetstream.data_dir();
    if !levee_offline::is_store(&dir) {
        return Vec::new();
    }
    let meta = match levee_offline::metadata(&dir, jetstream.encryption.as_ref()) {
        Ok(meta) => meta,
        Err(error) => {
            return vec![
                Verdict::Warning.of("store", format!("cannot read its streams and triggers: {error}")),
            ];
        }
    };
    let mut findings = Vec::new();
    if let Err(refusal) = levee_node::check_accounts(&meta, None, config) {
        findings.extend(refusal.lines().map(|line| Verdict::Failed.of("accounts", printable(line))));
    }
    if let Some(gateway) = config.frontend::<GatewayBlock>() {
        let parts =
            meta.resources().map(|one| (one.account.as_str(), one.path.as_slice(), one.body.as_str()));
        findings.extend(sinks(&forbidden_sinks(gateway, parts)));
    }
    findings
}

fn sinks(forbidden: &[String]) -> Vec<Finding> {
    const CHECK: &str = "sinks";
    if forbidden.is_empty() {
        return vec![Verdict::Ok.of(CHECK, "no stored trigger has a forbidden address")];
    }
    forbidden.iter().map(|detail| Verdict::Failed.of(CHECK, printable(detail))).collect()
}
