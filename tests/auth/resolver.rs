//! Resolvers: pushes, deletions and lookups, across servers and restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use levee_tests::place::Dir;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use crate::issuer::{FULL, MEMORY, Operator, User, now, resolver_dir, sign, start_servers};
use crate::login::{closing_errors, errors_of, refused};

/// Sends a request that has several responses.
async fn responses(admin: &mut Raw, subject: &str, body: &str, count: usize) -> Result<Vec<String>> {
    let inbox = format!("_INBOX.{}", KeyPair::new_user().public_key());
    admin.send(format!("SUB {inbox} {inbox}\r\n").as_bytes()).await?;
    admin.publish(subject, &inbox, "", body).await?;
    let mut responses = Vec::new();
    while responses.len() < count {
        let message = admin.next_message(PATIENCE).await?;
        responses.extend((message.subject == inbox).then_some(message.payload));
    }
    Ok(responses)
}

/// Sends a JetStream request until it succeeds.
pub(crate) async fn api(client: &mut Raw, subject: &str, body: &Value) -> Result<Value> {
    wait_until(subject, PATIENCE, async || {
        let response = client.request_json(subject, &body.to_string()).await?;
        ensure!(response.get("error").is_none(), "{response}");
        Ok(Some(response))
    })
    .await
}

#[tokio::test]
async fn a_revocation_and_a_deletion_reach_every_server_and_survive_restarts() -> Result<()> {
    let (operator, account, doomed) = (Operator::new(), KeyPair::new_account(), KeyPair::new_account());
    let mut cluster = operator.start(3, FULL, &[]).await?;
    // Both JWTs of the account have the same `iat`, as those of a script do.
    let issued_at = now();
    operator.push(cluster.node(0), &account, &json!({ "iat": issued_at })).await?;
    operator.push(cluster.node(1), &doomed, &json!({})).await?;
    let [ann, bob] = std::array::from_fn(|_| User::new(&account, &json!({ "iat": issued_at })));
    let of_doomed = User::new(&doomed, &json!({}));
    let mut clients = Vec::new();
    for node in cluster.nodes() {
        clients.push([
            ann.login_eventually(node).await?,
            bob.login(node).await?,
            of_doomed.login_eventually(node).await?,
        ]);
    }
    cluster.kill(2)?;

    let revoking =
        json!({ "iat": issued_at, "nats": { "revocations": { ann.key.public_key(): issued_at } } });
    let mut admin = operator.admin(cluster.node(1)).await?;
    let mut servers = BTreeSet::new();
    for response in
        responses(&mut admin, "$SYS.REQ.CLAIMS.UPDATE", &operator.account(&account, &revoking), 2).await?
    {
        let response: Value = serde_json::from_str(&response)?;
        assert_eq!(
            response["data"],
            json!({ "account": account.public_key(), "code": 200, "message": "jwt updated" })
        );
        servers.insert(response["server"]["name"].to_string());
    }
    assert_eq!(servers.len(), 2);
    let deletion = json!({ "nats": { "accounts": [doomed.public_key()] } });
    let deletion = sign("generic", &operator.key, &operator.key.public_key(), &deletion);
    let deleted = admin.request_json("$SYS.REQ.CLAIMS.DELETE", &deletion).await?;
    assert_eq!(deleted["data"]["message"], "deleted 1 accounts", "{deleted}");

    for [ann, bob, of_doomed] in &mut clients[..2] {
        assert_eq!(closing_errors(ann).await?, ["User Authentication Revoked"]);
        assert_eq!(closing_errors(of_doomed).await?, ["Account Authentication Expired"]);
        assert!(errors_of(bob, "").await?.is_empty());
    }
    cluster.start(2)?;
    bob.login_eventually(cluster.node(2)).await?;
    refused(ann.login(cluster.node(2)).await).context("on the server that was down")?;
    refused(of_doomed.login(cluster.node(2)).await).context("on the server that was down")?;

    cluster.kill_all(|| ())?;
    cluster.start(2)?;
    cluster.node(2).logs("the end of the wait", PATIENCE, "no other server is connected yet").await?;
    cluster.start(0)?;
    for node in [cluster.node(2), cluster.node(0)] {
        bob.login_eventually(node).await?;
        refused(ann.login(node).await)?;
        refused(of_doomed.login(node).await)?;
    }
    let reissued = sign(
        "user",
        &account,
        &ann.key.public_key(),
        &json!({ "iat": issued_at + 1, "nats": { "subs": -1 } }),
    );
    User { jwt: reissued, ..ann }.login(cluster.node(2)).await.map(drop)
}

#[tokio::test]
async fn forged_foreign_and_older_tokens_are_not_stored() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let stored = operator.account(&account, &json!({}));
    let cluster = operator.start(1, FULL, std::slice::from_ref(&stored)).await?;
    let (node, key) = (cluster.node(0), account.public_key());
    let mut admin = operator.admin(node).await?;
    let foreign = Operator::new();
    let delete = |by: &Operator, key: String| {
        sign("generic", &by.key, &by.key.public_key(), &json!({ "nats": { "accounts": [key] } }))
    };
    let exporting =
        json!({ "nats": { "exports": [{ "subject": "a", "type": "stream" }], "limits": { "exports": 0 } } });

    for (subject, body, reason) in [
        ("CLAIMS.UPDATE", "garbage".to_owned(), "malformed"),
        ("CLAIMS.UPDATE", stored.replacen(".eyJ", ".IHsi", 1), "JWT"),
        ("CLAIMS.UPDATE", foreign.account(&account, &json!({})), "not a trusted operator key"),
        ("CLAIMS.UPDATE", operator.account(&account, &json!({ "iat": now() - 600 })), "issued later"),
        ("CLAIMS.UPDATE", operator.account(&account, &json!({ "iat": now() + 6000 })), "in the future"),
        ("CLAIMS.UPDATE", operator.account(&account, &exporting), "more exports"),
        ("ACCOUNT.OTHER.CLAIMS.UPDATE", stored.clone(), "another account"),
        ("CLAIMS.DELETE", delete(&foreign, key.clone()), "self-signed by a trusted"),
        ("CLAIMS.DELETE", delete(&operator, operator.system.public_key()), "other than the system account"),
    ] {
        let response = admin.request_json(&format!("$SYS.REQ.{subject}"), &body).await?;
        assert!(
            response["error"]["description"].as_str().is_some_and(|text| text.contains(reason)),
            "{response}"
        );
        node.logs("the refusal", PATIENCE, reason).await?;
    }

    let mut tenant = User::new(&account, &json!({})).login(node).await?;
    assert_eq!(tenant.request("$SYS.REQ.CLAIMS.LIST", "", "").await?.status(), "503");
    assert_eq!(
        admin.request(&format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP"), "", "").await?.payload,
        stored
    );
    assert_eq!(admin.request("$SYS.REQ.ACCOUNT.OTHER.CLAIMS.LOOKUP", "", "").await?.payload, "");
    let listed = admin.request_json("$SYS.REQ.CLAIMS.LIST", "").await?;
    assert_eq!(listed["data"], json!(BTreeSet::from([key.clone(), operator.system.public_key()])));
    let pack = responses(&mut admin, "$SYS.REQ.CLAIMS.PACK", "", 3).await?;
    assert!(pack.contains(&format!("{key}|{stored}")) && pack[2].is_empty(), "{pack:?}");
    Ok(())
}

#[tokio::test]
async fn the_streams_of_an_account_wait_for_its_jwt() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let claims = json!({ "nats": { "limits": { "disk_storage": -1 } } });
    let mut cluster = operator.start(1, FULL, &[]).await?;
    operator.push(cluster.node(0), &account, &claims).await?;
    let user = User::new(&account, &json!({}));
    let mut client = user.login(cluster.node(0)).await?;
    api(&mut client, "$JS.API.STREAM.CREATE.S", &json!({ "name": "S" })).await?;
    api(
        &mut client,
        "$JS.API.CONSUMER.CREATE.S.C",
        &json!({ "stream_name": "S", "config": { "durable_name": "C" } }),
    )
    .await?;
    api(&mut client, "S", &json!("kept")).await?;

    cluster.kill(0)?;
    std::fs::write(resolver_dir(&cluster, 0).join(format!("{}.jwt", account.public_key())), "corrupt")?;
    cluster.start(0)?;
    operator.admin(cluster.node(0)).await?;
    refused(user.login(cluster.node(0)).await)?;
    operator.push(cluster.node(0), &account, &claims).await?;

    let mut client = user.login(cluster.node(0)).await?;
    assert_eq!(api(&mut client, "$JS.API.CONSUMER.INFO.S.C", &json!({})).await?["num_pending"], 1);
    assert_eq!(client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "", "").await?.payload, "\"kept\"");
    Ok(())
}

#[tokio::test]
async fn a_memory_resolver_follows_its_preloads_on_reload() -> Result<()> {
    let operator = Operator::new();
    let [stays, leaves, arrives] = std::array::from_fn(|_| KeyPair::new_account());
    let [first, second, third] =
        [&stays, &leaves, &arrives].map(|account| operator.account(account, &json!({})));
    let cluster = operator.start(1, MEMORY, &[first, second.clone()]).await?;
    let node = cluster.node(0);
    let (revoked, other) = (User::new(&stays, &json!({})), User::new(&stays, &json!({})));
    let (mut staying, mut leaving) =
        (other.login(node).await?, User::new(&leaves, &json!({})).login(node).await?);
    operator
        .push(node, &stays, &json!({ "nats": { "revocations": { revoked.key.public_key(): now() } } }))
        .await?;
    assert_eq!(operator.try_push(node, &third).await?["error"]["code"], 500);

    cluster
        .reload(0, &[(&second, &third), (&leaves.public_key(), &arrives.public_key())], "Reloaded server")
        .await?;

    closing_errors(&mut leaving).await?;
    User::new(&arrives, &json!({})).login(node).await?;
    assert!(errors_of(&mut staying, "").await?.is_empty());
    refused(revoked.login(node).await).context("a reload does not undo a push")
}

#[tokio::test]
async fn a_stored_jwt_of_the_system_account_needs_no_preload() -> Result<()> {
    let (operator, dir) = (Operator::new(), Dir::new("stored-jwts")?);
    let revoked = User::new(&operator.system, &json!({}));
    let claims = json!({ "nats": { "revocations": { revoked.key.public_key(): now() } } });
    let file = dir.path().join(format!("{}.jwt", operator.system.public_key()));
    std::fs::write(file, operator.account(&operator.system, &claims))?;

    let resolver = format!("resolver {{ type: full, dir: \"{}\" }}", dir.path().display());
    let cluster = start_servers(1, format!("{}{resolver}", operator.config())).await?;

    operator.admin(cluster.node(0)).await?;
    refused(revoked.login(cluster.node(0)).await)
}

#[tokio::test]
async fn a_cache_asks_a_lookup_service_and_takes_only_the_right_jwt() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let cluster =
        operator.start(1, "resolver { type: cache, dir: \"RESOLVER_DIR\", timeout: \"20s\" }", &[]).await?;
    let (node, user) = (cluster.node(0), User::new(&account, &json!({})));
    refused(user.login(node).await).context("without a service")?;
    let mut service = operator.admin(node).await?;
    errors_of(&mut service, &format!("SUB $SYS.REQ.ACCOUNT.{}.CLAIMS.LOOKUP 1\r\n", account.public_key()))
        .await?;
    let responses = [
        String::new(),
        "garbage".to_owned(),
        Operator::new().account(&account, &json!({})),
        operator.account(&KeyPair::new_account(), &json!({})),
        operator.account(&account, &json!({ "iat": now() + 6000 })),
        operator.account(&account, &json!({})),
    ];
    let respond = async {
        let request = service.next_message(PATIENCE).await?;
        for response in &responses {
            service.publish(&request.reply, "", "", response).await?;
        }
        Ok(())
    };

    tokio::try_join!(user.login(node), respond)?;

    let stored = resolver_dir(&cluster, 0).join(format!("{}.jwt", account.public_key()));
    assert_eq!(std::fs::read_to_string(stored)?, responses[5]);
    Ok(())
}

/// Serves JWTs by their keys below `/accounts/`.
async fn serve_accounts(listener: TcpListener, accounts: Arc<Mutex<BTreeMap<String, String>>>) -> Result<()> {
    loop {
        let (reader, mut writer) = listener.accept().await?.0.into_split();
        let mut lines = BufReader::new(reader).lines();
        let request = lines.next_line().await?.unwrap_or_default();
        while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
        let key =
            request.split(' ').nth(1).and_then(|path| path.strip_prefix("/accounts/")).unwrap_or_default();
        let found = if key.is_empty() {
            Some(String::new())
        } else {
            accounts.lock().expect("no panic").get(key).cloned()
        };
        let (status, body) = found.map_or(("404 Not Found", String::new()), |jwt| ("200 OK", jwt));
        let response =
            format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        writer.write_all(response.as_bytes()).await?;
    }
}

#[tokio::test]
async fn a_url_resolver_fetches_an_account_on_first_use_for_all_servers() -> Result<()> {
    let (operator, account, swapped) = (Operator::new(), KeyPair::new_account(), KeyPair::new_account());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let settings =
        format!("{}resolver: URL(\"http://{}/accounts/\")", operator.config(), listener.local_addr()?);
    let accounts = Arc::new(Mutex::new(BTreeMap::new()));
    let offer = |key: &KeyPair, jwt: &str| {
        accounts.lock().expect("no panic").insert(key.public_key(), jwt.to_owned())
    };
    offer(&operator.system, &operator.account(&operator.system, &json!({})));
    let scenario = async {
        let cluster = start_servers(3, settings).await?;
        let user = User::new(&account, &json!({}));
        refused(user.login(cluster.node(0)).await)?;
        let jwt = operator.account(&account, &json!({ "nats": { "limits": { "disk_storage": -1 } } }));
        offer(&account, &jwt);
        offer(&swapped, &jwt);

        let mut client = user.login(cluster.node(0)).await?;
        api(&mut client, "$JS.API.STREAM.CREATE.S", &json!({ "name": "S", "num_replicas": 3 })).await?;
        refused(User::new(&swapped, &json!({})).login(cluster.node(0)).await)?;
        accounts.lock().expect("no panic").clear();
        let mut elsewhere = user.login_eventually(cluster.node(2)).await?;
        assert_eq!(api(&mut elsewhere, "S", &json!("x")).await?["stream"], "S");
        Ok(())
    };
    tokio::select! {
        failed = serve_accounts(listener, Arc::clone(&accounts)) => failed,
        done = scenario => done,
    }
}

#[tokio::test]
async fn an_account_that_the_resolver_lacks_at_a_start_is_listed_until_it_is_fetched() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let settings =
        format!("{}resolver: URL(\"http://{}/accounts/\")", operator.config(), listener.local_addr()?);
    let served = BTreeMap::from([
        (operator.system.public_key(), operator.account(&operator.system, &json!({}))),
        (
            account.public_key(),
            operator.account(&account, &json!({ "nats": { "limits": { "disk_storage": -1 } } })),
        ),
    ]);
    let accounts = Arc::new(Mutex::new(served.clone()));
    let scenario = async {
        let (mut cluster, user) = (start_servers(1, settings).await?, User::new(&account, &json!({})));
        let mut client = user.login_eventually(cluster.node(0)).await?;
        api(&mut client, "$JS.API.STREAM.CREATE.S", &json!({ "name": "S" })).await?;
        cluster.stop(0).await?;
        accounts.lock().expect("no panic").remove(&account.public_key());
        cluster.start(0)?;
        let problems = async || cluster.node(0).monitoring("/problemz").await.map(|list| list.to_string());

        let listed = wait_until("the account is listed", PATIENCE, async || {
            Ok(Some(problems().await?).filter(|list| list.contains("account_missing")))
        })
        .await?;
        ensure!(listed.contains("check that the resolver is reachable"), "{listed}");
        ensure!(!listed.contains("and reload"), "{listed}");

        accounts.lock().expect("no panic").clone_from(&served);
        user.login_eventually(cluster.node(0)).await?;
        wait_until("the problem ends", PATIENCE, async || {
            Ok((!problems().await?.contains("account_missing")).then_some(()))
        })
        .await
    };
    tokio::select! {
        failed = serve_accounts(listener, Arc::clone(&accounts)) => failed,
        done = scenario => done,
    }
}
