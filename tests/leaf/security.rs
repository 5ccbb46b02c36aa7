//! Authentication, accounts, permissions and malformed input.

use anyhow::{Result, ensure};
use levee_tests::client::connect_to;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::scripted::ScriptedLeaf;
use crate::side::Kind::{self, Levee, Nats};
use crate::side::{Options, Side, next, spread};

const ACCOUNTS: &str = r#"
accounts {
  A { jetstream: enabled, users: [
    { user: app, password: pw }
    { user: link, password: pw, permissions {
        publish { allow: ["up.>", "_INBOX.>"], deny: "up.secret" }
        subscribe { allow: ["down.>", "_INBOX.>"], deny: "down.secret" } } }
    { user: client_only, password: pw, allowed_connection_types: [STANDARD] }
  ] }
  B { limits { max_leafnodes: 1 }, users: [{ user: other, password: pw }] }
}
no_auth_user: app
"#;

fn as_user(user: &str) -> Value {
    json!({ "user": user, "pass": "pw" })
}

#[tokio::test]
async fn a_hub_answers_each_violation_as_nats_server_does() -> Result<()> {
    skip_without!(nats_server);
    let start = |kind| Side::start("hub", kind, Options::extra(ACCOUNTS));
    let (levee, nats) = tokio::try_join!(start(Levee(1)), start(Nats(1)))?;
    let unwanted = json!({ "user": "link", "pass": "pw", "deny_pub": ["down.unwanted"] });
    let cases = [
        (as_user("link"), "LMSG up.a 2\r\nhi\r\nLS+ down.a\r\nLS+ >\r\nLS+ $LDS.x\r\n", "open"),
        (as_user("link"), "LMSG $JS.ACK.S.C.1.1.1.1.0 0\r\n\r\n", "open"),
        (as_user("link"), "LMSG down.a 0\r\n\r\n", "Permissions Violation for Publish to \"down.a\""),
        (as_user("link"), "LMSG up.secret 0\r\n\r\n", "Permissions Violation for Publish to \"up.secret\""),
        (as_user("link"), "LS+ up.a\r\n", "Permissions Violation for Subscription to \"up.a\""),
        (
            as_user("link"),
            "LS+ down.secret q 1\r\n",
            "Permissions Violation for Subscription to \"down.secret\"",
        ),
        (unwanted, "LS+ down.unwanted\r\n", "Permissions Violation for Subscription to \"down.unwanted\""),
        (as_user("link"), "LMSG up.a 2000000\r\n", "Maximum Payload Violation"),
        (json!({ "user": "link", "pass": "wrong" }), "", "Authorization Violation"),
        (as_user("client_only"), "", "Authorization Violation"),
        (json!({ "user": "app", "pass": "pw", "lang": "go" }), "", "attempted to connect to leaf node port"),
    ];
    for (connect, input, expected) in cases {
        for hub in [&levee, &nats] {
            let mut leaf = ScriptedLeaf::connect(hub, connect.clone()).await?;
            leaf.send(input).await?;
            let outcome = leaf.outcome().await?;
            ensure!(
                outcome == expected,
                "{:?} answers {connect} {input:?} with {outcome}",
                hub.cluster.program()
            );
        }
    }
    levee.logs(r#"user "link" - Permissions Violation for Publish to "up.secret""#).await?;
    levee.logs(r#"authentication error - User "link""#).await
}

#[tokio::test]
async fn a_hub_refuses_malformed_input_silence_duplicates_and_links_over_the_limit() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::extra(ACCOUNTS)).await?;
    let mut silent = ScriptedLeaf::dial(&hub).await?;
    let mut early = ScriptedLeaf::dial(&hub).await?;
    early.send("LS+ >\r\n").await?;
    ensure!(early.outcome().await? == "Authorization Violation");
    for (input, expected) in [
        ("LS+ a q\r\n", "Invalid Arguments of LS+"),
        ("LMSG a 1\r\nlonger\r\n", "Message Is Not Followed by CRLF"),
        ("CONNECT {\"user\":\"other\",\"pass\":\"pw\"}\r\n", "Unknown Protocol Operation"),
    ] {
        let mut leaf = ScriptedLeaf::connect(&hub, as_user("app")).await?;
        leaf.send(input).await?;
        ensure!(leaf.outcome().await? == expected, "{input}");
    }

    let same = json!({ "user": "app", "pass": "pw", "remote_account": "X" });
    let mut older = ScriptedLeaf::connect(&hub, same.clone()).await?;
    ensure!(older.outcome().await? == "open");
    ensure!(ScriptedLeaf::connect(&hub, same).await?.outcome().await? == "open");
    ensure!(older.outcome().await? == "Duplicate Remote LeafNode Connection");

    let mut only = ScriptedLeaf::connect(&hub, as_user("other")).await?;
    ensure!(only.outcome().await? == "open");
    let second = ScriptedLeaf::connect(&hub, as_user("other")).await?.outcome().await?;
    ensure!(second == "maximum account active connections exceeded");
    ensure!(silent.line().await?.as_deref() == Some("-ERR 'Authentication Timeout'"));
    Ok(())
}

#[tokio::test]
async fn a_link_stays_in_the_account_of_its_user_and_within_its_permissions() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::extra(ACCOUNTS)).await?;
    let other = async_nats::ConnectOptions::with_user_and_password("other".into(), "pw".into());
    let other = other.connect(hub.cluster.node(0).url()).await?;
    let (mut in_a, mut in_b) = (hub.client().subscribe("up.>").await?, other.subscribe("up.b").await?);
    // The leaf names another account, which selects nothing.
    let mut leaf =
        ScriptedLeaf::connect(&hub, json!({ "user": "link", "pass": "pw", "remote_account": "B" })).await?;
    hub.client().request("$JS.API.INFO", "".into()).await?;

    leaf.send("LS+ >\r\nLMSG up.b 4\r\nleaf\r\n").await?;
    let announced = leaf.until_pong().await?;
    ensure!(next(&mut in_a).await?.payload == "leaf");
    other.publish("down.b", "".into()).await?;
    other.publish("up.b", "own".into()).await?;
    ensure!(next(&mut in_b).await?.payload == "own");
    for subject in ["down.secret", "elsewhere", "$KV.bucket.key", "down.last"] {
        hub.client().publish(subject, "".into()).await?;
    }

    ensure!(announced.iter().any(|line| line == "LS+ up.>"), "{announced:?}");
    ensure!(!announced.iter().any(|line| line.contains("up.b") || line.contains("$JS.")), "{announced:?}");
    let first = wait_until("a message", PATIENCE, async || {
        Ok(leaf.line().await?.filter(|line| line.contains("MSG")))
    });
    ensure!(first.await? == "LMSG down.last 0");
    Ok(())
}

/// The hub's permissions and the leaf's `deny_imports` and `deny_exports` filter wildcard interest, and the link stays.
async fn filters_apply(hub: Kind, leaf: Kind) -> Result<()> {
    let hub = Side::start("hub", hub, Options::extra(ACCOUNTS)).await?;
    let denied = "deny_imports: \"down.unwanted\"\ndeny_exports: [\"up.private\"]";
    let leaf = Side::start("edge", leaf, Options::remote(&hub.urls("nats://link:pw@"), denied)).await?;
    for (from, to, subjects) in [
        (&hub, &leaf, ["down.secret", "down.unwanted", "up.wrong_way", "down.fine"]),
        (&leaf, &hub, ["up.secret", "up.private", "down.wrong_way", "up.fine"]),
    ] {
        let receiver = connect_to(&[to.cluster.node(0).url()]).await?;
        let mut all = receiver.subscribe("*.*").await?;
        let _literal = (receiver.subscribe(subjects[0]).await?, receiver.subscribe(subjects[1]).await?);
        let mut permitted = receiver.subscribe(subjects[3].replace("fine", ">")).await?;
        receiver.request("$JS.API.INFO", "".into()).await?;
        spread(&[&hub, &leaf]).await?;
        for subject in subjects {
            from.client().publish(subject, "marked".into()).await?;
        }
        for subscriber in [&mut all, &mut permitted] {
            let first = wait_until("a marked message", PATIENCE, async || {
                Ok(Some(next(subscriber).await?).filter(|message| message.payload == "marked"))
            });
            let first = first.await?;
            ensure!(first.subject.as_str() == subjects[3], "{first:?}");
        }
    }
    let log = hub.cluster.node(0).log();
    ensure!(!log.contains("Leafnode connection closed"), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_levee_leaf_keeps_to_the_permissions_of_a_nats_hub() -> Result<()> {
    skip_without!(nats_server);
    filters_apply(Nats(1), Levee(1)).await
}

#[tokio::test]
async fn a_nats_leaf_learns_its_permissions_from_a_levee_hub() -> Result<()> {
    skip_without!(nats_server);
    filters_apply(Levee(1), Nats(1)).await
}

#[tokio::test]
async fn deny_lists_name_the_accounts_of_both_ends_by_their_hashes() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::extra(ACCOUNTS)).await?;
    let denied = r#"["x.{{account-hash()}}", "x.{{account-hash-leaf-remote()}}"]"#;
    let keys = format!("deny_imports: {denied}\ndeny_exports: {denied}");
    let leaf = Side::start("edge", Levee(1), Options::remote(&hub.urls("nats://app:pw@"), &keys)).await?;
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        let mut all = to.client().subscribe("x.*").await?;
        spread(&[&hub, &leaf]).await?;
        // The hashes of `$G` and `A`.
        for subject in ["x.szMpdrwD", "x.NUmM6cRx", "x.open"] {
            from.client().publish(subject, "".into()).await?;
        }
        let first = next(&mut all).await?;
        ensure!(first.subject.as_str() == "x.open", "{first:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_is_held_to_the_rate_limit_of_its_user() -> Result<()> {
    let limit = "levee { rate_limits: [{ user: link, messages_per_second: 20, burst: 1 }] }";
    let hub = Side::start("hub", Levee(1), Options::extra(&format!("{ACCOUNTS}{limit}"))).await?;
    let mut leaf = ScriptedLeaf::connect(&hub, as_user("link")).await?;

    let began = std::time::Instant::now();
    leaf.send(&"LMSG up.a 0\r\n\r\n".repeat(30)).await?;

    ensure!(leaf.outcome().await? == "open" && began.elapsed().as_secs() >= 1);
    Ok(())
}

#[tokio::test]
async fn nkeys_and_the_users_of_the_leaf_port_select_the_account() -> Result<()> {
    skip_without!(nats_server);
    let key = nkeys::KeyPair::new_user();
    for (hub, leaf) in [(Levee(1), Nats(1)), (Nats(1), Levee(1))] {
        let by_nkey =
            (format!("nkey: {}, account: A", key.public_key()), "nats://", format!("nkey: {}", key.seed()?));
        let by_list = (
            "users: [{ user: \"a@b\", password: \"p/w\", account: A }]".to_owned(),
            "nats://a%40b:p%2Fw@",
            String::new(),
        );
        for (authorization, prefix, keys) in [by_nkey, by_list] {
            let leafnodes = format!("authorization {{ {authorization} }}");
            let hub = Side::start("hub", hub, Options { leafnodes, ..Options::extra(ACCOUNTS) }).await?;
            let leaf = Side::start("edge", leaf, Options::remote(&hub.urls(prefix), &keys)).await?;

            spread(&[&hub, &leaf]).await?;
            let client_user = ScriptedLeaf::connect(&hub, as_user("other")).await?.outcome().await?;
            ensure!(client_user == "Authorization Violation", "{authorization}: {client_user}");
        }
    }
    Ok(())
}
