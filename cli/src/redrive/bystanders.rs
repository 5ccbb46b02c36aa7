//! Names the consumers that get a published message although they did not fail on it, and asks first.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use levee_client::Client;
use levee_protocol::api::{ConsumerInfo, RetentionPolicy, StreamConfig};
use levee_stream_handle::redrive::DeadLetter;
use tokio::signal::unix::{SignalKind, signal};

use super::Redrive;
use crate::{progress, table};

pub(super) struct Bystanders {
    client: Client,
    asks: bool,
    /// `--republish` already says that other consumers get the messages.
    is_republish: bool,
    /// By stream or partition, the consumers that have not been named yet.
    unnamed: BTreeMap<String, Vec<ConsumerInfo>>,
    /// The earlier warnings. The partitions of a stream usually have the same consumers.
    given: Vec<String>,
}

impl Bystanders {
    pub(super) fn new(client: Client, options: &Redrive) -> Self {
        Self {
            client,
            asks: !options.yes && !options.dry_run,
            is_republish: options.republish,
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
        let question = (!self.is_republish).then_some("Publish anyway?");
        if letter.trigger().is_some() {
            let warning = format!(
                "Some originals are gone or cannot be returned to their trigger, so their dead letters are published to {stream}. \
                 Other triggers skip them, but its Kafka groups, subscribers and readers get those events again."
            );
            self.warn(warning, question).await?;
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
                    question,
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
        self.warn(
            format!("These consumers of {stream} also get messages again: {}", names.join(", ")),
            question,
        )
        .await
    }

    /// Prints a warning once, and asks the question. Fails unless the operator agrees.
    pub(super) async fn warn(
        &mut self,
        warning: String,
        question: Option<&'static str>,
    ) -> anyhow::Result<()> {
        if self.given.contains(&warning) {
            return Ok(());
        }
        eprintln!("{}", table::printable(&warning));
        self.given.push(warning);
        let Some(question) = question.filter(|_| self.asks) else { return Ok(()) };
        // On its own thread, so that the connection stays alive and a signal still ends the command.
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let (sender, answer) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || sender.send(progress::require_consent(question)));
        tokio::select! {
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("interrupted"),
            answer = answer => answer?.context("it was not redriven")?,
        }
        Ok(())
    }
}
