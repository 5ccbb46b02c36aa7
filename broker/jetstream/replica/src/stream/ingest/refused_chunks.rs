//! Gives the description of an incomplete object the error that its chunk got. The Go client reports only the last error of an
//! upload, and the stream's own refusal cannot name the cause.

use std::collections::VecDeque;

use levee_broker_core::stream::{ObjectChunks, PublishReply};
use levee_protocol::api::{ApiError, code};
use levee_protocol::record::RecordRef;

/// The descriptions of older uploads keep the stream's refusal.
const UPLOADS_MAX: usize = 64;

/// The chunk subject and the first error of the latest uploads that failed.
#[derive(Default)]
pub(super) struct RefusedChunks(VecDeque<(Box<[u8]>, ApiError)>);

impl RefusedChunks {
    /// Takes the messages of a block and their replies. Blocks must come in order.
    pub(super) fn explain<'a>(
        &mut self,
        messages: impl Iterator<Item = RecordRef<'a>>,
        replies: &mut [PublishReply],
    ) {
        for (RecordRef { subject, payload, .. }, reply) in messages.zip(replies) {
            let PublishReply::Rejected(error) = reply else { continue };
            if ObjectChunks::is_subject(subject) {
                self.record(subject, error);
            } else if error.err_code == code::STREAM_STORE_FAILED
                && let Some(chunks) = ObjectChunks::described_by(subject, payload)
                && let Some(cause) = self.error_of(&chunks.subject)
            {
                error.clone_from(cause);
            }
        }
    }

    fn record(&mut self, subject: &[u8], error: &ApiError) {
        if self.error_of(subject).is_none() {
            self.0.truncate(UPLOADS_MAX - 1);
            self.0.push_front((subject.into(), error.clone()));
        }
    }

    fn error_of(&self, subject: &[u8]) -> Option<&ApiError> {
        self.0.iter().find(|(refused, _)| **refused == *subject).map(|(_, error)| error)
    }
}
