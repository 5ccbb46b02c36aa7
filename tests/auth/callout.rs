//! Auth callout, with a configuration file and with an operator.

use anyhow::{Context as _, Result};
use async_nats::{Client, ConnectOptions, Subscriber};
use futures::StreamExt as _;
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::ports::Port;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::{KeyPair, XKey};
use serde_json::{Value, json};

use crate::authors;
use crate::issuer::{FULL, Operator, User, now, sign, start_servers, verified_claims};
use crate::login::{closing_errors, errors_of, login, refused};

/// A callout service whose responses the test writes.
struct Service {
    client: Client,
    requests: Subscriber,
    xkey: Option<XKey>,
}

impl Service {
    async fn connect(node: &Node, options: ConnectOptions, xkey: Option<XKey>) -> Result<Self> {
        let client = options.connect(node.url()).await?;
        let requests = client.subscribe("$SYS.REQ.USER.AUTH").await?;
        client.flush().await?;
        Ok(Self { client, requests, xkey })
    }

    /// Logs in with these options, while the service answers the request's claims with `respond`.
    async fn login(
        &mut self,
        node: &Node,
        options: Value,
        respond: impl FnOnce(&Value) -> String,
    ) -> Result<Raw> {
        let serve = async {
            let request = tokio::time::timeout(PATIENCE, self.requests.next()).await?.context("a request")?;
            let keys = match &self.xkey {
                Some(own) => {
                    let header = request.headers.as_ref().and_then(|headers| headers.get("Nats-Server-Xkey"));
                    Some((own, XKey::from_public_key(header.context("the server's key")?.as_str())?))
                }
                None => None,
            };
            let plain = keys.as_ref().map(|(own, server)| own.open(&request.payload, server)).transpose()?;
            let claims = verified_claims(std::str::from_utf8(plain.as_deref().unwrap_or(&request.payload))?)?;
            let response = respond(&claims).into_bytes();
            let sealed = keys.map(|(own, server)| own.seal(&response, &server)).transpose()?;
            self.client
                .publish(request.reply.context("a reply subject")?, sealed.unwrap_or(response).into())
                .await?;
            anyhow::Ok(())
        };
        let (login, served) = tokio::join!(login(node, options, None), serve);
        served.and(login)
    }
}

fn user_key(request: &Value) -> &str {
    request["nats"]["user_nkey"].as_str().unwrap_or_default()
}

/// A response with a user JWT that `issuer` signs.
fn accept(request: &Value, signer: &KeyPair, issuer: &KeyPair, user: &Value) -> String {
    let jwt = sign("user", issuer, user_key(request), user);
    respond(request, signer, &json!({ "jwt": jwt }))
}

fn respond(request: &Value, signer: &KeyPair, nats: &Value) -> String {
    sign("authorization_response", signer, user_key(request), &json!({ "aud": request["iss"], "nats": nats }))
}

async fn whoami(client: &mut Raw) -> Result<(Value, Value)> {
    let mut info = client.request_json("$SYS.REQ.USER.INFO", "").await?["data"].take();
    Ok((info["user"].take(), info["account"].take()))
}

fn config(issuer: &KeyPair, more: &str) -> String {
    format!(
        "accounts {{
           AUTH {{ users: [{{ user: auth, password: pw }}] }}
           APP {{}}
           OPS {{ users: [{{ user: ops, password: pw }}] }}
         }}
         authorization {{ timeout: 3, auth_callout {{ issuer: {}, account: AUTH, auth_users: [auth], {more} }} }}",
        issuer.public_key()
    )
}

fn service_user() -> ConnectOptions {
    ConnectOptions::with_user_and_password("auth".into(), "pw".into())
}

#[tokio::test]
async fn a_service_on_another_server_places_clients_with_encrypted_requests() -> Result<()> {
    let (issuer, xkey) = (KeyPair::new_account(), XKey::new());
    let cluster =
        start_servers(2, config(&issuer, &format!("xkey: {}, allowed_accounts: [APP]", xkey.public_key())))
            .await?;
    let node = cluster.node(0);
    let mut service = Service::connect(cluster.node(1), service_user(), Some(xkey)).await?;
    wait_until("the route", PATIENCE, async || {
        Ok((node.monitoring("/routez").await?["num_routes"] != 0).then_some(()))
    })
    .await?;
    let server_id = Raw::connect(node.address()).await?.info()["server_id"].clone();

    let options = json!({ "user": "ann", "pass": "s3cret", "name": "app" });
    let mut ann = service
        .login(node, options, |request| {
            let nats = &request["nats"];
            assert_eq!((&request["iss"], &request["sub"]), (&server_id, &json!(issuer.public_key())));
            assert_eq!(
                (&request["aud"], &nats["type"]),
                (&json!("nats-authorization-request"), &json!("authorization_request"))
            );
            assert_eq!(
                (&nats["server_id"]["name"], &nats["client_info"]["host"]),
                (&json!("n1"), &json!("127.0.0.1"))
            );
            assert_eq!(
                (&nats["connect_opts"]["user"], &nats["connect_opts"]["pass"]),
                (&json!("ann"), &json!("s3cret"))
            );
            accept(request, &issuer, &issuer, &json!({ "aud": "APP", "name": "ann@example.com" }))
        })
        .await?;
    assert_eq!(whoami(&mut ann).await?, (json!("ann@example.com"), json!("APP")));

    let short = json!({ "aud": "APP", "exp": now() + 6, "nats": { "pub": { "allow": ["a"] } } });
    let mut bob = service.login(node, json!({}), |request| accept(request, &issuer, &issuer, &short)).await?;
    assert_eq!(errors_of(&mut bob, "PUB b 0\r\n\r\n").await?, ["Permissions Violation for Publish to \"b\""]);
    login(node, json!({ "user": "ops", "pass": "pw" }), None)
        .await
        .context("an account that is not delegated")?;
    assert_eq!(closing_errors(&mut bob).await?, ["User Authentication Expired"]);
    if cluster.program().is_levee() {
        cluster.reload(0, &[], "Reloaded server").await?;
        assert!(errors_of(&mut ann, "").await?.is_empty(), "a reload does not ask the service again");
    }
    Ok(())
}

#[tokio::test]
async fn a_deny_entry_with_the_own_domain_holds_in_a_response_and_in_the_file() -> Result<()> {
    let (issuer, denied) = (KeyPair::new_account(), "$JS.hub.API.STREAM.DELETE.>");
    let restricted = format!("user: ops, permissions {{ publish {{ deny: \"{denied}\" }} }}");
    let extra = config(&issuer, "allowed_accounts: [APP]").replace("user: ops", &restricted);
    let setup = Setup { extra, jetstream: "domain: hub".to_owned(), started: 0, ..Setup::default() };
    let mut cluster = Cluster::with(setup).await?;
    cluster.start(0)?;
    let node = cluster.node(0);
    node.logs("the start", PATIENCE, "Server is ready").await?;
    let mut service = Service::connect(node, service_user(), None).await?;
    let claims = json!({ "aud": "APP", "nats": { "pub": { "deny": [denied] } } });
    let issued = service.login(node, json!({}), |request| accept(request, &issuer, &issuer, &claims)).await?;

    for mut client in [issued, login(node, json!({ "user": "ops", "pass": "pw" }), None).await?] {
        for (subject, errors) in
            [("hub.API.STREAM.DELETE.S", 1), ("API.STREAM.DELETE.S", 1), ("hub.API.INFO", 0)]
        {
            let found = errors_of(&mut client, &format!("PUB $JS.{subject} 0\r\n\r\n")).await?;
            assert_eq!(found.len(), errors, "{subject}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn refusals_forgeries_replays_and_silence_admit_no_client() -> Result<()> {
    let (issuer, forger, app) = (KeyPair::new_account(), KeyPair::new_account(), json!({ "aud": "APP" }));
    let cluster = start_servers(1, config(&issuer, "")).await?;
    let node = cluster.node(0);
    let mut service = Service::connect(node, service_user(), None).await?;
    let mut recorded = String::new();
    let record = |request: &Value| {
        recorded = accept(request, &issuer, &issuer, &app);
        recorded.clone()
    };
    service.login(node, json!({ "user": "ann" }), record).await?;

    type Responder<'a> = &'a dyn Fn(&Value) -> String;
    let cases: [(Responder<'_>, &str); 7] = [
        (&|request| respond(request, &issuer, &json!({ "error": "no\nway" })), r#"refused: "no\\nway""#),
        (&|_| recorded.clone(), "for another request"),
        (&|request| accept(request, &issuer, &forger, &app), "must be signed by `issuer`"),
        (&|request| accept(request, &forger, &forger, &app), "unknown key"),
        (&|request| accept(request, &issuer, &issuer, &json!({ "aud": "NONE" })), "no account \"NONE\""),
        (&|request| accept(request, &issuer, &issuer, &json!({ "aud": "APP", "exp": 1 })), "has expired"),
        (&|_| String::new(), "malformed"),
    ];
    for (response, reason) in cases {
        // The right password of a configured user does not bypass the service.
        refused(service.login(node, json!({ "user": "ops", "pass": "pw" }), response).await)
            .context(reason)?;
        if cluster.program().is_levee() {
            node.logs("the reason", PATIENCE, reason).await?;
        }
    }
    refused(login(node, json!({ "user": "auth", "pass": "wrong" }), None).await)?;
    let mut insider = login(node, json!({ "user": "auth", "pass": "pw" }), None).await?;
    assert_eq!(errors_of(&mut insider, "PUB $SYS.REQ.USER.AUTH 0\r\n\r\n").await?.len(), 1);
    service.requests.unsubscribe().await?;
    refused(login(node, json!({ "user": "ann" }), None).await)
}

#[tokio::test]
async fn an_account_delegates_its_sentinel_to_a_service() -> Result<()> {
    let (operator, xkey) = (Operator::new(), XKey::new());
    let [auth, app, other] = std::array::from_fn(|_| KeyPair::new_account());
    let own = User::new(&auth, &json!({}));
    let sentinel = User::new(&auth, &json!({ "nats": { "bearer_token": true, "pub": { "deny": [">"] } } }));
    let authorization = json!({ "auth_users": [own.key.public_key()], "allowed_accounts": [app.public_key()], "xkey": xkey.public_key() });
    let accounts = [
        operator.account(&auth, &json!({ "nats": { "authorization": authorization } })),
        operator.account(&app, &json!({})),
        operator.account(&other, &json!({})),
    ];
    let settings = format!("{FULL}\ndefault_sentinel: {}\nauthorization {{ timeout: 3 }}", sentinel.jwt);
    let cluster = operator.start(1, &settings, &accounts).await?;
    let node = cluster.node(0);
    let creds = format!(
        "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
        own.jwt,
        own.key.seed()?
    );
    let mut service = Service::connect(node, ConnectOptions::with_credentials(&creds)?, Some(xkey)).await?;
    let user = json!({ "name": "ann" });

    let place = |request: &Value| {
        assert_eq!(
            (&request["sub"], &request["nats"]["connect_opts"]["auth_token"]),
            (&json!(auth.public_key()), &json!("t"))
        );
        accept(request, &auth, &app, &user)
    };
    let mut ann = service.login(node, json!({ "auth_token": "t" }), place).await?;
    assert_eq!(whoami(&mut ann).await?.1, app.public_key());
    let options = json!({ "jwt": sentinel.jwt });
    refused(service.login(node, options, |request| accept(request, &auth, &other, &user)).await)?;

    if cluster.program().is_levee() {
        refused(service.login(node, json!({}), |request| accept(request, &app, &app, &user)).await)?;
        operator.push(node, &app, &json!({ "nats": { "revocations": { "*": now() } } })).await?;
        assert_eq!(closing_errors(&mut ann).await?, ["User Authentication Revoked"]);
    }
    Ok(())
}

#[tokio::test]
async fn a_trigger_works_until_the_jwt_that_was_issued_to_its_author_expires() -> Result<()> {
    let (issuer, port) = (KeyPair::new_account(), Port::take()?);
    let config = config(&issuer, "").replace("APP {}", "APP { jetstream: enabled }");
    let cluster = start_servers(1, format!("{config}\n{}", authors::gateway_settings(&port))).await?;
    let node = cluster.node(0);
    let mut service = Service::connect(node, service_user(), None).await?;
    let mut log_in = async |name: &str, expires: u64| {
        let user = json!({ "aud": "APP", "name": name, "exp": expires });
        service.login(node, json!({ "user": name }), |request| accept(request, &issuer, &issuer, &user)).await
    };
    let mut admin = log_in("admin", 0).await?;
    authors::create_buses(&mut admin).await?;

    // On a slow machine the user may expire before it has written the trigger.
    wait_until("the trigger", PATIENCE, async || {
        authors::write_trigger(&mut log_in("brief", now() + 3).await?).await.map(Some)
    })
    .await?;
    assert_eq!(authors::suspended(&mut admin, "expired").await?, "brief");
    admin.request_json("bus.b.x", "1").await?;
    authors::write_trigger(&mut admin).await?;

    authors::delivered(&mut admin, 1).await
}
