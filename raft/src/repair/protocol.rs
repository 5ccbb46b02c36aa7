//! The request for copies, and its response.
//!
//! ```text
//! request  := wanted*                 wanted := 0 index size checksum (0 | 1 first last) | 1 sequence
//! response := is_whole offer*         offer  := 0 | 1 count sequence* | 2 | 3     copy, records, corrupt, missing
//! ```
//!
//! Copies and records follow as payloads. A response may cover only the first items of its request. The first
//! release refuses the request as unknown, which counts as no response.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_storage::{Item, Offer, Wanted};
use tokio::sync::oneshot;

use crate::group::registry::Groups;
use crate::replication::codec::{Malformed, Reader, Writer as _};
use crate::replication::messages::{Failure, Kind};
use crate::runtime::tasks::{run_blocking, spawn};
use crate::transport::{Frame, HandlerFuture, Lane};

/// The maximum number of items in a request.
pub(super) const ITEMS_MAX: usize = 1024;
/// A response ends with the item that brings it to this size.
const RESPONSE_BYTES: usize = 4 << 20;
/// The timeout for a node that sends heartbeats. The request shares its connection with snapshots.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Eq, PartialEq)]
pub(super) struct Response {
    /// The group runs on that node and has no findings there.
    pub(super) is_whole: bool,
    pub(super) offers: Vec<Offer>,
}

impl Groups {
    /// Requests copies of blocks and records. Returns `None` unless the response covers the first, if any.
    pub(super) async fn request_copies(
        &self,
        peer: NodeId,
        group: GroupId,
        wanted: &[Wanted],
    ) -> Option<Response> {
        let timeout = if self.peers.is_alive(peer) { TIMEOUT } else { self.config.election_max };
        let head = encode_request(wanted);
        let request = Frame { group, kind: Kind::Copies as u8, head, payloads: Vec::new() };
        let frame = tokio::time::timeout(timeout, self.transport.call(peer, Lane::Bulk, request));
        let frame = frame.await.ok()?.ok()?;
        if let Some(failure) = Failure::of(&frame) {
            tracing::debug!(%group, %peer, "no copies: {failure}");
            return None;
        }
        let response = decode_response(&frame.head, frame.payloads).ok()?;
        (wanted.len().min(1)..=wanted.len()).contains(&response.offers.len()).then_some(response)
    }

    pub(crate) fn on_copies_request(&self, frame: Frame) -> HandlerFuture {
        let (id, storage) = (frame.group, Arc::clone(&self.storage));
        let is_running = self.group(id).is_some_and(|group| !group.has_stopped() && group.0.may_campaign());
        let respond = move || {
            let wanted = decode_request(&frame.head).map_err(|error| Failure::frame(id, &error))?;
            let offers =
                storage.offer(id, &wanted, RESPONSE_BYTES).map_err(|error| Failure::frame(id, &error))?;
            Ok(encode_response(id, Response { is_whole: is_running && !storage.is_corrupt(id), offers }))
        };
        let (sender, response) = oneshot::channel();
        // On its own task, so that the connection is served meanwhile.
        spawn("reading copies", async move {
            let _ = sender.send(run_blocking(respond).unwrap_or_else(|failure: Frame| failure));
        });
        Box::pin(async move { response.await.unwrap_or_else(|error| Failure::frame(id, &error)) })
    }
}

fn encode_request(wanted: &[Wanted]) -> Bytes {
    let mut head = BytesMut::new();
    for wanted in wanted {
        match wanted.item {
            Item::Block(index) => {
                head.put_u8(0);
                [index, wanted.size.into(), wanted.checksum.into()]
                    .into_iter()
                    .for_each(|n| head.put_number(n));
                head.put_flag(wanted.sequences.is_some());
                if let Some((first, last)) = wanted.sequences {
                    head.put_number(first.0);
                    head.put_number(last.0);
                }
            }
            Item::Record(seq) => {
                head.put_u8(1);
                head.put_number(seq.0);
            }
            Item::Rows(_) => unreachable!("rows differ between replicas and are never requested"),
        }
    }
    head.freeze()
}

fn decode_request(head: &[u8]) -> Result<Vec<Wanted>, Malformed> {
    let small = |number: u64| u32::try_from(number).map_err(|_| Malformed("block description"));
    let (mut reader, mut wanted) = (Reader::new(head), Vec::new());
    while !reader.is_at_end() {
        if wanted.len() == ITEMS_MAX {
            return Err(Malformed("request for copies: too many items"));
        }
        wanted.push(match reader.byte()? {
            0 => Wanted {
                item: Item::Block(reader.number()?),
                size: small(reader.number()?)?,
                checksum: small(reader.number()?)?,
                sequences: if reader.flag()? {
                    Some((Seq(reader.number()?), Seq(reader.number()?)))
                } else {
                    None
                },
            },
            1 => Wanted::of_record(Seq(reader.number()?)),
            _ => return Err(Malformed("kind of item")),
        });
    }
    Ok(wanted)
}

fn encode_response(group: GroupId, response: Response) -> Frame {
    let (mut head, mut payloads) = (BytesMut::new(), Vec::new());
    head.put_flag(response.is_whole);
    for offer in response.offers {
        match offer {
            Offer::Copy(copy) => {
                head.put_u8(0);
                payloads.push(copy);
            }
            Offer::Records(records) => {
                head.put_u8(1);
                head.put_number(records.len() as u64);
                for (seq, record) in records {
                    head.put_number(seq.0);
                    payloads.push(record);
                }
            }
            Offer::Corrupt => head.put_u8(2),
            Offer::Missing => head.put_u8(3),
        }
    }
    Frame { group, kind: Kind::Copies as u8, head: head.freeze(), payloads }
}

fn decode_response(head: &[u8], payloads: Vec<Bytes>) -> Result<Response, Malformed> {
    let (mut reader, mut payloads) = (Reader::new(head), payloads.into_iter());
    let mut payload = || payloads.next().ok_or(Malformed("copies: a payload is missing"));
    let mut response = Response { is_whole: reader.flag()?, offers: Vec::new() };
    while !reader.is_at_end() {
        if response.offers.len() == ITEMS_MAX {
            return Err(Malformed("copies: too many items"));
        }
        response.offers.push(match reader.byte()? {
            0 => Offer::Copy(payload()?),
            1 => {
                let records = (0..reader.number()?).map(|_| Ok((Seq(reader.number()?), payload()?)));
                Offer::Records(records.collect::<Result<_, Malformed>>()?)
            }
            2 => Offer::Corrupt,
            3 => Offer::Missing,
            _ => return Err(Malformed("kind of offer")),
        });
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_responses_round_trip_and_truncated_ones_are_refused() {
        let block = Wanted { item: Item::Block(7), sequences: None, size: 300, checksum: u32::MAX };
        let wanted =
            [block, Wanted { sequences: Some((Seq(3), Seq(900))), ..block }, Wanted::of_record(Seq(400))];
        let value = Bytes::from_static(b"value");
        let records = Offer::Records(vec![(Seq(3), value.clone()), (Seq(5), value.clone())]);
        let offers = vec![Offer::Copy(value), Offer::Corrupt, records, Offer::Missing];

        let request = encode_request(&wanted);
        let frame = encode_response(GroupId(16), Response { is_whole: true, offers: offers.clone() });

        assert_eq!(decode_request(&request).unwrap(), wanted);
        assert!(decode_request(&request[..request.len() - 1]).is_err());
        assert!(decode_request(&encode_request(&[block; ITEMS_MAX + 1])).is_err());
        assert!(decode_response(&frame.head, frame.payloads[1..].to_vec()).is_err());
        assert_eq!(decode_response(&frame.head, frame.payloads), Ok(Response { is_whole: true, offers }));
    }
}
