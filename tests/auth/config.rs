//! Configurations of NKeys, operators and callouts that a server must not start with.

use anyhow::{Context as _, Result};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::tools;
use levee_tests::wait::PATIENCE;
use nkeys::KeyPair;
use serde_json::json;

use crate::issuer::{MEMORY, Operator, User};

#[tokio::test]
async fn contradictory_settings_are_refused_with_their_cause_and_without_secrets() -> Result<()> {
    let (operator, account, dir) = (Operator::new(), KeyPair::new_account(), Dir::new("auth-config")?);
    let (trusted, key, seed) = (operator.config(), account.public_key(), KeyPair::new_user().seed()?);
    let callout = |issuer: &str, account: &str| {
        format!(
            "authorization {{ auth_callout {{ issuer: {issuer}, auth_users: [a], account: {account} }} }}"
        )
    };
    let signing_user = User::new(&account, &json!({})).jwt;

    for (settings, cause) in [
        (format!("authorization {{ users: [{{ nkey: {seed} }}] }}"), "Not a valid public nkey for a user"),
        (trusted.clone(), "operators require an account resolver"),
        (format!("operator: missing.jwt\n{MEMORY}"), "missing.jwt"),
        (format!("operator: {signing_user}\n{MEMORY}"), "not of type operator"),
        (format!("{trusted}{MEMORY}\naccounts {{ A {{}} }}"), "do not allow Accounts"),
        (format!("{trusted}{MEMORY}\nauthorization {{ token: t }}"), "do not allow users"),
        (format!("{trusted}{MEMORY}\nsystem_account: {key}"), "must be identical"),
        (format!("{trusted}{MEMORY}\nresolver_preload {{ {key}: a.b.c }}"), "invalid account JWT"),
        (format!("{trusted}{MEMORY}\ndefault_sentinel: {signing_user}"), "must be a bearer token"),
        (format!("{trusted}resolver {{ type: full }}"), "needs a directory"),
        (format!("{trusted}resolver {{ type: cache, dir: jwts }}"), "add `resolver_preload {"),
        (callout(&seed, "A"), "issuer must be a public key"),
        (callout(&key, "NONE"), "\"NONE\" not found"),
    ] {
        let path = dir.path().join("server.conf");
        std::fs::write(&path, format!("listen: \"127.0.0.1:-1\"\n{settings}"))?;
        let mut serve = tokio::process::Command::from(Program::subject()?.serve(&path));
        let ended = tokio::time::timeout(PATIENCE, tools::output(serve.current_dir(dir.path()))).await;
        let printed = ended.context(cause)?.err().context(cause)?.to_string();
        assert!(printed.contains(cause) && !printed.contains(&seed), "{cause}: {printed}");
    }
    Ok(())
}
