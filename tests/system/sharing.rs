//! Requests and events that leave the system account, through imports and leaf nodes.

use std::time::Duration;

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::system::{each, gather, login, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};
use tokio::time::timeout;

/// How long one ping waits for a server whose link may not be up yet.
const ATTEMPT: Duration = Duration::from_secs(2);

const IMPORTS: &str = r#"
accounts {
  OPS {
    users [{ user: ops, password: secret }]
    exports [{ service: "$SYS.REQ.SERVER.PING.VARZ", response_type: stream }, { stream: "$SYS.ACCOUNT.B.CONNECT" }]
  }
  A {
    jetstream: enabled
    users [{ user: ann, password: secret }]
    imports [
      { service: { account: OPS, subject: "$SYS.REQ.SERVER.PING.VARZ" }, to: varz }
      { stream: { account: OPS, subject: "$SYS.ACCOUNT.B.CONNECT" }, to: logins }
    ]
  }
  B { users [{ user: bob, password: secret }] }
}
system_account: OPS
no_auth_user: ann
"#;

#[tokio::test]
async fn an_importing_account_reaches_all_servers_and_stores_events_in_a_stream() -> Result<()> {
    let cluster = start(Setup { extra: IMPORTS.to_owned(), ..with_accounts(3) }).await?;
    let mut ann = login(cluster.node(0), "ann").await?;

    let all = gather(&mut ann, "varz", "", 3).await?;
    assert_eq!(each(&all, "/data/server_name"), json!(["n1", "n2", "n3"]));

    let created = ann
        .request_json("$JS.API.STREAM.CREATE.LOGINS", r#"{"name":"LOGINS","subjects":["logins"]}"#)
        .await?;
    assert_eq!(created["error"], Value::Null);
    for node in cluster.nodes() {
        login(node, "bob").await?;
    }
    wait_until("the stream has one event of each server", PATIENCE, async || {
        let info = ann.request_json("$JS.API.STREAM.INFO.LOGINS", "").await?;
        ensure!(info["state"]["messages"] == 3, "{info}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_ping_reaches_the_servers_on_both_sides_of_a_leaf_link_between_system_accounts() -> Result<()> {
    let Some(reference) = tools::nats_server() else {
        return skip::missing("system requests over a leaf link", "there is no nats-server");
    };
    let port = Port::take()?;
    let address = format!("127.0.0.1:{}", port.number());
    let single = vec![format!("leafnodes {{ listen: \"{address}\" }}")];
    let hub =
        Cluster::with(Setup { single, jetstream: "domain: hub".to_owned(), ..with_accounts(1) }).await?;
    let remote = format!("{{ url: \"nats://ops:secret@{address}\", account: OPS }}");
    let single = vec![format!("server_name: edge\nleafnodes {{ remotes [{remote}] }}")];
    let jetstream = "domain: edge".to_owned();
    let edge =
        Cluster::with(Setup { single, jetstream, program: Some(reference), ..with_accounts(1) }).await?;

    for side in [&hub, &edge] {
        let linked = wait_until("both sides answer", PATIENCE, async || {
            let mut ops = login(side.node(0), "ops").await?;
            Ok(timeout(ATTEMPT, gather(&mut ops, "$SYS.REQ.SERVER.PING.LEAFZ", "", 2)).await?.ok())
        });
        let both = linked.await?;
        assert_eq!(each(&both, "/server/name"), json!(["edge", "n1"]));
        assert_eq!(each(&both, "/data/leafs/0/account"), json!(["OPS", "OPS"]));
    }
    Ok(())
}
