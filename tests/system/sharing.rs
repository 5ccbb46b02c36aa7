//! Requests and events that leave the system account, through imports and leaf nodes.

use anyhow::{Result, ensure};
use levee_tests::cluster::Setup;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{each, gather, login, start, with_accounts};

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
