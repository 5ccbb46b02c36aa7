//! `levee check`.

use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::tools;
use serde_json::Value;
use tokio::process::Command;

use crate::command::{PROBLEMS, levee};

pub(crate) async fn check(dir: &Path, config: &str, code: i32) -> Result<Value> {
    std::fs::write(dir.join("levee.conf"), config)?;
    levee(dir, &["check", "-c", "levee.conf", "--json"]).await?.json(code)
}

pub(crate) fn expect(report: &Value, check: &str, result: &str, detail: &str) -> Result<()> {
    let matches = |found: &Value| {
        found["check"] == check
            && found["result"] == result
            && found["detail"].as_str().is_some_and(|text| text.contains(detail))
    };
    ensure!(
        report["checks"].as_array().into_iter().flatten().any(matches),
        "no {check}, {result}, {detail}: {report:#}"
    );
    Ok(())
}

#[tokio::test]
async fn a_usable_machine_passes_and_nothing_is_left_behind() -> Result<()> {
    let (dir, port) = (Dir::new("check")?, Port::take()?);
    let config = format!("listen: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"new/store\" }}", port.number());

    let report = check(dir.path(), &config, 0).await?;

    expect(&report, "configuration", "ok", "levee.conf is valid")?;
    expect(&report, "port", "ok", &format!("127.0.0.1:{} (clients) is free", port.number()))?;
    for measured in ["\"open files\"", "\"clock\"", "\"free space\"", "p99"] {
        ensure!(report.to_string().contains(measured), "{measured}: {report:#}");
    }
    ensure!(std::fs::read_dir(dir.path())?.count() == 1, "only the configuration file is there");
    Ok(())
}

#[tokio::test]
async fn what_would_prevent_the_start_fails_with_its_cause() -> Result<()> {
    let (dir, taken, twice) = (Dir::new("check")?, TcpListener::bind("127.0.0.1:0")?, Port::take()?);
    let (taken, twice) = (taken.local_addr()?, format!("127.0.0.1:{}", twice.number()));
    let config = format!(
        "listen: \"{taken}\"\nhttp: \"{twice}\"\nwebsocket {{ listen: \"{twice}\", no_tls: true }}\n\
         jetstream {{ store_dir: \"levee.conf/store\" }}"
    );

    let report = check(dir.path(), &config, PROBLEMS).await?;
    expect(&report, "port", "failed", &format!("{taken} (clients): Address already in use"))?;
    expect(&report, "port", "failed", &format!("{twice} (WebSocket): Address already in use"))?;
    expect(&report, "store", "failed", "can not write to levee.conf: Not a directory")?;

    let report = check(dir.path(), "port: -1\nbogus: 1", PROBLEMS).await?;
    expect(&report, "configuration", "failed", "levee.conf:2:1: unknown field \"bogus\"")
}

#[tokio::test]
async fn what_is_unfit_for_production_is_a_warning() -> Result<()> {
    let dir = Dir::new("check")?;
    levee(dir.path(), &["certs", "--days", "5"]).await?;
    let path = dir.path().join("levee.conf");
    let config = "server_name: n1\nport: -1\njetstream { store_dir: store, max_file: 1EB }\n\
                  tls { cert_file: certs/main/n1.pem, key_file: certs/main/n1.key }\n\
                  cluster { name: c, port: -1, routes: [\"nats://127.0.0.1:1\"] }";
    std::fs::write(&path, config)?;
    File::options().write(true).open(&path)?.set_modified(SystemTime::now() + Duration::from_secs(3600))?;

    let mut command = Command::new("prlimit");
    command.arg("--nofile=2048").arg(Program::subject()?.path()).args([
        "check",
        "-c",
        "levee.conf",
        "--json",
    ]);
    let report = serde_json::from_str(&tools::output(command.current_dir(dir.path())).await?)?;

    for (check, detail) in [
        ("security", "without credentials"),
        ("security", "can join the cluster"),
        ("certificate", "for clients: expires soon"),
        ("open files", "may have 2048 files open"),
        ("clock", "behind the modification time"),
        ("free space", "less than max_file"),
    ] {
        expect(&report, check, "warning", detail)?;
    }

    // The exit code depends on the free space of /dev/shm, which is small in many containers.
    std::fs::write(&path, "port: -1\njetstream { store_dir: /dev/shm/levee }")?;
    let output = levee(dir.path(), &["check", "-c", "levee.conf", "--json"]).await?;
    expect(&serde_json::from_str(&output.stdout)?, "store", "warning", "is on tmpfs")
}

#[tokio::test]
async fn a_permission_that_names_a_kafka_group_by_its_hash_is_refused() -> Result<()> {
    let (dir, hash) = (Dir::new("check")?, "0a".repeat(32));
    let of_empty_name = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    for (rule, is_refused) in [
        (format!("publish {{ deny: '$KAFKA.group.~{hash}' }}"), true),
        (format!("publish: '$KAFKA.transaction.shop.~{hash}.>'"), true),
        (format!("publish {{ deny: '$KAFKA.group.~{of_empty_name}' }}"), false),
        (format!("publish {{ deny: '$KAFKA.offset.~{hash}.>' }}"), false),
        (format!("subscribe {{ deny: '$KAFKA.group.~{hash}' }}"), false),
    ] {
        let config = format!(
            "port: -1\njetstream {{ store_dir: store }}\nlevee {{ kafka {{ listen: '127.0.0.1:0' }} }}\n\
             authorization {{ users [{{ user: a, password: p, permissions {{ {rule} }} }}] }}"
        );
        let report = check(dir.path(), &config, if is_refused { PROBLEMS } else { 0 }).await?;
        ensure!(report.to_string().contains("write the full name") == is_refused, "{rule}: {report:#}");
    }
    Ok(())
}

/// Fails unless the findings about access have these results, and begin with these texts.
async fn expect_access(dir: &Path, config: &str, expected: &[(&str, &str)]) -> Result<()> {
    let report = check(dir, &format!("port: -1\n{config}"), 0).await?;
    let all = report["checks"].as_array().into_iter().flatten();
    let found: Vec<&Value> = all.filter(|one| one["check"] == "access").collect();
    ensure!(found.len() == expected.len(), "{config}: {report:#}");
    for (one, (result, start)) in found.into_iter().zip(expected) {
        let begins = one["detail"].as_str().is_some_and(|detail| detail.starts_with(start));
        ensure!(one["result"] == *result && begins, "{config}: {one}");
    }
    Ok(())
}

#[tokio::test]
async fn a_port_that_only_the_certificates_of_the_client_port_close_is_named() -> Result<()> {
    let place = Dir::new("check")?;
    let dir = place.path();
    levee(dir, &["certs"]).await?;
    let tls = "tls { cert_file: certs/main/n1.pem, key_file: certs/main/n1.key, ca_file: certs/ca.pem, verify: true }";
    let users = format!("{tls}\nauthorization {{ users [{{ user: a, password: p }}] }}");
    let leaves = |own: &str| format!("leafnodes {{ host: 127.0.0.1, port: -1, {own} }}");
    let websocket = |own: &str| format!("websocket {{ host: 127.0.0.1, port: -1, no_tls: true, {own} }}");

    let no_users = format!("{tls}\n{}", leaves(""));
    expect_access(dir, &no_users, &[("warning", "leafnodes (127.0.0.1:0) admits no client")]).await?;
    let guest = format!("{users}\nno_auth_user: a\n{}", websocket(""));
    expect_access(dir, &guest, &[("ok", "websocket (127.0.0.1:0) refuses anonymous clients")]).await?;

    for unaffected in [
        leaves(""),
        format!("{tls}\n{}", leaves(tls)),
        format!("{tls}\n{}", leaves("authorization { user: b, password: own }")),
        format!("{users}\n{}", websocket("")),
        format!("{users}\n{}", websocket("no_auth_user: a")),
    ] {
        expect_access(dir, &unaffected, &[]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_cluster_that_no_user_can_operate_is_a_warning() -> Result<()> {
    let dir = Dir::new("check")?;
    let config = |other: &str| {
        format!(
            "jetstream {{ store_dir: store }}\n\
             authorization {{ users [{{ user: a, password: p, permissions {{ publish: '>' }} }}, {other}] }}"
        )
    };

    for other in ["", "{ user: b, password: p, allowed_connection_types: [MQTT] }"] {
        expect_access(dir.path(), &config(other), &[("warning", "no user can operate")]).await?;
    }
    expect_access(dir.path(), &config("{ user: b, password: p }"), &[]).await?;
    let system = "accounts { OPS { users [{ user: b, password: p }] } }\nsystem_account: OPS";
    expect_access(dir.path(), &format!("{}\n{system}", config("")), &[]).await
}

#[tokio::test]
async fn a_deny_entry_with_the_own_domain_is_shown_with_what_it_also_denies() -> Result<()> {
    let dir = Dir::new("check")?;
    let config = "jetstream { store_dir: store, domain: hub }\n\
                  authorization { users [{ user: a, password: p }, { user: b, password: p, permissions { publish {\n\
                  deny: ['$JS.hub.API.STREAM.DELETE.>', '$JS.edge.API.>', '$JS.API.STREAM.PURGE.>'] } } }] }";

    let detail = "the deny entry $JS.hub.API.STREAM.DELETE.> also denies $JS.API.STREAM.DELETE.>,";
    expect_access(dir.path(), config, &[("ok", detail)]).await
}

#[tokio::test]
async fn a_console_that_shows_no_messages_to_guests_is_named_with_its_setting() -> Result<()> {
    let dir = Dir::new("check")?;
    let (http, users) = ("http_port: -1", "authorization { users [{ user: a, password: p }] }");

    for config in [http.to_owned(), format!("{http}\n{users}\nno_auth_user: a")] {
        expect_access(dir.path(), &config, &[("ok", "the console shows no messages")]).await?;
    }
    for other in [users, "levee { console: read_only }", "levee { console: off }"] {
        expect_access(dir.path(), &format!("{http}\n{other}"), &[]).await?;
    }
    Ok(())
}
