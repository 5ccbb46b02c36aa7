//! `levee config check`: what can be known about the servers' files before they are copied.

use std::collections::BTreeMap;
use std::process::ExitCode;

use levee_auth::users::Secret;
use levee_config::Config;
use serde_json::json;

use super::directory::{ACCOUNTS, CONFIGURATION, ClusterDir, Member};
use super::load::{self, Loaded, ServerFiles};
use super::{contexts, steps};
use crate::check::{self, Finding, Verdict};
use crate::exit::Exit;
use crate::table::{self, print, print_json};

const FILES: &str = "configuration";

/// The servers that each finding concerns, in the order of the first.
#[derive(Default)]
struct Report<'a>(Vec<(Finding, Vec<&'a str>)>);

pub(super) fn run(dir: &ClusterDir, json: bool) -> anyhow::Result<ExitCode> {
    let mut report = Report::default();
    match dir.common_accounts() {
        Ok(_) => check_all(dir, &mut report),
        Err(error) => report.add(None, Verdict::Failed.of("accounts", crate::describe(&error))),
    }
    let result = report.0.iter().map(|(finding, _)| finding.result).max().unwrap_or(Verdict::Ok);
    if json {
        let checks = report.0.into_iter().map(|(Finding { check, result, detail }, servers)| {
            json!({"check": check, "result": result, "servers": servers, "detail": detail})
        });
        print_json(&json!({"result": result, "checks": Vec::from_iter(checks)}))?;
    } else {
        let rows = report.0.into_iter().map(|(Finding { check, result, detail }, servers)| {
            [check.to_owned(), result.label().to_owned(), servers.join(","), detail]
        });
        print(&table::render(["CHECK", "RESULT", "SERVERS", "DETAIL"], rows));
        if result != Verdict::Failed {
            print(&format!("\n{}", steps::all(dir, None)));
        }
    }
    Ok(Exit::problem_if(result == Verdict::Failed))
}

fn check_all<'a>(dir: &'a ClusterDir, report: &mut Report<'a>) {
    let relink = format!("run `levee config relink{}`", steps::dir_flag(dir.root()));
    for server in dir.unlinked() {
        let detail = format!("{ACCOUNTS} is no link to the common file, so an edit can miss it; {relink}");
        report.add(Some(server), Verdict::Warning.of("accounts", detail));
    }
    let common = load::accounts(dir);
    let valid: Vec<(&Member, Box<Config>)> = dir
        .servers
        .iter()
        .filter_map(|server| Some((server, check_server(dir, server, common.as_ref().ok(), report)?)))
        .collect();
    compare(&valid, report);
    match common {
        Ok(common) => check_contexts(dir, &common, &relink, report),
        // The servers' own findings have the same cause.
        Err(_) if report.0.iter().any(|(finding, _)| finding.result == Verdict::Failed) => {}
        Err(error) => report.add(None, Verdict::Warning.of("accounts", format!("on its own: {error}"))),
    }
}

fn check_server<'a>(
    dir: &ClusterDir,
    server: &'a Member,
    common: Option<&Config>,
    report: &mut Report<'a>,
) -> Option<Box<Config>> {
    let (files, mut add) = (ServerFiles::new(dir, server), |finding| report.add(Some(server), finding));
    steps::obstacles(server).for_each(|obstacle| add(Verdict::Warning.of(FILES, obstacle)));
    let config = match files.configuration() {
        Loaded::Valid(config) => config,
        Loaded::Unknown(reason) => {
            add(Verdict::Warning.of(FILES, reason));
            return None;
        }
        Loaded::Invalid(error) => {
            error.to_string().lines().for_each(|line| add(Verdict::Failed.of(FILES, line)));
            return None;
        }
    };
    add(Verdict::Ok.of(FILES, format!("{CONFIGURATION} is valid")));
    let mut findings = check::of_files(&config, &files);
    findings.extend(files.unset_variables().map(|unset| Verdict::Warning.of(FILES, unset)));
    let other_users = common.and_then(|common| load::check_users(&config, common, server).err());
    findings.extend(other_users.map(|error| Verdict::Failed.of("accounts", error.to_string())));
    findings.into_iter().for_each(add);
    Some(config)
}

/// Finds the servers whose shared settings are not those of the first server that has them.
fn compare<'a>(valid: &[(&'a Member, Box<Config>)], report: &mut Report<'a>) {
    let Some((first, model)) = valid.first() else { return };
    let mut seen = BTreeMap::new();
    for (server, config) in valid {
        if config.cluster_name() != model.cluster_name() {
            let detail = format!("`cluster.name` differs from that of {}", first.name);
            report.add(Some(server), Verdict::Failed.of("cluster", detail));
        }
        for (setting, value) in config.shared_settings() {
            let (owner, expected) = *seen.entry(setting.clone()).or_insert((&server.name, value));
            if value != expected {
                let detail = format!("differs from {owner} in {setting}, which all servers must share");
                report.add(Some(server), Verdict::Warning.of("cluster", detail));
            }
        }
    }
}

fn check_contexts(dir: &ClusterDir, common: &Config, relink: &str, report: &mut Report<'_>) {
    for error in contexts::unreadable(dir) {
        report.add(None, Verdict::Warning.of("context", crate::describe(&error)));
    }
    let authority = dir.root().join(contexts::AUTHORITY).canonicalize().ok();
    for (path, context) in contexts::all(dir) {
        let mut warn = |detail: String| {
            report.add(None, Verdict::Warning.of("context", format!("{} {detail}", path.display())));
        };
        if let Some(ca) = context["ca"].as_str().filter(|ca| contexts::is_authority_of_init(ca))
            && std::fs::canonicalize(ca).ok() != authority
        {
            warn(format!("names the CA at {ca}; {relink}"));
        }
        let Some((user, password)) = context["user"].as_str().zip(context["password"].as_str()) else {
            continue;
        };
        let is_accepted =
            common.logins().any(|(login, _)| login.user == user && Secret::new(&login.password).is(password));
        if !user.is_empty() && !is_accepted {
            warn(format!("has a login that {ACCOUNTS} does not accept"));
        }
    }
}

impl<'a> Report<'a> {
    fn add(&mut self, server: Option<&'a Member>, finding: Finding) {
        let name = server.map(|server| server.name.as_str());
        match self.0.iter_mut().find(|(known, _)| known.detail == finding.detail) {
            Some((_, servers)) => servers.extend(name.filter(|name| !servers.contains(name))),
            None => self.0.push((finding, Vec::from_iter(name))),
        }
    }
}
