//! Exports, imports and mappings in account JWTs.

use anyhow::Result;
use levee_tests::raw::{Frame, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::issuer::{FULL, Operator, User, now, sign};
use crate::login::errors_of;

/// Publishes on each subject, and returns the subjects that the importer receives.
async fn imported(exporter: &mut Raw, importer: &mut Raw, subjects: &[&str]) -> Result<Vec<String>> {
    errors_of(
        exporter,
        &subjects.iter().map(|subject| format!("PUB {subject} 0\r\n\r\n")).collect::<String>(),
    )
    .await?;
    let subject = |frame| if let Frame::Message(message) = frame { Some(message.subject) } else { None };
    Ok(importer.until_pong().await?.into_iter().filter_map(subject).collect())
}

#[tokio::test]
async fn a_private_import_lasts_as_long_as_its_activation() -> Result<()> {
    let operator = Operator::new();
    let cluster = operator.start(1, FULL, &[]).await?;
    let node = cluster.node(0);
    let [exporter, importer, stranger] = std::array::from_fn(|_| KeyPair::new_account());
    let subjects = ["good", "revoked", "expiring", "forged", "borrowed", "narrow", "missing"];
    let exporting = |revocations: Value| {
        let export = |subject: &str| {
            let revocations = if subject == "revoked" { revocations.clone() } else { json!({}) };
            json!({ "subject": subject, "type": "stream", "token_req": true, "revocations": revocations })
        };
        json!({ "nats": { "exports": subjects.map(export) } })
    };
    let import = |subject: &str| {
        let issuer = if subject == "forged" { &stranger } else { &exporter };
        let holder = if subject == "borrowed" { &stranger } else { &importer };
        let claims = json!({
            "exp": now() + if subject == "expiring" { 8 } else { 6000 },
            "nats": { "kind": "stream", "subject": if subject == "narrow" { "other" } else { subject } },
        });
        let token = if subject == "missing" {
            String::new()
        } else {
            sign("activation", issuer, &holder.public_key(), &claims)
        };
        json!({
            "account": exporter.public_key(), "subject": subject, "local_subject": format!("in.{subject}"), "type": "stream",
            "token": token
        })
    };
    // The importer arrives first.
    operator.push(node, &importer, &json!({ "nats": { "imports": subjects.map(import) } })).await?;
    let mut receiver = User::new(&importer, &json!({})).login(node).await?;
    errors_of(&mut receiver, "SUB > 1\r\n").await?;
    operator.push(node, &exporter, &exporting(json!({}))).await?;
    let mut sender = User::new(&exporter, &json!({})).login(node).await?;
    assert_eq!(
        imported(&mut sender, &mut receiver, &subjects).await?,
        ["in.good", "in.revoked", "in.expiring"]
    );

    operator.push(node, &exporter, &exporting(json!({ importer.public_key(): now() }))).await?;

    assert!(imported(&mut sender, &mut receiver, &["revoked"]).await?.is_empty());
    wait_until("the activation expires", PATIENCE, async || {
        Ok((imported(&mut sender, &mut receiver, &subjects).await? == ["in.good"]).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_request_crosses_through_a_service_import_and_a_mapping() -> Result<()> {
    let (operator, exporter, importer) = (Operator::new(), KeyPair::new_account(), KeyPair::new_account());
    let exporting = json!({ "nats": {
        "exports": [{ "subject": "price.*", "type": "service", "account_token_position": 2 }],
        "mappings": { "price.*": [{ "subject": "v2.price.{{wildcard(1)}}" }] },
    } });
    let own = format!("price.{}", importer.public_key());
    let import = |subject: &str, local: &str| json!({ "account": exporter.public_key(), "subject": subject, "local_subject": local, "type": "service" });
    let importing =
        json!({ "nats": { "imports": [import(&own, "price"), import("price.OTHER", "stolen")] } });
    let accounts = [operator.account(&exporter, &exporting), operator.account(&importer, &importing)];
    let cluster = operator.start(1, FULL, &accounts).await?;
    let mut service = User::new(&exporter, &json!({})).login(cluster.node(0)).await?;
    errors_of(&mut service, "SUB v2.> 1\r\n").await?;
    let mut client = User::new(&importer, &json!({})).login(cluster.node(0)).await?;

    let respond = async {
        let request = service.next_message(PATIENCE).await?;
        service.publish(&request.reply, "", "", &request.subject).await
    };
    let (response, ()) = tokio::try_join!(client.request("price", "", ""), respond)?;

    assert_eq!(response.payload, format!("v2.{own}"));
    assert_eq!(client.request("stolen", "", "").await?.status(), "503");
    Ok(())
}
