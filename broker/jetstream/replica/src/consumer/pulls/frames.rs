//! Hot path: tracked requests and their reports between nodes. Numbers are little endian.
//!
//! ```text
//! pull    := ticket | served | age i64 | messages_max u64 | queued u64 | consumer_len u8 | consumer | forward
//! reports := group u64 | (ticket | served | end u8 | pending u64)*
//! ticket  := id u64 | scope u8
//! served  := messages u64 | bytes u64
//! ```

use bytes::{BufMut, Bytes};
use levee_broker_core::consumer::{PullEnd, PullScope, Report, Served, Ticket, Tracking};
use levee_protocol::ids::{ConsumerName, GroupId, NodeId};
use levee_protocol::reader::ByteReader;
use levee_protocol::time::Nanos;

use super::RoutedPull;
use crate::stream::forward::{self, Malformed};

/// By their numbers on the wire: add at the end.
const SCOPES: [PullScope; 3] = [PullScope::Whole, PullScope::Slice, PullScope::Probe];
/// By their numbers on the wire: add at the end.
const ENDS: [Option<PullEnd>; 6] = [
    None,
    Some(PullEnd::Finished),
    Some(PullEnd::Passed),
    Some(PullEnd::Drained),
    Some(PullEnd::Returned),
    Some(PullEnd::Missing),
];
/// Enough for the start of most requests, and for two reports.
const USUAL_BYTES: usize = 96;

impl RoutedPull {
    /// Decodes a request that `owner` has assigned to this node.
    pub fn decode(owner: NodeId, frame: &Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new(frame);
        let (tracking, consumer) = read_head(owner, &mut reader).ok_or(Malformed)?;
        // Copied, because the frame that it arrived in may be much larger.
        let (account, group, message) = forward::decode(Bytes::copy_from_slice(reader.rest()))?;
        if message.items.len() != 1 {
            return Err(Malformed);
        }
        Ok(Self { account, group, consumer, message, tracking: Some(tracking) })
    }

    /// The report that gives the request back to its owner.
    #[must_use]
    pub fn returned(&self) -> Option<Report> {
        self.tracking.map(|tracking| Report::ended(tracking.ticket, PullEnd::Returned))
    }

    pub(super) fn encode(&self, tracking: Tracking) -> Bytes {
        let consumer = self.consumer.as_str().as_bytes();
        let mut head = Vec::with_capacity(USUAL_BYTES);
        put_ticket_and_served(&mut head, tracking.ticket, tracking.served);
        head.put_i64_le(tracking.age.0);
        head.put_u64_le(tracking.messages_max);
        head.put_u64_le(tracking.queued);
        head.put_u8(u8::try_from(consumer.len()).expect("consumer names are at most 255 bytes"));
        head.put_slice(consumer);
        forward::encode_after(&head, &self.account, self.group, &self.message)
    }
}

pub(super) fn encode_reports<'a>(group: GroupId, reports: impl Iterator<Item = &'a Report>) -> Vec<u8> {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    out.put_u64_le(group.0);
    for report in reports {
        put_ticket_and_served(&mut out, report.ticket, report.served);
        out.put_u8(number(&ENDS, &report.end));
        out.put_u64_le(report.pending);
    }
    out
}

/// Decodes the reports that a leader has sent to `owner`.
pub(super) fn decode_reports(owner: NodeId, frame: &[u8]) -> Result<(GroupId, Vec<Report>), Malformed> {
    let mut reader = ByteReader::new(frame);
    let group = GroupId(reader.u64_le().ok_or(Malformed)?);
    let mut reports = Vec::new();
    while !reader.is_empty() {
        reports.push(read_report(owner, &mut reader).ok_or(Malformed)?);
    }
    Ok((group, reports))
}

fn read_head(owner: NodeId, reader: &mut ByteReader<'_>) -> Option<(Tracking, ConsumerName)> {
    let (ticket, served) = read_ticket_and_served(owner, reader)?;
    let (age, messages_max, queued) = (Nanos(reader.i64_le()?), reader.u64_le()?, reader.u64_le()?);
    let length = usize::from(reader.u8()?);
    let consumer = ConsumerName::parse(str::from_utf8(reader.take(length)?).ok()?).ok()?;
    Some((Tracking { ticket, served, age, messages_max, queued }, consumer))
}

fn read_report(owner: NodeId, reader: &mut ByteReader<'_>) -> Option<Report> {
    let (ticket, served) = read_ticket_and_served(owner, reader)?;
    Some(Report { ticket, served, end: *ENDS.get(usize::from(reader.u8()?))?, pending: reader.u64_le()? })
}

fn put_ticket_and_served(out: &mut Vec<u8>, ticket: Ticket, served: Served) {
    out.put_u64_le(ticket.id);
    out.put_u8(number(&SCOPES, &ticket.scope));
    out.put_u64_le(served.messages);
    out.put_u64_le(served.bytes);
}

fn read_ticket_and_served(owner: NodeId, reader: &mut ByteReader<'_>) -> Option<(Ticket, Served)> {
    let ticket = Ticket { owner, id: reader.u64_le()?, scope: *SCOPES.get(usize::from(reader.u8()?))? };
    Some((ticket, Served { messages: reader.u64_le()?, bytes: reader.u64_le()? }))
}

fn number<T: PartialEq>(table: &[T], value: &T) -> u8 {
    table.iter().position(|known| known == value).expect("the table lists every value") as u8
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::AccountName;
    use levee_router::{Inbound, MessageRef};

    use super::*;

    const OWNER: NodeId = NodeId(3);
    const TICKET: Ticket = Ticket { owner: OWNER, id: 7, scope: PullScope::Slice };
    const SERVED: Served = Served { messages: 2, bytes: 90 };

    #[test]
    fn a_request_arrives_as_it_was_sent_and_a_truncated_one_is_refused() {
        let tracking = Tracking { ticket: TICKET, served: SERVED, age: Nanos(5), messages_max: 9, queued: 1 };
        let message =
            Inbound::one(MessageRef { subject: b"next", reply: b"inbox", header: b"", payload: b"10" });
        let (account, consumer) = (AccountName::global(), ConsumerName::parse("C").unwrap());
        let frame =
            RoutedPull { account, group: GroupId(20), consumer, message, tracking: None }.encode(tracking);

        let pull = RoutedPull::decode(OWNER, &frame).unwrap();

        assert_eq!((pull.group, pull.consumer.as_str(), pull.tracking), (GroupId(20), "C", Some(tracking)));
        assert_eq!((pull.request().reply, pull.request().payload), (&b"inbox"[..], &b"10"[..]));
        assert!((0..frame.len()).all(|length| RoutedPull::decode(OWNER, &frame.slice(..length)).is_err()));
    }

    #[test]
    fn reports_arrive_as_they_were_sent() {
        let reports = ENDS.map(|end| Report { ticket: TICKET, served: SERVED, end, pending: 4 });

        let frame = encode_reports(GroupId(20), reports.iter());

        assert_eq!(decode_reports(OWNER, &frame), Ok((GroupId(20), reports.to_vec())));
        assert_eq!(decode_reports(OWNER, &frame[..frame.len() - 1]), Err(Malformed));
    }
}
