//! Gathers what one attempt adds to its bus's [record](crate::trace). Without that setting it does nothing.

use std::sync::Arc;

use levee_protocol::time::Timestamp;

use super::Route;
use super::deliver::{Delivery, Failure, Outcome};
use crate::gateway::Gateway;
use crate::trace::{Ending, Line, Position, RecordedAttempt, recorder};

/// How much of a response is recorded.
const EXCERPT_BYTES_MAX: usize = 256;

pub(super) struct Record<'a> {
    gateway: &'a Arc<Gateway>,
    route: &'a Route,
    /// `None` if the bus records nothing.
    began: Option<Timestamp>,
}

impl<'a> Record<'a> {
    pub(super) fn begin(gateway: &'a Arc<Gateway>, route: &'a Route) -> Self {
        let began = route.bus.value.rules.spec.attempts.is_some().then(|| gateway.sessions.now());
        Self { gateway, route, began }
    }

    /// The attempt as of now, if the bus records it.
    pub(super) fn end(&self, outcome: Result<&Outcome, &Failure>) -> Option<RecordedAttempt> {
        let time = self.began?;
        let (status, response) = match outcome {
            Ok(Outcome::Accepted { status, body, .. }) => (Some(*status), excerpt(body)),
            Ok(_) => (None, None),
            Err(failure) => (failure.status, excerpt(&failure.body)),
        };
        Some(RecordedAttempt {
            time,
            duration_ms: self.gateway.sessions.now().since(time).to_std().as_millis() as u64,
            result: Ending::Failed,
            status,
            response,
            error: outcome.err().and_then(|failure| excerpt(failure.reason.as_bytes())),
        })
    }

    /// Records an attempt, once it is known what follows from it.
    pub(super) fn add(&self, delivery: &Delivery, attempt: Option<RecordedAttempt>, result: Ending) {
        let (Some(attempt), route) = (attempt, self.route) else { return };
        let line = Line {
            id: delivery.event.id().into(),
            source: delivery.event.source().into(),
            subject: delivery.subject.as_str().into(),
            position: Position { time: delivery.time, partition: route.partition, seq: delivery.seq },
            trigger: route.name().into(),
            attempt: RecordedAttempt { result, ..attempt },
        };
        recorder::add(self.gateway, &route.account, &route.bus, &line);
    }
}

/// `None` for an empty text. The webhook has masked it.
fn excerpt(text: &[u8]) -> Option<String> {
    (!text.is_empty())
        .then(|| String::from_utf8_lossy(&text[..text.len().min(EXCERPT_BYTES_MAX)]).into_owned())
}
