//! Which servers answer a request, who may send it, and the commands.

use anyhow::{Context as _, Result, bail};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::{Frame, Raw};
use levee_tests::system::{each, gather, has_no_responders, items, login, server_id, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

#[tokio::test]
async fn a_request_is_answered_by_the_servers_that_it_selects() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;
    let mut ops = login(cluster.node(0), "ops").await?;

    for name in "STATSZ VARZ SUBSZ CONNZ ROUTEZ GATEWAYZ LEAFZ ACCOUNTZ JSZ HEALTHZ EXPVARZ IPQUEUESZ RAFTZ"
        .split(' ')
    {
        let all = gather(&mut ops, &format!("$SYS.REQ.SERVER.PING.{name}"), "", 3).await?;
        assert_eq!(each(&all, "/server/name"), json!(["n1", "n2", "n3"]), "{name}");
        let body = if name == "STATSZ" { "statsz" } else { "data" };
        assert!(all.iter().all(|one| one[body].is_object()), "{name}: {all:?}");
    }
    let third = server_id(&login(cluster.node(2), "ops").await?)?;
    assert_eq!(ops.request_json(&format!("$SYS.REQ.SERVER.{third}.IDZ"), "").await?["name"], "n3");

    // A response of any other server would fail the next request.
    for filter in
        [r#"{"server_name":"2"}"#, r#"{"tags":["AZ:2"]}"#, r#"{"server_name":"n2","exact_match":true}"#]
    {
        let selected = gather(&mut ops, "$SYS.REQ.SERVER.PING.VARZ", filter, 1).await?;
        assert_eq!(selected[0]["server"]["name"], "n2", "{filter}");
    }
    let leader = ops.request_json("$SYS.REQ.SERVER.PING.JSZ", r#"{"leader_only":true}"#).await?;
    assert_eq!(leader["server"]["name"], leader["data"]["meta_cluster"]["leader"]);

    assert!(has_no_responders(&mut ops, "$SYS.REQ.SERVER.PING.NOSUCHZ").await?);
    assert!(has_no_responders(&mut ops, "$SYS.REQ.SERVER.NOSUCHID.VARZ").await?);
    Ok(())
}

#[tokio::test]
async fn an_ordinary_account_sees_only_itself_on_all_servers() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;
    let mut clients = Vec::new();
    for node in cluster.nodes() {
        clients.extend([login(node, "ann").await?, login(node, "bob").await?]);
    }
    let mut bob = clients.pop().context("no client")?;
    let id = server_id(&bob)?;

    for subject in ["$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.SERVER.PING.CONNZ"] {
        for response in gather(&mut bob, subject, r#"{"auth":true,"acc":"A","state":2}"#, 3).await? {
            assert_eq!(each(items(&response["data"]["connections"]), "/authorized_user"), json!(["bob"]));
        }
    }
    let others = r#"{"accounts":["A","OPS"],"include_unused":true}"#;
    for response in gather(&mut bob, "$SYS.REQ.ACCOUNT.PING.STATZ", others, 3).await? {
        assert_eq!(each(items(&response["data"]["account_statz"]), "/acc"), json!(["B"]));
    }
    for rest in [
        "SERVER.PING",
        "SERVER.PING.JSZ",
        "ACCOUNT.A.CONNZ",
        &format!("SERVER.{id}.CONNZ"),
        &format!("SERVER.{id}.KICK"),
    ] {
        assert!(has_no_responders(&mut bob, &format!("$SYS.REQ.{rest}")).await?, "{rest}");
    }

    let mut ops = login(cluster.node(0), "ops").await?;
    let of_b = gather(&mut ops, "$SYS.REQ.ACCOUNT.B.CONNZ", r#"{"auth":true}"#, 3).await?;
    assert_eq!(each(&of_b, "/data/connections/0/account"), json!(["B", "B", "B"]));
    let counts = gather(&mut ops, "$SYS.REQ.ACCOUNT.B.CONNS", "", 3).await?;
    assert_eq!(each(&counts, "/conns"), json!([1, 1, 1]));
    Ok(())
}

#[tokio::test]
async fn without_accounts_unrestricted_clients_read_reports_and_send_no_commands() -> Result<()> {
    let extra = r#"no_auth_user: ann
        authorization { users [{ user: ann, password: secret }, { user: bob, password: secret, permissions { publish { deny: x } } }] }"#;
    let cluster = Cluster::with(Setup { nodes: 3, extra: extra.to_owned(), ..Setup::steady() }).await?;
    let (mut ann, mut bob) = (login(cluster.node(0), "ann").await?, login(cluster.node(0), "bob").await?);
    let mut watcher = login(cluster.node(1), "ann").await?;
    watcher.send(b"SUB $SYS.ACCOUNT.> 1\r\nSUB $SYS.SERVER.> 2\r\n").await?;
    watcher.until_pong().await?;
    let other = server_id(&login(cluster.node(1), "ann").await?)?;

    let all = gather(&mut ann, "$SYS.REQ.SERVER.PING", "", 3).await?;
    assert_eq!(each(&all, "/statsz/active_servers"), json!([3, 3, 3]));
    let one = ann.request_json(&format!("$SYS.REQ.SERVER.{other}.VARZ"), "").await?;
    assert_eq!(one["data"]["server_name"], "n2");

    for command in ["KICK", "LDM", "RELOAD"] {
        let refused = ann.request_json(&format!("$SYS.REQ.SERVER.{other}.{command}"), r#"{"cid":1}"#).await?;
        assert_eq!(refused["error"]["code"], 403, "{refused}");
    }
    assert_eq!(bob.request_json("$SYS.REQ.SERVER.PING.JSZ", "").await?["error"]["code"], 403);
    let own = gather(&mut bob, "$SYS.REQ.ACCOUNT.PING.CONNZ", "", 3).await?;
    assert!(own.iter().all(|response| response["data"].is_object()), "{own:?}");
    let frames = watcher.until_pong().await?;
    assert!(
        !frames.iter().any(|frame| matches!(frame, Frame::Message(_))),
        "events in the global account: {frames:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_malformed_request_gets_an_error_that_names_the_cause() -> Result<()> {
    let cluster = start(with_accounts(1)).await?;
    let mut ops = login(cluster.node(0), "ops").await?;
    let id = server_id(&ops)?;
    let (deep, large) = ("[".repeat(10_000), json!({ "x": "y".repeat(100_000) }).to_string());

    for (subject, body, code, cause) in [
        ("SERVER.PING", "{", 400, "not a JSON object"),
        ("SERVER.PING.VARZ", "[1]", 400, "not a JSON object"),
        ("SERVER.PING.VARZ", &deep, 400, "not a JSON object"),
        ("SERVER.PING.VARZ", &large, 400, "larger than 65536 bytes"),
        ("SERVER.PING.VARZ", r#"{"tags":7}"#, 400, "\"tags\" must be a list of strings"),
        ("SERVER.PING.CONNZ", r#"{"limit":"many"}"#, 400, "\"limit\" must be an integer"),
        ("SERVER.PING.CONNZ", r#"{"state":9}"#, 400, "\"state\" must be 0"),
        ("SERVER.PING.CONNZ", r#"{"sort":"color"}"#, 500, "invalid sorting option: color"),
        ("SERVER.PING.JSZ", r#"{"streams":1}"#, 400, "\"streams\" must be true or false"),
        ("ACCOUNT.NONE.INFO", "", 500, "NONE does not exist"),
        ("ACCOUNT.B.JSZ", "", 500, "not jetstream enabled"),
        (&format!("SERVER.{id}.KICK"), "", 400, "\"cid\" must be a connection id"),
        (&format!("SERVER.{id}.LDM"), r#"{"cid":999999}"#, 500, "no such client"),
    ] {
        let error = ops.request_json(&format!("$SYS.REQ.{subject}"), body).await?["error"].take();
        let names_cause = error["description"].as_str().is_some_and(|text| text.contains(cause));
        assert!(error["code"] == code && names_cause, "{subject}: {error}");
    }
    let mut bob = login(cluster.node(0), "bob").await?;
    assert_eq!(bob.request_json("$SYS.REQ.ACCOUNT.PING.CONNZ", "{").await?["error"]["code"], 400);
    Ok(())
}

#[tokio::test]
async fn every_request_of_a_burst_is_answered_or_refused() -> Result<()> {
    const BURST: usize = 1000;
    let cluster = start(with_accounts(1)).await?;

    // An ordinary client is slowed down instead.
    for (user, allowed) in [("ops", &[Value::Null, json!(429)][..]), ("bob", &[Value::Null][..])] {
        let mut client = login(cluster.node(0), user).await?;
        let burst = "PUB $SYS.REQ.SERVER.PING.CONNZ burst 0\r\n\r\n".repeat(BURST);
        client.send(format!("SUB burst 1\r\n{burst}").as_bytes()).await?;
        for _ in 0..BURST {
            let response: Value = serde_json::from_str(&client.next_message(PATIENCE).await?.payload)?;
            assert!(allowed.contains(&response["error"]["code"]), "{user}: {response}");
        }
        assert!(client.request_json("$SYS.REQ.SERVER.PING.CONNZ", "").await?["data"].is_object());
    }
    Ok(())
}

#[tokio::test]
async fn a_client_is_moved_and_kicked_from_another_server() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;
    let (mut ops, mut bob) = (login(cluster.node(0), "ops").await?, login(cluster.node(1), "bob").await?);
    let (id, client) = (server_id(&bob)?, json!({ "cid": bob.info()["client_id"] }).to_string());
    bob.until_pong().await?;

    let moved = ops.request_json(&format!("$SYS.REQ.SERVER.{id}.LDM"), &client).await?;
    assert!(moved.get("error").is_none(), "{moved}");
    wait_for_lame_duck_info(&mut bob).await?;

    let kicked = ops.request_json(&format!("$SYS.REQ.SERVER.{id}.KICK"), &client).await?;
    assert!(kicked.get("error").is_none(), "{kicked}");
    wait_until("the connection is closed as kicked", PATIENCE, async || {
        let closed = cluster.node(1).monitoring("/connz?state=closed&acc=B").await?;
        Ok((closed["connections"][0]["reason"] == "Kicked").then_some(()))
    })
    .await
}

async fn wait_for_lame_duck_info(client: &mut Raw) -> Result<()> {
    while let Some(frame) = client.next(PATIENCE).await? {
        if matches!(&frame, Frame::Info(info) if info.contains(r#""ldm":true"#)) {
            return Ok(());
        }
    }
    bail!("no INFO announced lame duck mode")
}

#[tokio::test]
async fn a_reload_request_applies_the_file_or_reports_why_not() -> Result<()> {
    let cluster = start(with_accounts(1)).await?;
    let mut ops = login(cluster.node(0), "ops").await?;
    let subject = format!("$SYS.REQ.SERVER.{}.RELOAD", server_id(&ops)?);

    cluster.reword(0, &[("max_connections: 1000", "max_connections: 77")])?;
    let reloaded = ops.request_json(&subject, "").await?;
    assert!(reloaded.get("error").is_none(), "{reloaded}");

    cluster.reword(0, &[("max_connections: 77", "max_connections: 78\nbogus: 1")])?;
    let refused = ops.request_json(&subject, "").await?;
    assert!(refused["error"]["description"].to_string().contains("bogus"), "{refused}");
    assert_eq!(ops.request_json("$SYS.REQ.SERVER.PING.VARZ", "").await?["data"]["max_connections"], 77);
    Ok(())
}
