//! Sends the requests of a redrive over the command's connection. A dry run only asks what they would do.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use levee_client::{Client, Error};
use levee_gateway::over_nats::CHECK_LETTER;
use levee_protocol::api::StreamConfig;
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::ids::Seq;
use levee_stream_handle::redrive::{Access, DeadLetter, Published, Return, Skip};
use serde_json::json;

use super::Redrive;
use super::bystanders::Bystanders;
use super::publisher::Publisher;
use crate::api_error;
use crate::apply::gateway;
use crate::connection::Connection;

pub(super) struct User {
    client: Client,
    publisher: Publisher,
    bystanders: Bystanders,
    is_dry_run: bool,
    /// A dry run could not ask the server what a redrive would skip.
    is_unchecked: bool,
    /// The subjects of the returns to triggers that the user may not request.
    denied: BTreeSet<String>,
    /// Whether the event gateway says which events their triggers would skip. It is false after the first request that it ignores.
    checks_triggers: bool,
    /// Whether the server has responded to a check, so that the user has the permission for it.
    may_check: bool,
}

impl User {
    pub(super) fn new(client: Client, options: &Redrive) -> Self {
        Self {
            publisher: Publisher::new(client.clone(), Connection::clone(&options.connection)),
            bystanders: Bystanders::new(client.clone(), options),
            client,
            is_dry_run: options.dry_run,
            is_unchecked: false,
            denied: BTreeSet::new(),
            checks_triggers: true,
            may_check: false,
        }
    }

    /// Why a publish to this subject would be skipped.
    async fn predict(
        &mut self,
        subject: String,
        origin: Option<&StreamConfig>,
    ) -> anyhow::Result<Option<Skip>> {
        if self.is_unchecked {
            return Ok(None);
        }
        let streams = match self.client.stream_names(Some(&subject)).await {
            Err(error) if error.is_unanswered() => {
                self.continue_unchecked();
                return Ok(None);
            }
            streams => streams.with_context(|| format!("find the stream of {subject}"))?,
        };
        Ok(match origin {
            _ if streams.is_empty() => Some(Skip::NoStream(subject)),
            Some(origin) if !streams.iter().any(|name| origin.is_named(name)) => {
                Some(Skip::OtherStream(subject))
            }
            Some(origin) if origin.sealed => bail!("stream {} is sealed", origin.name),
            _ => None,
        })
    }

    /// A dry run also works for a user who may only read.
    fn continue_unchecked(&mut self) {
        eprintln!(
            "warning: the server did not check the next dead letters, so a redrive may skip some of them"
        );
        self.is_unchecked = true;
    }
}

impl Access for User {
    type Error = anyhow::Error;

    fn cause(error: &anyhow::Error) -> (Option<u16>, String) {
        match api_error::of(error) {
            Some(error) => (Some(error.err_code), error.description.clone()),
            None => (None, error.root_cause().to_string()),
        }
    }

    fn max_payload(&self) -> usize {
        self.client.nats().max_payload()
    }

    async fn call<R>(&self, call: Call<R>, step: &str) -> anyhow::Result<R> {
        self.client.call(call).await.with_context(|| step.to_owned())
    }

    async fn check_trigger(&mut self, stream: &str, seq: Seq) -> anyhow::Result<Option<String>> {
        if !self.checks_triggers {
            return Ok(None);
        }
        let letter = json!({"stream": stream, "seq": seq.0});
        // A denied request gets no response. An empty one runs no transform, and so tells that from a slow check.
        let mut response = Ok(None);
        if !self.may_check {
            response = gateway::send(&self.client, "GET", CHECK_LETTER, &json!({})).await;
            self.may_check = response.is_ok();
        }
        if self.may_check {
            let checked = gateway::send(&self.client, "GET", CHECK_LETTER, &letter).await;
            response = Ok(checked.context("check its trigger")?);
        }
        // A redrive does not need the gateway or the permission for this request.
        let cause = match response {
            Ok(None) => "this server has no event gateway".to_owned(),
            Ok(response) => {
                let reason = gateway::accepted(response).context("check its trigger")?;
                return Ok(reason.as_str().map(str::to_owned));
            }
            Err(error) => format!("{error:#}"),
        };
        self.checks_triggers = false;
        let warning = format!(
            "A dead letter that its trigger's filters no longer match is deleted without a delivery. That was not checked: {cause}"
        );
        self.bystanders.warn(warning, Some("Redrive anyway?")).await?;
        Ok(None)
    }

    async fn send_return(&mut self, request: &Return) -> anyhow::Result<Option<Returned>> {
        let call = if self.is_dry_run { request.check() } else { request.call() };
        let subject = call.target.subject();
        if request.is_optional && self.denied.contains(&subject) {
            return Ok(None);
        }
        if !self.is_unchecked {
            match self.client.call(call).await {
                Err(Error::Denied(_)) if request.is_optional => {
                    eprintln!("warning: {subject} is denied, so that trigger's dead letters are published");
                    self.denied.insert(subject);
                    return Ok(None);
                }
                Err(error) if self.is_dry_run && error.is_unanswered() => self.continue_unchecked(),
                returned => return returned.map(Some).context("return its original"),
            }
        }
        Ok(Some(Returned { duplicate: false, finished: false }))
    }

    async fn publish(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: Option<&StreamConfig>,
        header: Vec<u8>,
        payload: Bytes,
    ) -> anyhow::Result<Published<anyhow::Error>> {
        if let Some(origin) = origin {
            self.bystanders.check(letter, origin).await?;
        }
        if !self.publisher.can_send(letter.subject(), &header)? {
            return Ok(Published::Skipped(Skip::NotText));
        }
        let subject = letter.subject_text();
        if self.is_dry_run {
            return Ok(self.predict(subject, origin).await?.map_or(Published::Stored, Published::Skipped));
        }
        let published = self.publisher.publish(letter.subject(), header, payload).await;
        match published.with_context(|| format!("publish to {subject}")) {
            Ok(None) => Ok(Published::Stored),
            Ok(Some((stream, seq))) => Ok(Published::Duplicate(stream, Seq(seq))),
            Err(error) if matches!(error.downcast_ref::<Error>(), Some(Error::NoStream)) => {
                Ok(Published::NoResponders(error))
            }
            Err(error) => Err(error),
        }
    }
}
