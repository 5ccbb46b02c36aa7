//! TLS between the servers of a cluster: which certificates admit a server, and what both sides log about the
//! others.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::Config;
use futures::future::select_all;
use levee_tests::client::{lead, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::certs::certs;
use crate::moving::is_levee;

/// The keys of a `tls` block for the files `dir/certs/NAME.pem` and `.key`. The timeout allows for a busy
/// machine.
pub(crate) fn files(dir: &Path, name: &str) -> String {
    let dir = dir.join("certs");
    let dir = dir.display();
    format!(
        r#"cert_file: "{dir}/{name}.pem", key_file: "{dir}/{name}.key", ca_file: "{dir}/ca.pem", timeout: 120"#
    )
}

pub(crate) fn add_tls(cluster: &Cluster, node: usize, keys: &str) -> Result<()> {
    cluster.reword(node, &[("cluster {", &format!("cluster {{\n  tls {{ {keys} }}"))])
}

async fn stopped_cluster(nodes: usize) -> Result<Cluster> {
    Cluster::with(Setup { nodes, started: 0, ..Setup::default() }).await
}

/// A certificate with nothing but a host name, as made for nats-server, signed by the authority in
/// `dir/certs`.
fn issue(dir: &Path, name: &str, host: &str, last_year: i32) -> Result<()> {
    let dir = dir.join("certs");
    let signer = KeyPair::from_pem(&std::fs::read_to_string(dir.join("ca.key"))?)?;
    let issuer = Issuer::from_ca_cert_pem(&std::fs::read_to_string(dir.join("ca.pem"))?, signer)?;
    let (mut params, key) = (CertificateParams::new([host.to_owned()])?, KeyPair::generate()?);
    params.not_after = date_time_ymd(last_year, 1, 1);
    std::fs::write(dir.join(format!("{name}.key")), key.serialize_pem())?;
    Ok(std::fs::write(dir.join(format!("{name}.pem")), params.signed_by(&key, &issuer)?.pem())?)
}

async fn logs(cluster: &Cluster, node: usize, pattern: &str) -> Result<()> {
    cluster.node(node).logs(&format!("node {node} logs {pattern}"), PATIENCE, pattern).await
}

async fn routes(cluster: &Cluster, node: usize) -> Result<u64> {
    cluster.node(node).monitoring("/routez").await?["num_routes"].as_u64().context("num_routes")
}

#[tokio::test]
async fn only_a_server_with_its_own_certificate_gets_the_stream() -> Result<()> {
    if !is_levee("certificates that name servers")? {
        return Ok(());
    }
    let mut cluster = stopped_cluster(3).await?;
    let dir = cluster.dir().to_owned();
    certs(&dir, "--site east --site west").await?;
    certs(&dir, "--site east --server n4").await?;
    certs(&dir, "--site east --dir certs/foreign").await?;
    issue(&dir, "expired", "127.0.0.1", 2001)?;
    for node in 0..3 {
        add_tls(&cluster, node, &files(&dir, &format!("east/n{}", node + 1)))?;
        let password = "cluster {\n  authorization { user: node, password: right-one }";
        cluster.reword(
            node,
            &[("cluster {", password), ("nats://", ["tls://", "nats-route://", "nats://"][node])],
        )?;
        cluster.start(node)?;
    }
    cluster.ready().await?;
    let client = cluster.client(0).await?;
    let config =
        Config { name: "S".into(), subjects: vec!["s.*".into()], num_replicas: 3, ..Default::default() };
    jetstream::new(client.clone()).create_stream(config).await?;
    fill(&client, "s.early", 10).await?;
    replicas_current(&client, "S", 3).await?;
    lead(&client, "S", "n1").await?;
    cluster.kill(2)?;
    fill(&client, "s.late", 5).await?;

    let block = format!("tls {{ {} }}", files(&dir, "east/n3"));
    let renamed = [("east/n3", "east/n4"), ("server_name: n3", "server_name: n4")];
    // The change to the third server, what the first one logs, and what the third one logs.
    let cases: [(&[_], &str, &str); 7] = [
        (&[(block.as_str(), "# plain")], "requires TLS and was dialed without it", "route .*requires TLS"),
        (
            &[("east/n3", "foreign/east/n3")],
            "signed by an unknown authority",
            "refuses this server's certificate: .*unknown authority",
        ),
        (
            &[("east/n3", "expired")],
            "certificate expired at 2001-01-01",
            "refuses this server's certificate: it has expired",
        ),
        (
            &[("east/n3", "west/n3")],
            r#"site "west" does not admit .* site "east""#,
            r#"site "east" does not admit"#,
        ),
        (
            &[("east/n3", "east/n4")],
            r#"server "n4" can not act as server "n3""#,
            r#"route .*"n4" can not act as server "n3""#,
        ),
        (&renamed, r#"has the id of server "n3""#, r#"route .*has the id of server "n3""#),
        (&[("right-one", "wrong-one")], "Authorization Violation", "Authorization Violation"),
    ];
    for (change, first_logs, third_logs) in cases {
        cluster.reword(2, change)?;
        cluster.start(2)?;
        logs(&cluster, 0, first_logs).await?;
        logs(&cluster, 2, third_logs).await?;
        ensure!(routes(&cluster, 0).await? == 1, "admitted with {change:?}");
        cluster.kill(2)?;
        cluster.reword(2, &change.iter().map(|(old, new)| (*new, *old)).collect::<Vec<_>>())?;
    }

    certs(&dir, "--site east --server n4 --former-name n3 --force").await?;
    cluster.reword(2, &renamed)?;
    cluster.start(2)?;
    replicas_current(&client, "S", 3).await?;
    ensure!(read_replica(&client, "S", "n4").await?.len() == 15);
    Ok(())
}

#[tokio::test]
async fn one_self_signed_certificate_with_a_host_name_serves_gossiped_addresses() -> Result<()> {
    let mut cluster = stopped_cluster(3).await?;
    let dir = cluster.dir().join("certs");
    let (mut params, key) = (CertificateParams::new(["localhost".to_owned()])?, KeyPair::generate()?);
    params.distinguished_name.push(DnType::CommonName, "routes");
    // As `openssl req -x509` makes it.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    std::fs::create_dir(&dir)?;
    std::fs::write(dir.join("ca.pem"), params.self_signed(&key)?.pem())?;
    std::fs::write(dir.join("ca.key"), key.serialize_pem())?;

    for node in 0..3 {
        let keys = files(cluster.dir(), "ca") + ", verify_cert_and_check_known_urls: true";
        add_tls(&cluster, node, &keys)?;
        // The third server is in no route, so the others know only its IP address.
        let third = format!("nats://{}", cluster.node(2).cluster_address());
        cluster.reword(node, &[(&third, ""), ("nats://127.0.0.1", "nats://localhost")])?;
        cluster.start(node)?;
    }

    cluster.ready().await
}

#[tokio::test]
async fn names_and_pins_are_checked_as_the_options_say() -> Result<()> {
    if !is_levee("the log lines of TLS options")? {
        return Ok(());
    }
    let mut cluster = stopped_cluster(2).await?;
    let dir = cluster.dir().to_owned();
    certs(&dir, "").await?;
    issue(&dir, "shared", "other.example", 2200)?;
    for node in 0..2 {
        add_tls(&cluster, node, &format!("{}, verify: true", files(&dir, "shared")))?;
        cluster.start(node)?;
    }
    logs(&cluster, 0, r#"not valid for the name "127.0.0.1", only for .*other.example"#).await?;
    logs(&cluster, 1, "closed the connection .*not valid for the name or address that was dialed").await?;

    let pinned = |digest: &str| format!("insecure: true, pinned_certs: [\"{digest}\"]");
    let mut options = "verify: true".to_owned();
    let mut restart_with = |cluster: &mut Cluster, new: &str| {
        cluster.kill_all(|| {})?;
        for node in 0..2 {
            cluster.reword(node, &[(&options, new)])?;
            cluster.start(node)?;
        }
        new.clone_into(&mut options);
        anyhow::Ok(())
    };
    for (new, cause) in [
        ("insecure: true, verify_cert_and_check_known_urls: true", "is the host of a configured route"),
        ("insecure: true, verify_and_map: true", "does not name the user"),
        (&pinned(&"0".repeat(64)), "certificate not pinned"),
    ] {
        restart_with(&mut cluster, new)?;
        logs(&cluster, 0, &format!("cluster port: .*{cause}")).await?;
        logs(&cluster, 1, &format!("cluster route .*{cause}")).await?;
        ensure!(routes(&cluster, 0).await? == 0, "admitted with {new}");
    }

    let log = cluster.node(0).log();
    let digest =
        log.split_once("not pinned: key ").and_then(|(_, rest)| rest.get(..64)).context("no digest")?;
    restart_with(&mut cluster, &pinned(digest))?;
    cluster.ready().await?;
    logs(&cluster, 0, "DO NOT USE IN PRODUCTION").await
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_a_restart_despite_stalled_handshakes() -> Result<()> {
    if !is_levee("certificates that are read again")? {
        return Ok(());
    }
    let mut cluster = stopped_cluster(2).await?;
    let dir = cluster.dir().to_owned();
    certs(&dir, "").await?;
    issue(&dir, "main/n2", "127.0.0.1", 2001)?;
    for node in 0..2 {
        add_tls(&cluster, node, &files(&dir, &format!("main/n{}", node + 1)))?;
        cluster.start(node)?;
    }
    logs(&cluster, 0, "cluster port: .*expired").await?;

    // More than the port has slots. Their timeout is longer than this test waits, so only eviction closes
    // one.
    let mut stalled = Vec::new();
    for _ in 0..160 {
        let mut stream = TcpStream::connect(cluster.node(0).cluster_address()).await?;
        stream.write_all(&[0x16, 0x03, 0x01]).await?;
        stalled.push(stream);
    }
    let ends = stalled.iter_mut().map(|stream| Box::pin(stream.read_u8()));
    let (end, ..) = tokio::time::timeout(PATIENCE, select_all(ends)).await.context("none was evicted")?;
    ensure!(end.is_err());
    certs(&dir, "--server n2 --force").await?;

    wait_until("the servers connect", PATIENCE, async || Ok((routes(&cluster, 0).await? == 1).then_some(())))
        .await?;
    // They were refused every second meanwhile.
    let repeats = cluster.node(0).log().matches("certificate expired at").count();
    ensure!(repeats <= 3, "the cause was logged {repeats} times");
    cluster.ready().await
}
