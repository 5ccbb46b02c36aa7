//! Logins over the raw protocol, and what the server answers.

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_tests::cluster::Node;
use levee_tests::raw::{Frame, Raw};
use levee_tests::wait::PATIENCE;
use nkeys::KeyPair;
use serde_json::Value;

/// The signature of a connection's nonce.
pub(crate) fn signature(raw: &Raw, key: &KeyPair) -> Result<String> {
    let nonce = raw.info()["nonce"].as_str().context("INFO has no nonce")?;
    Ok(URL_SAFE_NO_PAD.encode(key.sign(nonce.as_bytes())?))
}

/// Connects with these CONNECT options, and signs the nonce if there is a key.
pub(crate) async fn login(node: &Node, mut options: Value, key: Option<&KeyPair>) -> Result<Raw> {
    let mut raw = Raw::connect(node.address()).await?;
    if let Some(key) = key {
        options["sig"] = signature(&raw, key)?.into();
    }
    raw.hello(&options).await?;
    Ok(raw)
}

/// Requires that a login failed with `Authorization Violation`.
pub(crate) fn refused(login: Result<Raw>) -> Result<()> {
    let Err(error) = login else { bail!("the login succeeded") };
    ensure!(error.to_string().contains("Authorization Violation"), "{error}");
    Ok(())
}

/// Waits for the end of a connection, and returns the errors that preceded it.
pub(crate) async fn closing_errors(raw: &mut Raw) -> Result<Vec<String>> {
    let mut errors = Vec::new();
    loop {
        match raw.next(PATIENCE).await?.context("the connection stays open")? {
            Frame::Closed => return Ok(errors),
            Frame::Err(text) => errors.push(text.trim_matches('\'').to_owned()),
            _ => {}
        }
    }
}

/// Sends protocol text, and returns the errors that it causes. The connection must stay open.
pub(crate) async fn errors_of(raw: &mut Raw, text: &str) -> Result<Vec<String>> {
    raw.send(text.as_bytes()).await?;
    let frames = raw.until_pong().await?;
    ensure!(!frames.contains(&Frame::Closed), "closed after {frames:?}");
    let error =
        |frame| if let Frame::Err(text) = frame { Some(text.trim_matches('\'').to_owned()) } else { None };
    Ok(frames.into_iter().filter_map(error).collect())
}
