//! Publishes as a careful application does, and has the oracle check each reply.

use std::time::Duration;

use futures::future::join_all;
use levee_protocol::api::{ApiError, PubAck, ResponseError};
use levee_protocol::ids::Seq;
use levee_router::local_client::Received;

use crate::connection::Client;
use crate::injected_bug::InjectedBug;
use crate::rng::Rng;
use crate::streams::StreamKind;

/// Tells the attempts at one message apart.
pub(crate) const ATTEMPT_HEADER: &str = "Sim-Attempt";

/// A message that a client wants to store.
pub(crate) struct Publish {
    pub(crate) subject: String,
    /// Its [identity](crate::model::identity).
    pub(crate) word: String,
    /// Whether it carries a message id. A message without one is sent only once.
    pub(crate) has_id: bool,
    /// Further header lines.
    pub(crate) headers: String,
    pub(crate) payload: String,
    pub(crate) attempts: u32,
}

/// The outcome of a publish, as its client sees it.
#[derive(Debug)]
pub(crate) enum Answer {
    Stored {
        seq: Seq,
        is_duplicate: bool,
    },
    /// Not stored, because of a rule.
    Rejected(ApiError),
    /// Not stored, and worth another attempt.
    Unavailable,
    Unknown,
}

impl Publish {
    /// A message with an id, whose body is its word and compressible padding.
    pub(crate) fn new(subject: String, word: String, rng: &mut Rng) -> Self {
        let payload = format!("{word} {}", "padding ".repeat(rng.pick(&[0, 0, 3, 3, 40, 40, 200])));
        Self { subject, word, has_id: true, headers: String::new(), payload, attempts: 0 }
    }

    /// Makes one attempt.
    pub(crate) fn send(
        &mut self,
        client: &Client,
        timeout: Duration,
    ) -> impl Future<Output = Answer> + use<> {
        self.attempts += 1;
        let mut headers = self.headers.clone();
        let omits_id = client.world.plan.injected_bug == InjectedBug::RetryWithoutId && self.attempts > 1;
        if self.has_id && !omits_id {
            headers += &format!("Nats-Msg-Id: {}\r\n", self.word);
        }
        if self.attempts > 1 {
            headers += &format!("{ATTEMPT_HEADER}: {}\r\n", self.attempts);
        }
        let response = client.request(self.subject.as_bytes(), &headers, self.payload.as_bytes(), timeout);
        async { Answer::of(response.await) }
    }
}

impl Answer {
    pub(crate) fn of(response: Option<Received>) -> Self {
        let Some(response) = response else { return Self::Unknown };
        if response.header.starts_with(b"NATS/1.0 503") {
            return Self::Unavailable;
        }
        // A leader without space also refuses a resent message that its predecessor has stored
        // (broker/design/streams.md).
        let in_doubt = [ApiError::publish_outcome_unknown(), ApiError::insufficient_resources()]
            .map(|error| error.err_code);
        let transient =
            [ApiError::not_available(), ApiError::too_many_requests()].map(|error| error.err_code);
        match PubAck::decode(&response.payload) {
            Ok(ack) => Self::Stored { seq: ack.seq, is_duplicate: ack.duplicate },
            Err(ResponseError::Api(error)) if in_doubt.contains(&error.err_code) => Self::Unknown,
            Err(ResponseError::Api(error)) if transient.contains(&error.err_code) => Self::Unavailable,
            Err(ResponseError::Api(error)) => Self::Rejected(error),
            Err(ResponseError::Malformed(why)) => panic!("{response:?} is no PubAck: {why}"),
        }
    }
}

/// A timeout for PubAcks. Some are so short that a retry overtakes its first attempt.
pub(crate) fn draw_timeout(rng: &mut Rng) -> Duration {
    Duration::from_millis(rng.pick(&[150, 800, 5000]))
}

/// Sends messages together, and retries those with an id until each is stored or rejected. `on_answer` sees the answer to
/// every attempt.
pub(crate) async fn publish(
    client: &Client,
    which: StreamKind,
    rng: &mut Rng,
    mut batch: Vec<Publish>,
    mut on_answer: impl FnMut(&mut Publish, &Answer),
) {
    loop {
        let timeout = draw_timeout(rng);
        let sent: Vec<_> = batch.iter_mut().map(|message| message.send(client, timeout)).collect();
        let mut answers = join_all(sent).await.into_iter();
        batch.retain_mut(|message| {
            let answer = answers.next().expect("one for each message");
            client.world.oracles[&which].answered(&message.word, message.attempts, &answer);
            on_answer(message, &answer);
            message.has_id && matches!(answer, Answer::Unavailable | Answer::Unknown)
        });
        if batch.is_empty() {
            return;
        }
        if rng.percent(50) {
            client.disconnect();
        }
        tokio::time::sleep(rng.millis(5, 300)).await;
    }
}

/// Publishes a message that no rule may reject.
pub(crate) async fn store(client: &Client, which: StreamKind, rng: &mut Rng, message: Publish) {
    publish(client, which, rng, vec![message], |message, answer| {
        if let Answer::Rejected(error) = answer {
            client.world.oracle.violated(format!("{} is rejected: {error}", message.word));
        }
    })
    .await;
}
