//! Names the consumers that get a published message although they did not fail on it, and asks at a terminal.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use anyhow::{bail, ensure};
use levee_client::Client;
use levee_protocol::api::{ConsumerInfo, RetentionPolicy, StreamConfig};
use levee_stream_handle::redrive::DeadLetter;
use tokio::signal::unix::{SignalKind, signal};

use crate::{progress, table};

const QUESTION: &str = "Publish anyway?";

pub(super) struct Bystanders {
    client: Client,
    asks: bool,
    /// By stream or partition, the consumers that have not been named yet.
    unnamed: BTreeMap<String, Vec<ConsumerInfo>>,
    /// The earlier warnings. The partitions of a stream usually have the same consumers.
    given: Vec<String>,
}

impl Bystanders {
    /// Without a terminal nothing is asked, because scripts rely on that.
    pub(super) fn new(client: Client, may_ask: bool) -> Self {
        Self {
            client,
            asks: may_ask && std::io::stdin().is_terminal(),
            unnamed: BTreeMap::new(),
            given: Vec::new(),
        }
    }

    /// Warns before the first message that a consumer would get again. Fails if the operator declines.
    pub(super) async fn check(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: &StreamConfig,
    ) -> anyhow::Result<()> {
        let stream = origin.whole_name();
        if letter.trigger().is_some() {
            let warning = format!(
                "Some originals are gone or cannot be returned to their trigger, so their dead letters are published to {stream}. \
                 Other triggers skip them, but its Kafka groups, subscribers and readers get those events again."
            );
            self.warn(warning, QUESTION).await?;
        }
        if origin.retention == RetentionPolicy::WorkQueue {
            return Ok(());
        }
        if !self.unnamed.contains_key(&origin.name) {
            // The user may lack the permission, which a redrive does not need otherwise.
            let listed = self.client.consumers(&origin.name).await;
            if let Err(error) = &listed {
                self.warn(
                    format!(
                        "Other consumers of {stream} may get messages again; listing them failed: {error}"
                    ),
                    QUESTION,
                )
                .await?;
            }
            self.unnamed.insert(origin.name.clone(), listed.unwrap_or_default());
        }
        let Some(unnamed) = self.unnamed.get_mut(&origin.name) else { return Ok(()) };
        let names = letter.also_reaches(unnamed);
        unnamed.retain(|info| !names.contains(&info.name));
        if names.is_empty() {
            return Ok(());
        }
        let advice = if letter.return_call(Some(origin), false).is_some() {
            " (--failed-consumer avoids that)"
        } else {
            ""
        };
        self.warn(
            format!("These consumers of {stream} also get messages again{advice}: {}", names.join(", ")),
            QUESTION,
        )
        .await
    }

    /// Prints a warning once, and asks at a terminal. Fails if the operator declines.
    pub(super) async fn warn(&mut self, warning: String, question: &'static str) -> anyhow::Result<()> {
        if self.given.contains(&warning) {
            return Ok(());
        }
        eprintln!("{}", table::printable(&warning));
        self.given.push(warning);
        if !self.asks {
            return Ok(());
        }
        // On its own thread, so that the connection stays alive and a signal still ends the command.
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let (sender, answer) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(progress::ask(question)));
        tokio::select! {
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("interrupted"),
            answer = answer => ensure!(answer??, "it was not published"),
        }
        Ok(())
    }
}
