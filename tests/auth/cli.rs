//! The steps of the manual's page on operator mode, with `nats auth`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use levee_tests::place::Dir;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use nkeys::KeyPair;

use crate::issuer::{FULL, User, start_servers, verified_claims};
use crate::login::{closing_errors, refused};

/// The nats CLI, with its keys and contexts in a directory of the test.
struct Nats {
    program: PathBuf,
    dir: Dir,
}

impl Nats {
    async fn run(&self, arguments: &str) -> Result<String> {
        let mut command = tokio::process::Command::new(&self.program);
        command.args(arguments.split(' ')).current_dir(self.dir.path());
        for variable in ["HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"] {
            command.env(variable, self.dir.path());
        }
        tools::output(&mut command).await
    }
}

fn user_in(credentials: &Path) -> Result<User> {
    let text = std::fs::read_to_string(credentials)?;
    let line = |start: &str| text.lines().find(|line| line.starts_with(start)).context("a credentials file");
    Ok(User { jwt: line("eyJ")?.to_owned(), key: KeyPair::from_seed(line("SU")?)? })
}

#[tokio::test]
async fn credentials_of_nats_auth_work_until_their_revocation_is_pushed() -> Result<()> {
    let Some(program) = tools::nats_cli() else { return skip::missing("nats auth", "there is no `nats`") };
    let nats = Nats { program, dir: Dir::new("nats-auth")? };
    nats.run("auth operator add acme").await?;
    nats.run("auth user add admin SYSTEM --defaults --credential admin.creds").await?;
    let store = nats.dir.path().join("nats/nsc/stores/acme");
    let system = std::fs::read_to_string(store.join("accounts/SYSTEM/SYSTEM.jwt"))?;
    let (operator, key) = (store.join("acme.jwt"), verified_claims(&system)?["sub"].take());
    let cluster =
        start_servers(3, format!("operator: {operator:?}\n{FULL}\nresolver_preload {{ {key}: {system} }}"))
            .await?;
    for node in cluster.nodes() {
        let has_both =
            async || Ok((node.monitoring("/routez").await?["num_routes"].as_u64() >= Some(2)).then_some(()));
        wait_until("the routes", PATIENCE, has_both).await?;
    }
    let [first, second] = [0, 1].map(|index| cluster.node(index).url());
    let push = format!("-s {first} --creds admin.creds auth account push shop");

    nats.run("auth account add shop --defaults --jetstream --js-disk 1GB --js-memory 1MB").await?;
    nats.run("auth user add ann shop --defaults --credential ann.creds").await?;
    let pushed = nats.run(&push).await?;
    ensure!(pushed.contains("Success 3 Failed 0"), "{pushed}");
    let add = format!(
        "-s {second} --creds ann.creds stream add ORDERS --subjects orders.> --replicas 3 --defaults"
    );
    wait_until("the stream", PATIENCE, async || nats.run(&add).await.map(Some)).await?;
    let info = nats.run(&format!("-s {second} --creds ann.creds account info")).await?;
    ensure!(info.contains("shop"), "{info}");
    let mut status = tokio::process::Command::new(cluster.program().path());
    status.args(["status", "--streams", "--no-context", "-s", &first, "--creds"]);
    status.arg(nats.dir.path().join("admin.creds"));
    if cluster.program().is_levee() {
        let printed =
            wait_until("levee status", PATIENCE, async || tools::output(&mut status).await.map(Some)).await?;
        ensure!(printed.contains("ORDERS"), "{printed}");
    }
    let ann = user_in(&nats.dir.path().join("ann.creds"))?;
    let mut clients = Vec::new();
    for node in cluster.nodes() {
        clients.push(ann.login(node).await?);
    }

    nats.run("auth user rm ann shop --revoke --force").await?;
    nats.run(&push).await?;

    for (client, node) in clients.iter_mut().zip(cluster.nodes()) {
        assert_eq!(closing_errors(client).await?, ["User Authentication Revoked"]);
        refused(ann.login(node).await)?;
    }
    Ok(())
}
