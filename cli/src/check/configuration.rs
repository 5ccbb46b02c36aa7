//! Findings about a configuration that loads: its warnings, and ports without authentication.

use levee_broker::config::Config;
use levee_broker::node::unmigrated_streams;

use super::{Finding, Verdict, is_loopback};

const CHECK: &str = "configuration";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let valid = config
        .file
        .as_ref()
        .map_or_else(|| "no file; the defaults apply".to_owned(), |file| format!("{} is valid", file.path));
    let mut findings = vec![Verdict::Ok.of(CHECK, valid)];
    let remarks = config.warnings.iter().chain(&config.notes).cloned().chain(unmigrated_streams(config));
    findings.extend(remarks.map(|remark| Verdict::Warning.of(CHECK, remark)));
    findings.extend(open_ports(config).into_iter().map(|detail| Verdict::Warning.of("security", detail)));
    findings
}

fn open_ports(config: &Config) -> Vec<String> {
    let mut details = Vec::new();
    let verifies_clients = config.tls.as_ref().is_some_and(|tls| tls.verify) && !config.allow_non_tls;
    let admits_anyone =
        !config.has_credentials() || config.lets_strangers_in() || config.no_auth_user.is_some();
    if admits_anyone && config.operator.is_none() && !verifies_clients && !is_loopback(&config.listen.host) {
        details.push(format!("clients can connect to {} without credentials", config.listen));
    }
    if let Some(cluster) = &config.cluster
        && cluster.tls.is_none()
        && cluster.authorization.is_none()
        && !is_loopback(&cluster.listen.host)
    {
        details
            .push(format!("any host that reaches {} can join the cluster: set cluster.tls", cluster.listen));
    }
    details
}
