//! Findings about a configuration that loads: its warnings, its files, and ports without authentication or TLS.

use levee_config::Config;

use super::{Finding, Verdict, access, files};

const CHECK: &str = "configuration";

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let valid = config
        .file
        .as_ref()
        .map_or_else(|| "no file; the defaults apply".to_owned(), |file| format!("{} is valid", file.path));
    let mut findings = vec![Verdict::Ok.of(CHECK, valid)];
    findings.extend(check_settings(config));
    // Only a warning, because a service manager may create the directories.
    findings.extend(files::faults(config).into_iter().map(|fault| Verdict::Warning.of(CHECK, fault)));
    findings
}

/// The findings that do not depend on this machine.
pub(super) fn check_settings(config: &Config) -> Vec<Finding> {
    let remarks = config.warnings.iter().chain(&config.notes);
    let mut findings: Vec<Finding> = remarks.map(|remark| Verdict::Warning.of(CHECK, remark)).collect();
    findings.extend(config.open_ports().into_iter().map(|detail| Verdict::Warning.of("security", detail)));
    findings.extend(config.console_login_refusal().map(|detail| Verdict::Warning.of("security", detail)));
    findings.extend(access::check(config));
    findings
}
