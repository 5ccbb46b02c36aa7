//! Leaf links in operator mode.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::raw::Raw;
use levee_tests::wait::PATIENCE;
use levee_tests::{skip_without, tools};
use nkeys::KeyPair;
use serde_json::json;

use crate::issuer::{FULL, MEMORY, Operator, User, now};

/// A server that dials `port` with the `.creds` file of `user`, once it has started. `settings` are further lines of its
/// configuration, and `keys` of its remote.
async fn leaf(
    program: Option<Program>,
    port: &Port,
    user: &User,
    settings: &str,
    keys: &str,
) -> Result<Cluster> {
    let url = format!("nats://127.0.0.1:{}", port.number());
    let extra = format!(
        "server_name: edge\n{settings}\nleafnodes {{ remotes: [{{ url: \"{url}\", credentials: CREDS\n{keys} }}] }}"
    );
    let mut leaf = Cluster::with(Setup { program, extra, started: 0, ..Setup::default() }).await?;
    let path = leaf.dir().join("user.creds");
    std::fs::write(&path, user.creds()?)?;
    leaf.reword(0, &[("credentials: CREDS", &format!("credentials: {path:?}"))])?;
    leaf.start(0)?;
    leaf.node(0).logs("the start", PATIENCE, "Server is ready").await?;
    Ok(leaf)
}

fn listener(port: &Port) -> String {
    format!("leafnodes {{ listen: \"127.0.0.1:{}\" }}", port.number())
}

pub(crate) fn nats_server() -> Result<Option<Program>> {
    tools::nats_server().context("nats-server is missing; deploy/test installs it").map(Some)
}

#[tokio::test]
async fn a_nats_leaf_joins_the_account_of_its_jwt_within_its_limit_until_it_is_revoked() -> Result<()> {
    skip_without!(nats_server);
    let (operator, account, port) = (Operator::new(), KeyPair::new_account(), Port::take()?);
    let hub = operator.start(1, &format!("{FULL}\n{}", listener(&port)), &[]).await?;
    let (node, issued_at) = (hub.node(0), now());
    operator.push(node, &account, &json!({ "nats": { "limits": { "leaf": 0 } } })).await?;
    let user = User::new(&account, &json!({ "iat": issued_at }));
    let leaf = leaf(nats_server()?, &port, &user, "", "").await?;
    node.logs("the refusal", PATIENCE, "has its max_leafnodes").await?;

    operator.push(node, &account, &json!({})).await?;
    let mut subscriber = User::new(&account, &json!({})).login_eventually(node).await?;
    subscriber.send(b"SUB up 1\r\n").await?;
    let mut publisher = Raw::connect(leaf.node(0).address()).await?;
    publisher.hello(&json!({})).await?;
    publisher.reaches("up", &mut [&mut subscriber]).await?;

    operator
        .push(node, &account, &json!({ "nats": { "revocations": { user.key.public_key(): issued_at } } }))
        .await?;
    node.logs("the link is closed", PATIENCE, "Leafnode connection closed: the user JWT is revoked").await?;
    node.logs("the next dial fails", PATIENCE, "Leafnode connection refused: .*revoked").await?;
    ensure!(node.monitoring("/leafz").await?["leafnodes"] == 0);
    Ok(())
}

#[tokio::test]
async fn a_levee_leaf_with_its_own_operator_presents_credentials_to_a_nats_hub() -> Result<()> {
    skip_without!(nats_server);
    let preloaded = |operator: &Operator, account: &KeyPair| {
        let jwts = [account, &operator.system]
            .map(|key| format!("{}: {}", key.public_key(), operator.account(key, &json!({}))));
        format!("{}{MEMORY}\nresolver_preload {{\n{}\n}}", operator.config(), jwts.join("\n"))
    };
    let (far, near, port) = (KeyPair::new_account(), KeyPair::new_account(), Port::take()?);
    let extra = format!("{}\n{}", preloaded(&Operator::new(), &far), listener(&port));
    let mut hub =
        Cluster::with(Setup { program: nats_server()?, extra, started: 0, ..Setup::default() }).await?;
    hub.start(0)?;

    let (user, keys) = (User::new(&far, &json!({})), format!("account: {}", near.public_key()));
    let leaf = leaf(None, &port, &user, &preloaded(&Operator::new(), &near), &keys).await?;

    let mut subscriber = User::new(&near, &json!({})).login_eventually(leaf.node(0)).await?;
    subscriber.send(b"SUB down 1\r\n").await?;
    user.login_eventually(hub.node(0)).await?.reaches("down", &mut [&mut subscriber]).await
}
