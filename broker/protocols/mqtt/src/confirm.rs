//! The write to a bus, or to another stream of the user's, that the acknowledgment of a publish waits for.

use bytes::Bytes;
use levee_protocol::api::{ApiError, PubAck, code};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::MessageRef;
use levee_router::local_client::{Received, Request, RequestError};
use levee_stream_handle::Error;

use crate::store::{MSG_ID, Store, StoreError};

/// One such write in flight.
pub(crate) struct Confirmation {
    subject: Bytes,
    /// The response topic, which gets the PubAck as it does from any stream. May be empty.
    reply: Vec<u8>,
    /// With QoS 0 it only keeps the order, and a refusal ends no connection.
    pub(crate) qos: u8,
}

impl Confirmation {
    /// With an id, the write is repeated for a new leader, and stored once.
    pub(crate) fn begin(message: MessageRef<'_>, id: &str, qos: u8) -> (Request, Self) {
        let mut header = HeaderBuilder::from_block(message.header);
        if HeaderBlock(message.header).get(MSG_ID).is_none() {
            header.push(MSG_ID, id);
        }
        let [subject, payload] = [message.subject, message.payload].map(Bytes::copy_from_slice);
        let write = Request { subject: subject.clone(), header: header.finish().into(), payload };
        (write, Self { subject, reply: message.reply.to_vec(), qos })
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

/// Whether the stream would refuse the message however often the client repeats it.
pub(crate) fn is_too_large(error: &StoreError) -> bool {
    let codes = [code::MESSAGE_EXCEEDS_MAXIMUM, code::HEADER_EXCEEDS_MAXIMUM];
    matches!(error, StoreError::Refused(error) if codes.contains(&error.err_code))
}

/// Reads the response to any write.
pub(crate) fn check_stored(outcome: Result<Received, RequestError>) -> Result<(), Error> {
    PubAck::decode(&outcome?.payload)?;
    Ok(())
}
