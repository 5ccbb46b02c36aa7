//! Issues JWTs as `nats auth` does, and starts servers that trust their operator.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::login::login;

/// The time in Unix seconds.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Signs a token of a type. `claims` is merged into the defaults.
pub(crate) fn sign(kind: &str, issuer: &KeyPair, subject: &str, claims: &Value) -> String {
    let mut all = json!({ "iss": issuer.public_key(), "sub": subject, "iat": now(), "nats": { "type": kind, "version": 2 } });
    merge(&mut all, claims);
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let signed = [header, all].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).expect("it has its seed")))
}

/// The claims of a token, whose signature must be its issuer's.
pub(crate) fn verified_claims(token: &str) -> Result<Value> {
    let parts: Vec<&str> = token.split('.').collect();
    ensure!(parts.len() == 3, "not a JWT");
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1])?)?;
    let issuer = KeyPair::from_public_key(claims["iss"].as_str().unwrap_or_default())?;
    issuer.verify(parts[..2].join(".").as_bytes(), &URL_SAFE_NO_PAD.decode(parts[2])?)?;
    Ok(claims)
}

fn merge(into: &mut Value, from: &Value) {
    match from.as_object() {
        Some(fields) if into.is_object() => {
            fields.iter().for_each(|(name, value)| merge(&mut into[name], value))
        }
        _ => *into = from.clone(),
    }
}

/// A user's credentials.
pub(crate) struct User {
    pub(crate) key: KeyPair,
    pub(crate) jwt: String,
}

impl User {
    /// A user without limits, other than those in `claims`.
    pub(crate) fn new(issuer: &KeyPair, claims: &Value) -> Self {
        let mut all = json!({ "nats": { "subs": -1, "data": -1, "payload": -1 } });
        merge(&mut all, claims);
        Self::with_exactly(issuer, &all)
    }

    /// A user of a scoped signing key, or one whose limits are zero.
    pub(crate) fn with_exactly(issuer: &KeyPair, claims: &Value) -> Self {
        let key = KeyPair::new_user();
        Self { jwt: sign("user", issuer, &key.public_key(), claims), key }
    }

    /// The contents of its `.creds` file.
    pub(crate) fn creds(&self) -> Result<String> {
        let (jwt, seed) = (&self.jwt, self.key.seed()?);
        Ok(format!(
            "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        ))
    }

    pub(crate) async fn login(&self, node: &Node) -> Result<Raw> {
        login(node, json!({ "jwt": self.jwt }), Some(&self.key)).await
    }

    /// Retries until the server is up and has the account.
    pub(crate) async fn login_eventually(&self, node: &Node) -> Result<Raw> {
        wait_until("the login", PATIENCE, async || self.login(node).await.map(Some)).await
    }
}

/// An operator with its system account.
pub(crate) struct Operator {
    pub(crate) key: KeyPair,
    pub(crate) system: KeyPair,
    /// More claims of its own JWT.
    pub(crate) claims: Value,
}

/// The resolver of most tests. [`Operator::start`] gives each node its own directory.
pub(crate) const FULL: &str = "resolver { type: full, dir: \"RESOLVER_DIR\", allow_delete: true }";
pub(crate) const MEMORY: &str = "resolver: MEMORY";

impl Operator {
    pub(crate) fn new() -> Self {
        Self { key: KeyPair::new_operator(), system: KeyPair::new_account(), claims: json!({}) }
    }

    /// The JWT of an account without limits, other than those in `claims`, and without JetStream.
    pub(crate) fn account(&self, account: &KeyPair, claims: &Value) -> String {
        let limits = json!({
            "subs": -1, "data": -1, "payload": -1, "conn": -1, "leaf": -1, "imports": -1, "exports": -1, "wildcards": true
        });
        let mut all = json!({ "nats": { "limits": limits } });
        merge(&mut all, claims);
        sign("account", &self.key, &account.public_key(), &all)
    }

    /// The `operator` line of a configuration.
    pub(crate) fn config(&self) -> String {
        let mut claims = json!({ "nats": { "system_account": self.system.public_key() } });
        merge(&mut claims, &self.claims);
        format!("operator: {}\n", sign("operator", &self.key, &self.key.public_key(), &claims))
    }

    /// Starts servers with these settings, and with the system account and these JWTs preloaded.
    pub(crate) async fn start(&self, nodes: usize, settings: &str, accounts: &[String]) -> Result<Cluster> {
        let mut preload = String::new();
        for jwt in accounts.iter().chain([&self.account(&self.system, &json!({}))]) {
            preload += &format!("{}: {jwt}\n", verified_claims(jwt)?["sub"]);
        }
        start_servers(nodes, format!("{}{settings}\nresolver_preload {{\n{preload}}}", self.config())).await
    }

    /// A client of the system account.
    pub(crate) async fn admin(&self, node: &Node) -> Result<Raw> {
        User::new(&self.system, &json!({})).login_eventually(node).await
    }

    /// Pushes an account JWT, and returns the first response.
    pub(crate) async fn try_push(&self, node: &Node, jwt: &str) -> Result<Value> {
        let subject = format!(
            "$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE",
            verified_claims(jwt)?["sub"].as_str().unwrap_or_default()
        );
        self.admin(node).await?.request_json(&subject, jwt).await
    }

    /// Issues and pushes an account JWT.
    pub(crate) async fn push(&self, node: &Node, account: &KeyPair, claims: &Value) -> Result<()> {
        let response = self.try_push(node, &self.account(account, claims)).await?;
        ensure!(response["data"]["code"] == 200, "{response}");
        Ok(())
    }
}

/// Starts servers that refuse anonymous clients, which the harness uses to wait for them.
pub(crate) async fn start_servers(nodes: usize, extra: String) -> Result<Cluster> {
    let has_directory = extra.contains("RESOLVER_DIR");
    let mut cluster = Cluster::with(Setup { nodes, started: 0, extra, ..Setup::steady() }).await?;
    for index in 0..nodes {
        if has_directory {
            cluster
                .reword(index, &[("RESOLVER_DIR", &resolver_dir(&cluster, index).display().to_string())])?;
        }
        cluster.start(index)?;
    }
    for node in cluster.nodes() {
        node.logs("the start", PATIENCE, "Server is ready").await?;
    }
    Ok(cluster)
}

pub(crate) fn resolver_dir(cluster: &Cluster, index: usize) -> std::path::PathBuf {
    cluster.dir().join(format!("jwt-{index}"))
}
