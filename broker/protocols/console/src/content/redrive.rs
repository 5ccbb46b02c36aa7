//! `/redrive`: returns dead letters to their consumers or their original subjects, and deletes them.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use http::StatusCode;
use levee_gateway::over_nats::Management;
use levee_gateway::{Client, Problem};
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{MessageSelector, StreamConfig, StreamInfo, call};
use levee_protocol::ids::{Seq, StreamName};
use levee_runtime::clock;
use levee_stream_handle::Message;
use levee_stream_handle::redrive::{
    Access, DeadLetter, Destination, Outcome, Published, Redriven, Return, Sender,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::publish::store;
use crate::access::Actor;
use crate::console::Console;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 16 << 10;
/// How long one request waits for triggers, and then for workers to finish the returned jobs.
const WORKER_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Letters {
    stream: StreamName,
    seqs: Vec<u64>,
    #[serde(default, with = "DestinationName")]
    to: Destination,
}

#[derive(Deserialize)]
#[serde(remote = "Destination", rename_all = "snake_case")]
enum DestinationName {
    Subject,
    FailedConsumer,
}

pub(crate) async fn post(
    State(console): State<Arc<Console>>,
    actor: Actor,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let Letters { stream, seqs, to } = input::json(body, BODY_BYTES_MAX).await?;
    if seqs.len() > LIMIT_MAX {
        return Err(Problem::bad_request(format_args!("a request has at most {LIMIT_MAX} sequences")));
    }
    actor.log(format_args!("redrive {seqs:?} of stream {:?}", stream.as_str()));
    let client = actor.audited(&actor.client);
    client.require_api(Endpoint::MessageDelete, &[stream.as_str()])?;
    let gateway = console.monitor.sessions.router().find_services::<Management>();
    let info = client.streams.call(&call::stream_info(stream.as_str())).await?;
    let mut sender = Sender::new(User { client: Arc::clone(&client), gateway }, to, true, WORKER_PATIENCE);
    let (mut results, mut jobs) = (Vec::new(), Vec::new());
    for seq in seqs {
        let Redriven { outcome, awaited, is_on_bus } =
            match redrive(&client, &mut sender, &info, Seq(seq)).await {
                Ok(redriven) => redriven,
                Err(problem) if results.is_empty() => return Err(problem),
                Err(problem) => {
                    results.push(json!({"outcome": "failed", "reason": problem.detail, "seq": seq}));
                    break;
                }
            };
        let mut result = match outcome {
            Outcome::Sent => json!({"outcome": "redriven", "seq": seq}),
            Outcome::Duplicate => json!({"outcome": "duplicate", "seq": seq}),
            Outcome::Skipped(reason) => json!({"outcome": "skipped", "reason": reason, "seq": seq}),
        };
        if is_on_bus {
            result["published_to_bus"] = true.into();
        }
        jobs.extend(awaited.map(|job| (results.len(), Seq(seq), job)));
        results.push(result);
    }
    let until = clock::monotonic() + WORKER_PATIENCE;
    for (index, seq, job) in jobs {
        match sender.wait_for_worker(&job, until).await? {
            Some(reason) => results[index]["kept"] = reason.to_string().into(),
            None => sender.delete(stream.as_str(), seq).await?,
        }
    }
    Ok(Json(json!({ "results": results })))
}

async fn redrive(
    client: &Client,
    sender: &mut Sender<User>,
    stream: &StreamInfo,
    seq: Seq,
) -> Result<Redriven, Problem> {
    let Some(message) = client.streams.get(&stream.config.name, MessageSelector::Seq(seq)).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()).into());
    };
    let redriven = sender.send(stream, seq, &message.header, message.payload.clone()).await?;
    if redriven.awaited.is_none() && !matches!(redriven.outcome, Outcome::Skipped(_)) {
        sender.delete(&stream.config.name, seq).await?;
    }
    Ok(redriven)
}

struct User {
    client: Arc<Client>,
    gateway: Option<Arc<Management>>,
}

impl Access for User {
    type Error = Problem;

    fn cause(problem: &Problem) -> (Option<u16>, String) {
        (problem.err_code, problem.detail.clone())
    }

    fn max_payload(&self) -> usize {
        self.client.max_payload
    }

    async fn call<R>(&self, call: Call<R>, _: &str) -> Result<R, Problem> {
        Ok(self.client.streams.call(&call).await?)
    }

    async fn check_trigger(&mut self, stream: &str, seq: Seq) -> Result<Option<String>, Problem> {
        let Some(gateway) = &self.gateway else { return Ok(None) };
        Ok(gateway.check_letter(&self.client, stream, seq.0).await?.map(str::to_owned))
    }

    async fn send_return(&mut self, request: &Return) -> Result<Option<Returned>, Problem> {
        let call = request.call();
        if request.is_optional && !self.client.may_publish(&call.target.subject()) {
            return Ok(None);
        }
        Ok(Some(self.client.streams.call(&call).await?))
    }

    async fn publish(
        &mut self,
        letter: &DeadLetter<'_>,
        _: Option<&StreamConfig>,
        header: Vec<u8>,
        payload: Bytes,
    ) -> Result<Published<Problem>, Problem> {
        let message = Message { subject: letter.subject().to_vec().into(), header: header.into(), payload };
        match store(&self.client, message).await {
            Ok(ack) if ack.duplicate => Ok(Published::Duplicate(ack.stream().to_owned(), ack.seq)),
            Ok(_) => Ok(Published::Stored),
            Err(problem) if problem.is(StatusCode::NOT_FOUND) => Ok(Published::NoResponders(problem)),
            Err(problem) => Err(problem),
        }
    }
}
