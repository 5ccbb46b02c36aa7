//! `levee certs`: what it writes, what it refuses to overwrite, and that nats-server accepts the result.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::{skip, tools};
use tokio::process::Command;

use crate::moving::is_levee;
use crate::tls::{add_tls, files};

/// Runs `levee certs` in `dir`, so that the files go to `dir/certs`.
pub(crate) async fn certs(dir: &Path, flags: &str) -> Result<String> {
    let mut command = Command::new(Program::subject()?.path());
    tools::output(command.current_dir(dir).arg("certs").args(flags.split_whitespace())).await
}

#[tokio::test]
async fn certificates_are_added_to_an_authority_and_replaced_only_by_force() -> Result<()> {
    if !is_levee("levee certs")? {
        return Ok(());
    }
    let dir = Dir::new("certs")?;
    let path = |name: &str| dir.path().join("certs").join(name);
    let read = |name: &str| std::fs::read(path(name)).with_context(|| name.to_owned());
    let refused = async |flags: &str, cause: &str| {
        let error = certs(dir.path(), flags).await.err().with_context(|| format!("{flags} was accepted"))?;
        ensure!(error.to_string().contains(cause), "{error}");
        Ok(())
    };

    certs(dir.path(), "").await?;
    let (authority, first) = (read("ca.pem")?, read("main/n1.key")?);
    refused("--server n4 --server n1", "n1.pem exists").await?;
    refused("--site n2", "n2 is a site, and also a server or host name").await?;
    refused("--site west --host main", "main is a site, and also a server or host name").await?;
    refused("--server ../n1", "has to be a DNS name").await?;
    ensure!(read("main/n1.key")? == first && !path("main/n4.key").exists() && !path("west").exists());

    let printed = certs(dir.path(), "--site west --server w1=w1.example.com,10.0.0.1").await?;
    certs(dir.path(), "--server n1 --force").await?;
    ensure!(read("ca.pem")? == authority && read("main/n1.key")? != first);
    for key in ["ca.key", "main/n1.key", "main/n3.key", "west/w1.key"] {
        ensure!(path(key).metadata()?.permissions().mode() & 0o777 == 0o600, "{key}");
    }

    let snippet = &printed[printed.find("server_name:").context("no configuration")?..];
    let merged = snippet.replace("cluster {", "cluster { name: west, port: 6222, routes: [w2]");
    std::fs::write(path("w1.conf"), merged)?;
    tools::output(Command::new(Program::subject()?.path()).arg("-t").arg("-c").arg(path("w1.conf"))).await?;

    std::fs::copy(path("main/n1.key"), path("ca.key"))?;
    refused("--server n5", "ca.key is not the key of ca.pem").await
}

#[tokio::test]
async fn nats_server_forms_a_cluster_with_the_certificates() -> Result<()> {
    const TEST: &str = "levee certs with nats-server";
    if !is_levee(TEST)? {
        return Ok(());
    }
    let Some(program) = tools::nats_server() else { return skip::missing(TEST, "no nats-server") };
    let mut cluster =
        Cluster::with(Setup { nodes: 3, started: 0, program: Some(program), ..Setup::default() }).await?;
    certs(cluster.dir(), "").await?;

    for node in 0..3 {
        add_tls(&cluster, node, &files(cluster.dir(), &format!("main/n{}", node + 1)))?;
        cluster.start(node)?;
    }

    cluster.ready().await
}
