//! A leaf that speaks the protocol line by line.

use anyhow::{Context as _, Result, ensure};
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::side::Side;

pub(crate) struct ScriptedLeaf(BufReader<TcpStream>);

impl ScriptedLeaf {
    /// Reads the INFO of the hub's first node, and sends nothing.
    pub(crate) async fn dial(hub: &Side) -> Result<Self> {
        let mut leaf = Self(BufReader::new(TcpStream::connect(&hub.addresses()[0]).await?));
        let info = leaf.line().await?;
        ensure!(info.as_ref().is_some_and(|info| info.starts_with("INFO ")), "{info:?}");
        Ok(leaf)
    }

    /// Sends a CONNECT with these fields.
    pub(crate) async fn connect(hub: &Side, fields: Value) -> Result<Self> {
        let mut connect =
            json!({ "name": "scripted", "cluster": "scripted", "headers": true, "version": "2.15.1" });
        for (name, value) in fields.as_object().context("an object")? {
            connect[name] = value.clone();
        }
        let mut leaf = Self::dial(hub).await?;
        leaf.send(&format!("CONNECT {connect}\r\n")).await?;
        Ok(leaf)
    }

    pub(crate) async fn send(&mut self, text: &str) -> Result<()> {
        Ok(self.0.get_mut().write_all(text.as_bytes()).await?)
    }

    /// The next line; `None` when the hub has closed the link.
    pub(crate) async fn line(&mut self) -> Result<Option<String>> {
        let mut line = String::new();
        let read = tokio::time::timeout(PATIENCE, self.0.read_line(&mut line)).await.context("no line")?;
        Ok(matches!(read, Ok(1..)).then(|| line.trim_end().to_owned()))
    }

    /// The lines up to the PONG for a new PING, or up to the end of the link, which is given as `closed`.
    pub(crate) async fn until_pong(&mut self) -> Result<Vec<String>> {
        // The link may be closed already, which the lines show.
        let _ = self.send("PING\r\n").await;
        let mut lines = Vec::new();
        loop {
            match self.line().await? {
                Some(line) if line == "PONG" => return Ok(lines),
                Some(line) if line == "PING" => {}
                Some(line) => lines.push(line),
                None => return Ok([lines, vec!["closed".to_owned()]].concat()),
            }
        }
    }

    /// The text of the `-ERR` with which the hub closes the link, or else `open` or `closed`.
    pub(crate) async fn outcome(&mut self) -> Result<String> {
        let lines = self.until_pong().await?;
        let error = lines.iter().find_map(|line| line.strip_prefix("-ERR "));
        let state = if lines.last().is_some_and(|last| last == "closed") { "closed" } else { "open" };
        Ok(error.map_or(state, |error| error.trim_matches('\'')).to_owned())
    }
}
