//! User JWTs on one server: the trust chain, permissions, limits, scopes and expiry.

use anyhow::{Context as _, Result};
use levee_tests::raw::Raw;
use levee_tests::wait::PATIENCE;
use nkeys::KeyPair;
use serde_json::json;

use crate::issuer::{FULL, MEMORY, Operator, User, now, start_servers};
use crate::login::{closing_errors, errors_of, login, refused, signature};

#[tokio::test]
async fn a_user_outside_of_the_trust_chain_is_refused_and_logged() -> Result<()> {
    let operator = Operator::new();
    let [account, signer, foreign, expired, stranger] = std::array::from_fn(|_| KeyPair::new_account());
    let revoked = User::new(&account, &json!({}));
    let claims = json!({ "nats": {
        "signing_keys": [signer.public_key()], "revocations": { revoked.key.public_key(): now() + 60 }
    } });
    let accounts = [
        operator.account(&account, &claims),
        operator.account(&expired, &json!({ "exp": now() - 5 })),
        Operator::new().account(&foreign, &json!({})),
    ];
    let cluster = operator.start(1, MEMORY, &accounts).await?;
    let node = cluster.node(0);
    let of_account = json!({ "nats": { "issuer_account": account.public_key() } });
    let good = User::new(&account, &json!({ "nats": { "src": ["127.0.0.0/8"] } }));
    let mut first = Raw::connect(node.address()).await?;
    let recorded = json!({ "jwt": good.jwt, "sig": signature(&first, &good.key)? });
    first.hello(&recorded).await?;
    User::new(&signer, &of_account).login(node).await?;

    let restricted = |nats| User::new(&account, &json!({ "nats": nats }));
    let with_jwt = |jwt: String| User { key: good.key.clone(), jwt };
    let (claims, _) = good.jwt.rsplit_once('.').context("a JWT")?;
    let (_, other_signature) = revoked.jwt.rsplit_once('.').context("a JWT")?;
    let cases = [
        (with_jwt(format!("{claims}.{other_signature}")), "signature of the JWT is not its issuer's"),
        (with_jwt("eyJ.not.base64!".to_owned()), "the JWT is malformed"),
        (with_jwt(accounts[0].clone()), "not of type user"),
        (with_jwt(String::new()), "has no user JWT"),
        (User { key: KeyPair::new_user(), jwt: good.jwt.clone() }, "does not match the nonce"),
        (User::new(&stranger, &of_account), "is not a signing key of account"),
        (User::new(&foreign, &json!({})), "is unknown"),
        (User::new(&expired, &json!({})), "the account JWT has expired"),
        (User::new(&account, &json!({ "exp": now() - 5 })), "the user JWT has expired"),
        (User::new(&account, &json!({ "nbf": now() + 600 })), "not valid yet"),
        (restricted(json!({ "src": ["192.0.2.0/24"] })), "from this address"),
        (restricted(json!({ "allowed_connection_types": ["MQTT"] })), "connection type STANDARD"),
        (revoked, "is revoked"),
    ];
    for (user, reason) in &cases {
        refused(user.login(node).await).context(*reason)?;
    }
    refused(login(node, recorded, None).await).context("a replayed signature")?;
    if cluster.program().is_levee() {
        for (_, reason) in &cases {
            node.logs("the reason", PATIENCE, &format!("authentication error: .*{reason}")).await?;
        }
        assert!(!node.log().contains(&good.jwt));
    }
    Ok(())
}

#[tokio::test]
async fn default_permissions_and_limits_apply_and_follow_the_account() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let allowing = |subject: &str, conn: i64| json!({ "nats": { "default_permissions": { "pub": { "allow": [subject] } }, "limits": { "conn": conn } } });
    let cluster = operator.start(1, FULL, &[operator.account(&account, &allowing("a", 3))]).await?;
    let node = cluster.node(0);
    let plain = User::new(&account, &json!({ "nats": { "pub": {}, "sub": {} } }));
    let limited =
        User::new(&account, &json!({ "nats": { "sub": { "deny": ["x"] }, "subs": 2, "payload": 4 } }));
    let (mut oldest, mut own, mut newest) =
        (plain.login(node).await?, limited.login(node).await?, plain.login(node).await?);
    let publish = "PUB a 0\r\n\r\nPUB b 0\r\n\r\n";

    assert_eq!(errors_of(&mut oldest, publish).await?, ["Permissions Violation for Publish to \"b\""]);
    assert!(errors_of(&mut own, publish).await?.is_empty(), "default permissions are not merged");
    assert_eq!(
        errors_of(&mut own, "SUB a 1\r\nSUB b 2\r\nSUB c 3\r\nUNSUB 2\r\n").await?,
        ["maximum subscriptions exceeded"]
    );
    let full = plain.login(node).await.err().context("a fourth connection")?;
    assert!(full.to_string().contains("maximum account active connections exceeded"), "{full}");

    operator.push(node, &account, &allowing("b", 2)).await?;
    assert_eq!(closing_errors(&mut newest).await?, ["maximum account active connections exceeded"]);
    assert_eq!(errors_of(&mut oldest, publish).await?, ["Permissions Violation for Publish to \"a\""]);
    own.send(b"PUB a 5\r\n12345\r\n").await?;
    assert_eq!(closing_errors(&mut own).await?, ["Maximum Payload Violation"]);
    Ok(())
}

#[tokio::test]
async fn a_scoped_key_gives_its_template_until_the_scope_changes() -> Result<()> {
    let (operator, account, scoped) = (Operator::new(), KeyPair::new_account(), KeyPair::new_account());
    let with_scope = |subject: &str| {
        let template = json!({ "pub": { "allow": [subject, "{{tag(missing)}}"] } });
        let scope =
            json!({ "kind": "user_scope", "key": scoped.public_key(), "role": "r", "template": template });
        json!({ "name": "shop", "nats": { "signing_keys": [scope] } })
    };
    let claims = with_scope("{{account-name()}}.{{tag(team)}}.{{name()}}");
    let cluster = operator.start(1, FULL, &[operator.account(&account, &claims)]).await?;
    let node = cluster.node(0);
    let user = json!({ "name": "ann", "nats": { "issuer_account": account.public_key(), "tags": ["team:a", "team:b"] } });
    let mut client = User::with_exactly(&scoped, &user).login(node).await?;
    let mut unscoped = User::new(&account, &json!({})).login(node).await?;

    let publish = "PUB shop.a.ann 1\r\nx\r\nPUB shop.b.ann 0\r\n\r\nPUB shop.c.ann 0\r\n\r\n";
    assert_eq!(
        errors_of(&mut client, publish).await?,
        ["Permissions Violation for Publish to \"shop.c.ann\""]
    );
    let detail = node.monitoring(&format!("/accountz?acc={}", account.public_key())).await?;
    assert_eq!(detail["account_detail"]["name_tag"], "shop");
    refused(User::new(&scoped, &user).login(node).await).context("a scoped user with limits of its own")?;

    operator.push(node, &account, &with_scope("other")).await?;
    assert!(closing_errors(&mut client).await?.is_empty());
    assert!(errors_of(&mut unscoped, publish).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn expiry_disconnects_unless_the_account_was_renewed() -> Result<()> {
    let operator = Operator::new();
    let cluster = operator.start(1, FULL, &[]).await?;
    let node = cluster.node(0);
    let (ending, renewed, soon) =
        (KeyPair::new_account(), KeyPair::new_account(), json!({ "exp": now() + 8 }));
    operator.push(node, &ending, &soon).await?;
    operator.push(node, &renewed, &soon).await?;
    let mut of_ending = User::new(&ending, &json!({})).login(node).await?;
    let mut of_renewed = User::new(&renewed, &json!({})).login(node).await?;
    operator.push(node, &renewed, &json!({})).await?;
    let mut short = User::new(&renewed, &soon).login(node).await?;

    assert_eq!(closing_errors(&mut short).await?, ["User Authentication Expired"]);
    assert_eq!(closing_errors(&mut of_ending).await?, ["Account Authentication Expired"]);
    assert!(errors_of(&mut of_renewed, "").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_strict_operator_accepts_only_signing_keys_and_pinned_accounts() -> Result<()> {
    let (signing, mut operator) = (Operator::new(), Operator::new());
    operator.claims =
        json!({ "nats": { "strict_signing_key_usage": true, "signing_keys": [signing.key.public_key()] } });
    let [good, by_identity, unpinned, signer] = std::array::from_fn(|_| KeyPair::new_account());
    let claims = json!({ "nats": { "signing_keys": [signer.public_key()] } });
    let preload =
        [(&signing, &operator.system), (&signing, &good), (&operator, &by_identity), (&signing, &unpinned)]
            .map(|(issuer, account)| {
                format!("{}: {}", account.public_key(), issuer.account(account, &claims))
            });
    let pinned = format!("resolver_pinned_accounts: [{}, {}]", good.public_key(), by_identity.public_key());
    let settings =
        format!("{}{MEMORY}\n{pinned}\nresolver_preload {{\n{}\n}}", operator.config(), preload.join("\n"));
    let cluster = start_servers(1, settings).await?;
    let node = cluster.node(0);
    let user = |account: &KeyPair| {
        User::new(&signer, &json!({ "nats": { "issuer_account": account.public_key() } }))
    };

    user(&good).login(node).await?;
    refused(User::new(&good, &json!({})).login(node).await)?;
    refused(user(&by_identity).login(node).await)?;
    refused(user(&unpinned).login(node).await)
}
