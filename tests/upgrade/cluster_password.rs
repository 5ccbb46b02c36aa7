//! The upgrade step for a cluster that has users and an open cluster port: it gets a password while it still runs the release.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::{release, tools};

use crate::load::Load;
use crate::replace;

const USERS: &str = "authorization { users: [{ user: app, password: pw }] }\nno_auth_user: app";
const RELOADED: &str = "Reloaded server configuration";

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_port_gets_its_password_on_the_release_without_losing_the_quorum() -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let (program, extra) = (Some(old.clone()), USERS.to_owned());
    let mut cluster =
        Cluster::with(Setup { nodes: 3, started: 0, program, extra, ..Setup::default() }).await?;
    for index in 0..3 {
        // The port is open on all addresses, and the servers still reach each other on loopback.
        let address = cluster.node(index).cluster_address();
        let public =
            format!("listen: {:?}\n  advertise: {address:?}", address.replace("127.0.0.1", "0.0.0.0"));
        cluster.reword(index, &[(&format!("listen: {address:?}"), &public)])?;
        cluster.start(index)?;
    }
    cluster.ready().await?;
    let load = Load::start(&cluster).await?;
    let mut test = tokio::process::Command::from(new.serve(&cluster.dir().join("n1.conf")));
    let refused = tools::output(test.arg("-t")).await;
    let mark = "unencrypted_ports: [cluster]";
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains(mark)), "{refused:?}");

    for index in 0..3 {
        cluster.reload(index, &[("nats://", "nats://node:secret@")], RELOADED).await?;
    }
    let required = [("cluster {", "cluster {\n  authorization { user: node, password: secret }")];
    cluster.reload(0, &required, RELOADED).await?;
    // Open connections outlast a reload, so only a restart shows that servers in both states accept each other.
    replace(&mut cluster, 0, &old).await?;
    load.lead_on(&cluster.any_client().await?, "n2").await?;
    for index in 1..3 {
        cluster.reload(index, &required, RELOADED).await?;
    }
    for index in 0..3 {
        replace(&mut cluster, index, &new).await?;
        load.lead_on(&cluster.any_client().await?, cluster.node(index).name()).await?;
    }

    for node in cluster.nodes() {
        ensure!(!node.log().contains("Authorization Violation"), "{} refused a server", node.name());
    }
    load.finish_and_verify(&cluster).await
}
