//! Hot path: the rules that a bus has for the contents of its stream (broker/design/event-gateway.md). A stream without any costs
//! one lookup per block.
//!
//! The meta state says whether a stream has rules, and a frontend runs them. [`Writer`](super::write::Writer) admits a block of such
//! a stream only with a [`Checked`], so a writer that has not applied the rules stores nothing.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_broker_core::stream::Composition;
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;
use levee_router::{Inbound, InboundItem};

use crate::stream::{Replica, StreamHost};

/// The rules of one stream.
pub struct Rules {
    /// `None` until the frontend has started, or in a program without it.
    runner: Option<Arc<dyn RuleRunner>>,
    account: AccountName,
    stream: String,
}

impl Rules {
    /// `None` if the stream has none.
    #[must_use]
    pub fn of(host: &StreamHost, replica: &Replica) -> Option<Self> {
        has_rules(host, replica).then(|| {
            let stream = replica.assignment();
            let (account, stream) = (stream.account.clone(), stream.config.whole_name().to_owned());
            Self { runner: host.rule_runner(), account, stream }
        })
    }

    /// One verdict for each message, which the caller must follow.
    pub async fn apply(&self, messages: Vec<Candidate>, rewrite: Rewrite) -> (Vec<Verdict>, Checked) {
        let count = messages.len();
        let verdicts = match &self.runner {
            Some(runner) => {
                Arc::clone(runner).run(self.account.clone(), self.stream.clone(), messages, rewrite).await
            }
            None => Err(not_loaded()),
        };
        let verdicts = verdicts.unwrap_or_else(|error| vec![Verdict::Refused(error); count]);
        assert_eq!(verdicts.len(), count, "each message has a verdict");
        (verdicts, Checked(()))
    }
}

/// Whether a bus has rules for the stream.
pub(crate) fn has_rules(host: &StreamHost, replica: &Replica) -> bool {
    host.nodes.meta().ruled_streams(|ruled| {
        !ruled.is_empty() && {
            let stream = replica.assignment();
            ruled.contains(&stream.account, stream.config.whole_name())
        }
    })
}

/// The error for a stream whose rules this server cannot run.
#[must_use]
pub fn not_loaded() -> ApiError {
    let description = "the stream has the rules of a bus, and its leader has not loaded them".to_owned();
    ApiError { description, ..ApiError::not_available() }
}

/// The proof that the messages of a block have passed their stream's rules.
#[derive(Clone, Copy, Debug)]
pub struct Checked(());

impl Checked {
    /// For a block that brings nothing from outside: the firings of stored schedules, delete markers, claims, and the
    /// stream's own messages from a backup.
    pub const NO_NEW_CONTENT: Self = Self(());
}

/// A message on its way into the stream.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The subject on which it has arrived.
    pub subject: Bytes,
    /// The subject after the stream's subject transform.
    pub stored_subject: Bytes,
    /// The header block.
    pub header: Bytes,
    /// The body.
    pub payload: Bytes,
}

impl Candidate {
    /// A message of a batch, for a stream with this composition.
    #[must_use]
    pub fn of(batch: &Inbound, item: &InboundItem, composition: Option<&Composition>) -> Self {
        let part = |part: &[u8]| batch.chunk.slice_ref(part);
        let subject = part(batch.subject(item));
        let stored_subject = match composition.map(|composition| composition.subject(&subject, &mut || 0)) {
            Some(Cow::Owned(changed)) => changed.into(),
            Some(Cow::Borrowed(_)) | None => subject.clone(),
        };
        Self { subject, stored_subject, header: part(batch.header(item)), payload: part(batch.payload(item)) }
    }
}

/// Whether a writer can store something else than it was given.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rewrite {
    /// It can.
    Allowed,
    /// It cannot, because its client computes the position of each record.
    Forbidden,
}

/// What the rules make of a message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// It is stored as it is.
    Unchanged,
    /// This is stored on its subject.
    Changed {
        /// The header block.
        header: Bytes,
        /// The body.
        payload: Bytes,
    },
    /// It is acknowledged, and not stored.
    Dropped,
    /// It is not stored.
    Refused(ApiError),
}

/// Runs the rules of all streams.
pub trait RuleRunner: Send + Sync {
    /// One verdict for each message, or an error for all. The stream is named without a partition's suffix.
    fn run(
        self: Arc<Self>,
        account: AccountName,
        stream: String,
        messages: Vec<Candidate>,
        rewrite: Rewrite,
    ) -> BoxFuture<'static, Result<Vec<Verdict>, ApiError>>;

    /// Loads the rules that this server's meta state has.
    fn load(self: Arc<Self>) -> BoxFuture<'static, Result<(), ApiError>>;
}
