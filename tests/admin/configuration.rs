//! A configuration that does not do what its author expects: `levee reload`, `levee check` and the server's problems.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::wait::{PATIENCE, wait_until};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};

use crate::check::{check, expect};
use crate::command::{PROBLEMS, levee};
use crate::package::in_repository;

const TLS: &str = "tls { cert_file: certs/main/n1.pem, key_file: certs/main/n1.key }";
const USER: &str = "authorization { users [{ user: a, password: secret }] }";

#[tokio::test]
async fn a_reload_fails_with_its_cause_and_the_problem_quotes_no_password() -> Result<()> {
    // The command has another value of this variable than the server.
    let extra = "ping_max: 2\nserver_metadata { a: b }".to_owned();
    let mut cluster = Cluster::with(Setup { started: 0, extra, ..Setup::default() }).await?;
    cluster.start_with(0, &[("XDG_CONFIG_HOME", "old")])?;
    let node = cluster.node(0);
    node.logs("the start", PATIENCE, "Server is ready").await?;
    let pid = node.pid().context("it runs")?.to_string();
    // systemd stops at the first command that fails, so that one must reach the server.
    let unit = std::fs::read_to_string(in_repository("deploy/debian/levee.service"))?;
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecReload=/usr/bin/levee "));
    let command = command.context("ExecReload")?.replace("${MAINPID}", &pid);
    let arguments: Vec<&str> = command.split(' ').collect();
    let reload = async |old: &str, new: &str| {
        cluster.reword(0, &[(old, new)])?;
        levee(cluster.dir(), &arguments).await
    };

    reload("ping_max: 2", "http_base_path: x").await?.refused("not supported for HTTPBasePath")?;
    reload("http_base_path: x", "authorization { token: $ecret }").await?.refused("'ecret'")?;
    let problems = node.monitoring("/problemz").await?.to_string();
    ensure!(problems.contains("reload_failed") && !problems.contains("ecret"), "{problems}");

    ensure!(reload("authorization { token: $ecret }", "ping_max: 3").await?.stdout == "Reloaded.\n");
    ensure!(!node.monitoring("/problemz").await?.to_string().contains("reload_failed"));

    reload("ping_max: 3", "ping_mxa: 3").await?.refused("ping_mxa")?;
    ensure!(node.monitoring("/problemz").await?.to_string().contains("ping_mxa"));
    reload("ping_mxa: 3", "ping_max: 3").await?;

    let repeated = reload("ping_max: 3", "mappings { a: b }\nmappings { c: d }").await?;
    repeated.ended(0, "warning: ")?;
    ensure!(repeated.stderr.contains("mappings replaces the block"), "{repeated:?}");
    reload("mappings { a: b }\n", "").await?;

    let is_listed = async || {
        anyhow::Ok(
            node.monitoring("/problemz").await?.to_string().contains("kept the old value of XDG_CONFIG_HOME"),
        )
    };
    reload("a: b", "a: $XDG_CONFIG_HOME").await?.ended(PROBLEMS, "keeps the old value of XDG_CONFIG_HOME")?;
    wait_until("the variable is listed", PATIENCE, async || Ok(is_listed().await?.then_some(()))).await?;
    // A signal does not bring the new value either.
    cluster.reload(0, &[], "Reloaded server configuration").await?;
    ensure!(is_listed().await?);

    ensure!(reload("a: $XDG_CONFIG_HOME", "a: b").await?.code == 0 && !is_listed().await?);
    Ok(())
}

#[tokio::test]
async fn a_reload_does_not_end_a_process_that_is_no_server() -> Result<()> {
    let dir = Dir::new("reload")?;
    let mut other = tokio::process::Command::new("sleep").arg("600").kill_on_drop(true).spawn()?;
    let pid = other.id().context("it runs")?.to_string();

    levee(dir.path(), &["reload", &pid]).await?.refused("not a running server")?;

    ensure!(other.try_wait()?.is_none());
    Ok(())
}

/// The ports that `levee check` refuses, and its advice for the last of them.
async fn refused_ports(dir: &Path, config: &str, code: i32) -> Result<(String, String)> {
    let report = check(dir, &format!("port: -1\njetstream: disabled\n{config}"), code).await?;
    let failed = report["checks"].as_array().into_iter().flatten().filter(|one| one["result"] == "failed");
    let details: Vec<&str> = failed.filter_map(|one| one["detail"].as_str()).collect();
    let ports: Vec<&str> = details.iter().filter_map(|detail| Some(detail.split_once(" (")?.0)).collect();
    let mark = details.last().and_then(|detail| detail.split_once("write: ")).unwrap_or_default().1;
    Ok((ports.join(", "), mark.to_owned()))
}

#[tokio::test]
async fn a_port_that_undoes_the_protection_of_the_client_port_is_refused() -> Result<()> {
    let dir = Dir::new("check")?;
    levee(dir.path(), &["certs"]).await?;
    let plain = "websocket { port: -1, no_tls: true }";
    let restricted = USER.replace("secret", "secret, allowed_connection_types: [STANDARD]");
    let verifying = TLS.replace(" }", ", ca_file: certs/ca.pem, verify: true }");
    let encrypted = format!("leafnodes {{ port: -1, {TLS} }}");
    let (cluster, gateway) = ("cluster { port: -1 }", "gateway { name: a, port: -1 }");

    for (lines, ports) in [
        ([TLS, USER, plain, "leafnodes { port: -1 }\nhttp_port: -1"], "websocket, leafnodes"),
        ([TLS, "authorization { token: secret }", plain, ""], "websocket"),
        ([TLS, USER, "allow_non_tls: true", ""], ""),
        (["", USER, plain, encrypted.as_str()], ""),
        ([TLS, "", plain, cluster], ""),
        ([TLS, restricted.as_str(), plain, ""], ""),
        ([TLS, USER, "leafnodes { host: 127.0.0.1, port: -1 }", ""], ""),
        ([TLS, USER, "leafnodes { port: -1, authorization { user: b, password: own } }", ""], ""),
        ([USER, "no_auth_user: a", cluster, gateway], "cluster, gateway"),
        ([verifying.as_str(), "", cluster, ""], "cluster"),
        ([USER, "cluster { port: -1, authorization { user: node } }", "", ""], "cluster"),
        ([USER, "cluster { port: -1, authorization { user: node, password: own } }", "", ""], ""),
        ([USER, "cluster { host: 127.0.0.1, port: -1 }", "", ""], ""),
    ] {
        let code = if ports.is_empty() { 0 } else { PROBLEMS };
        let (found, _) = refused_ports(dir.path(), &lines.join("\n"), code).await?;
        ensure!(found == ports, "{lines:?}: {found}");
    }

    // Each printed line removes one refusal, and keeps the earlier marks.
    let config = |mark: &str| format!("{TLS}\n{USER}\n{plain}\n{cluster}\nhttp_port: -1\n{mark}");
    let (_, mark) = refused_ports(dir.path(), &config(""), PROBLEMS).await?;
    let (left, mark) = refused_ports(dir.path(), &config(&mark), PROBLEMS).await?;
    assert_eq!(
        (left.as_str(), mark.as_str()),
        ("cluster", "levee { unencrypted_ports: [websocket, cluster] }")
    );
    levee(dir.path(), &["serve", "-t", "-c", "levee.conf"]).await?.refused(&mark)?;
    let report = check(dir.path(), &format!("port: -1\n{}", config(&mark)), 0).await?;
    expect(&report, "security", "warning", "the console takes no logins")
}

#[tokio::test]
async fn check_finds_certificates_that_peers_will_refuse_and_files_that_a_start_needs() -> Result<()> {
    let dir = Dir::new("check")?;
    levee(dir.path(), &["certs"]).await?;
    for (name, year) in [("foreign", 2000), ("early", 2200)] {
        let (key, mut own) = (KeyPair::generate()?, CertificateParams::new(["localhost".to_owned()])?);
        own.not_before = date_time_ymd(year, 1, 1);
        own.extended_key_usages.extend((name == "early").then_some(ExtendedKeyUsagePurpose::ServerAuth));
        std::fs::write(dir.path().join(format!("{name}.pem")), own.self_signed(&key)?.pem())?;
        std::fs::write(dir.path().join(format!("{name}.key")), key.serialize_pem())?;
    }

    for (files, detail) in [
        ("certs/main/n2", "can not act as server \"n1\""),
        ("foreign", "signed by no authority"),
        ("early", "not valid yet"),
        ("early", "lacks the extended key usage clientAuth"),
    ] {
        let config = format!(
            "server_name: n1\nport: -1\njetstream: disabled\nlog_file: gone/log\n\
             cluster {{ port: -1, tls {{ cert_file: {files}.pem, key_file: {files}.key, ca_file: certs/ca.pem }} }}"
        );
        let report = check(dir.path(), &config, 0).await?;
        expect(&report, "certificate", "warning", detail)?;
        expect(&report, "configuration", "warning", "log_file gone/log can not be written")?;
    }
    Ok(())
}
