//! The write to a stream of the user's that a publish waits for.

use bytes::Bytes;
use levee_protocol::api::{ApiError, PubAck};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::local_client::{Received, Request, RequestError};
use levee_router::publisher::ConfirmingStream;
use levee_stream_handle::Error;

use crate::message::Message;
use crate::store::{MSG_ID, Store, StoreError};

/// One such write in flight.
pub(crate) struct Confirmation {
    /// That of the stream.
    pub(crate) account: AccountName,
    subject: Bytes,
    /// The response topic, which gets the PubAck as it does from any stream. May be empty.
    reply: Vec<u8>,
}

impl Confirmation {
    /// With an id, the write is repeated for a new leader, and stored once. `index` counts the streams of the message, because
    /// two imports may lead to the same one.
    pub(crate) fn begin(message: &Message, stream: &ConfirmingStream, index: usize) -> (Request, Self) {
        let mut header = HeaderBuilder::from_block(&message.header);
        if HeaderBlock(&message.header).get(MSG_ID).is_none() {
            header.push(
                MSG_ID,
                if index == 0 { message.id.clone() } else { format!("{}.{index}", message.id) },
            );
        }
        let (subject, payload) =
            (Bytes::copy_from_slice(&stream.subject), Bytes::copy_from_slice(&message.payload));
        let write = Request { subject: subject.clone(), header: header.finish().into(), payload };
        (write, Self { account: stream.account.clone(), subject, reply: message.reply.clone() })
    }

    /// A conflict or a fence in the user's stream says nothing about the session, so it is a refusal like any other.
    pub(crate) fn end(
        &self,
        store: &Store,
        outcome: Result<Received, RequestError>,
    ) -> Result<(), StoreError> {
        if let Ok(response) = &outcome
            && !self.reply.is_empty()
        {
            store.router().batch().answer(&store.account, &self.reply, &response.payload);
        }
        check_stored(outcome).map_err(|error| {
            let subject = self.subject[..self.subject.len().min(100)].escape_ascii();
            let describe =
                |cause: &str| format!("the stream of \"{subject}\" has not confirmed a message: {cause}");
            match error {
                Error::Api(error) => {
                    StoreError::Refused(ApiError { description: describe(&error.description), ..error })
                }
                error => StoreError::Unavailable(describe(&error.to_string())),
            }
        })
    }
}

/// Reads the response to any write.
pub(crate) fn check_stored(outcome: Result<Received, RequestError>) -> Result<(), Error> {
    PubAck::decode(&outcome?.payload)?;
    Ok(())
}
