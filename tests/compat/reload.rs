//! Configuration reload: the frames that clients receive, and the log lines about refused changes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use levee_tests::cluster::Cluster;
use levee_tests::raw::{Frame, Raw};
use serde_json::{Value, json};

use crate::pair::{Differences, Pair};

const BEFORE: &str = r#"accounts {
  A {
    jetstream: enabled
    users: [
      { user: any, password: any }
      { user: gone, password: gone }
      { user: moved, password: moved }
      { user: changed, password: changed }
      { user: less, password: less }
      { user: more, password: more, permissions { subscribe: "a" } }
    ]
  }
  B { users: [{ user: other, password: other }] }
}
no_auth_user: any"#;

const AFTER: &str = r#"accounts {
  A {
    jetstream: enabled
    users: [
      { user: any, password: any }
      { user: changed, password: otherwise }
      { user: less, password: less, permissions { publish: "a", subscribe { allow: ["a", "b.>", "c q"], deny: "b.no" } } }
      { user: more, password: more }
    ]
  }
  B { users: [{ user: moved, password: moved }] }
}
no_auth_user: any"#;

/// The connected users, and the commands that each sends before the reload. Each queue group has one member,
/// so that delivery is deterministic.
const CLIENTS: &[(&str, &str)] = &[
    ("any", "SUB any 1\r\n"),
    ("gone", "SUB a 1\r\n"),
    ("moved", "SUB a 1\r\n"),
    ("changed", "SUB a 1\r\n"),
    ("less", "SUB a 1\r\nSUB b.* 2\r\nSUB c q 3\r\nSUB c r 4\r\nSUB b.no 5\r\nSUB > 6\r\n"),
    ("more", "SUB a 1\r\nSUB b.* 2\r\n"),
];

/// Changes that neither server accepts in a reload.
const REFUSED: &[(&str, &str)] = &[
    ("server_name: n1", "server_name: other"),
    ("jetstream {", "http_base_path: \"/x\"\njetstream {"),
    ("max_mem: 512MB", "max_mem: 512MB\n  domain: x"),
];

const MOMENT: Duration = Duration::from_millis(500);

/// The frames that a client receives until it is idle, in an order independent of its subscriptions.
async fn heard(raw: &mut Raw) -> Result<Vec<String>> {
    let frames = raw.until_quiet(MOMENT).await?;
    let frames = frames.iter().filter(|frame| match frame {
        Frame::Info(_) => false,
        // nats-server's event about another client races with its removal of the subscription to `>`.
        Frame::Message(message) => message.subject != "$SYS.ACCOUNT.CLIENT.AUTH.ERR",
        _ => true,
    });
    let mut frames: Vec<String> = frames.map(|frame| format!("{frame:?}")).collect();
    frames.sort();
    Ok(frames)
}

async fn clients(cluster: &Cluster) -> Result<Value> {
    let mut clients = Vec::new();
    for (user, says) in CLIENTS {
        let mut raw = Raw::connect(cluster.node(0).address()).await?;
        raw.hello(&json!({ "user": user, "pass": user })).await?;
        raw.send(says.as_bytes()).await?;
        raw.until_pong().await?;
        clients.push((*user, raw));
    }
    cluster.reload(0, &[(BEFORE, AFTER)], "Reloaded server configuration").await?;

    let mut told = json!({});
    for (user, raw) in &mut clients {
        told[*user] = json!({ "at once": heard(raw).await? });
    }
    for subject in ["a", "b.yes", "b.no", "c", "d"] {
        clients[0].1.publish(subject, "", "", "x").await?;
    }
    for (user, raw) in &mut clients {
        told[*user]["then"] = json!(heard(raw).await?);
    }
    Ok(told)
}

async fn refusal(cluster: &Cluster, (old, new): (&str, &str)) -> Result<Value> {
    const BEGIN: &str = "Failed to reload server configuration: ";
    cluster.reload(0, &[(old, new)], BEGIN).await?;
    cluster.reword(0, &[(new, old)])?;
    let log = cluster.node(0).log();
    let (_, refusal) = log.rsplit_once(BEGIN).context("a refusal")?;
    Ok(json!(refusal.lines().next()))
}

#[tokio::test]
async fn a_reload_has_the_same_outcome() -> Result<()> {
    let Some(pair) = Pair::start("a_reload_has_the_same_outcome", BEFORE).await? else { return Ok(()) };
    let mut differences = Differences::default();

    for change in REFUSED {
        let (reference, subject) =
            (refusal(&pair.reference, *change).await?, refusal(&pair.subject, *change).await?);
        differences.compare(change.1, &reference, &subject);
    }
    let (reference, subject) = (clients(&pair.reference).await?, clients(&pair.subject).await?);
    differences.compare("clients", &reference, &subject);

    differences.demand_none()
}
