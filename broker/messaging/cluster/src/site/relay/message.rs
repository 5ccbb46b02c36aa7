//! The relay's messages between servers of one cluster: `sequence u64 | pipe id u64 | kind u8 | body`, little-endian.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use super::Advert;
use crate::site::Service;
use crate::site::error::Code;

const HEADER_BYTES: usize = 17;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Message {
    /// The sender's connections. Belongs to no pipe.
    Advert(Advert),
    /// Starts a pipe.
    Open(Open),
    Data(Bytes),
    /// The sender has read this many bytes, so as many more may be sent.
    Credit(u32),
    /// No more data follows.
    Finish,
    /// The sender's direction has failed.
    Reset(Code),
    /// The sender reads no more.
    Stop(Code),
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Open {
    pub(super) site: String,
    pub(super) account: AccountName,
    pub(super) service: Service,
    /// The remote server.
    pub(super) server: String,
}

impl Message {
    /// Leaves the sequence number for [`set_sequence`].
    pub(super) fn encode(&self, id: u64) -> BytesMut {
        let with = |kind: u8, body: &[u8]| {
            let mut out = BytesMut::with_capacity(HEADER_BYTES + body.len());
            out.put_u64_le(0);
            out.put_u64_le(id);
            out.put_u8(kind);
            out.put_slice(body);
            out
        };
        match self {
            Self::Advert(advert) => with(1, &serde_json::to_vec(advert).unwrap_or_default()),
            Self::Open(open) => with(2, &serde_json::to_vec(open).unwrap_or_default()),
            Self::Data(data) => with(3, data),
            Self::Credit(bytes) => with(4, &bytes.to_le_bytes()),
            Self::Finish => with(5, &[]),
            Self::Reset(code) => with(6, &[*code as u8]),
            Self::Stop(code) => with(7, &[*code as u8]),
        }
    }

    /// Returns the sequence number, the pipe id and the message.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<(u64, u64, Self)> {
        let (sequence, id) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        let message = match bytes.try_get_u8().ok()? {
            1 => Self::Advert(serde_json::from_slice(bytes).ok()?),
            2 => Self::Open(serde_json::from_slice(bytes).ok()?),
            // Copied, because a slice would keep the peer's whole frame in memory while it waits for a slow reader.
            3 => Self::Data(Bytes::copy_from_slice(bytes)),
            4 => Self::Credit(bytes.try_get_u32_le().ok()?),
            5 => Self::Finish,
            6 => Self::Reset(Code::from_wire(bytes.try_get_u8().ok()?.into())),
            7 => Self::Stop(Code::from_wire(bytes.try_get_u8().ok()?.into())),
            _ => return None,
        };
        Some((sequence, id, message))
    }
}

pub(super) fn set_sequence(encoded: &mut [u8], sequence: u64) {
    encoded[..8].copy_from_slice(&sequence.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::site::relay::SiteAdvert;

    #[test]
    fn every_message_survives_encoding() {
        let advert = SiteAdvert { servers: [(Service::Feed, "w1".to_owned())].into(), demand: u64::MAX };
        let (site, server) = ("west".to_owned(), "w1".to_owned());
        for message in [
            Message::Advert([(site.clone(), advert)].into()),
            Message::Open(Open { site, account: AccountName::global(), service: Service::Api, server }),
            Message::Data(Bytes::from_static(b"data")),
            Message::Credit(70_000),
            Message::Finish,
            Message::Reset(Code::Lost),
            Message::Stop(Code::AccountNotAllowed),
        ] {
            let mut encoded = message.encode(6);
            set_sequence(&mut encoded, 9);

            assert_eq!(Message::decode(&encoded), Some((9, 6, message)));
        }
    }

    proptest! {
        #[test]
        fn garbage_is_refused_or_decodes_to_a_message_that_encodes_again(
            kind in 0..9_u8,
            body in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            if let Some((_, id, message)) = Message::decode(&[&[0; 16][..], &[kind], &body].concat()) {
                prop_assert_eq!(Message::decode(&message.encode(id)), Some((0, id, message)));
            }
        }
    }
}
