//! Parses and encodes WebSocket frames (RFC 6455, section 5). Error texts match nats-server.

use bytes::{Buf, BytesMut};

/// The first byte of an unfragmented binary message.
pub(super) const BINARY: u8 = FINAL | 2;
/// The first byte of an unfragmented, compressed binary message.
pub(super) const COMPRESSED_BINARY: u8 = COMPRESSED | BINARY;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

const FINAL: u8 = 0x80;
const COMPRESSED: u8 = 0x40;
const RESERVED: u8 = 0x30;
const OPCODE: u8 = 0x0F;
const MASKED: u8 = 0x80;
const LEN: u8 = 0x7F;

/// Maximum payload of a control frame.
const CONTROL_MAX: usize = 125;
/// Compressed bytes processed per step: each may expand a thousandfold.
const COMPRESSED_AT_ONCE: usize = 1 << 10;

/// The close status for a protocol violation.
const PROTOCOL_ERROR: u16 = 1002;
const INVALID_UTF8: u16 = 1007;

/// An incremental parser for client frames, which may be split at any byte.
#[derive(Debug)]
pub(super) struct Frames {
    pub(super) may_be_compressed: bool,
    /// False for the frames of a server.
    pub(super) are_masked: bool,
    /// The frame whose payload is being read.
    current: Option<Frame>,
    /// The form of a fragmented message that continues in another frame.
    unfinished: Option<Form>,
}

#[derive(Debug)]
struct Frame {
    form: Form,
    left: u64,
    /// The mask, rotated to start at the next byte.
    mask: [u8; 4],
    ends_message: bool,
}

/// The encoding of a message's payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Form {
    Plain,
    Compressed,
}

/// One result of the parser.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Piece {
    /// The first `len` received bytes are message payload, now unmasked.
    Payload { len: usize, form: Form, ends_message: bool },
    /// A ping, with the payload for the pong.
    Ping(Vec<u8>),
    /// A pong, which is ignored.
    Pong,
    /// A close frame, with the payload for the reply.
    Close(Vec<u8>),
}

/// The header of a client frame.
struct Head {
    first: u8,
    len: u64,
    mask: [u8; 4],
    /// The header's length in bytes.
    size: usize,
}

impl Frames {
    pub(super) fn new(may_be_compressed: bool) -> Self {
        Self { may_be_compressed, are_masked: true, current: None, unfinished: None }
    }

    /// Parses the next piece; `None` if more input is needed. Consumes everything but payload, which the
    /// caller must remove.
    pub(super) fn next(&mut self, received: &mut BytesMut) -> Result<Option<Piece>, &'static str> {
        if self.current.is_none() {
            let Some(head) = Head::read(received, self.are_masked)? else { return Ok(None) };
            if head.first & OPCODE >= CLOSE {
                return control(&head, received);
            }
            self.current = Some(self.begin(&head)?);
            received.advance(head.size);
        }
        let Some(frame) = &mut self.current else { return Ok(None) };
        let most = if frame.form == Form::Compressed { COMPRESSED_AT_ONCE } else { usize::MAX };
        let len = usize::try_from(frame.left).unwrap_or(usize::MAX).min(received.len()).min(most);
        if len == 0 && frame.left > 0 {
            return Ok(None);
        }
        unmask(&mut received[..len], frame.mask);
        frame.mask.rotate_left(len % 4);
        frame.left -= len as u64;
        let is_over = frame.left == 0;
        let piece = Piece::Payload { len, form: frame.form, ends_message: is_over && frame.ends_message };
        if is_over {
            self.current = None;
        }
        Ok(Some(piece))
    }

    fn begin(&mut self, head: &Head) -> Result<Frame, &'static str> {
        let is_compressed = head.first & COMPRESSED != 0;
        if is_compressed && !self.may_be_compressed {
            return Err("compressed frame received without negotiated permessage-deflate");
        }
        let form = match (head.first & OPCODE, self.unfinished) {
            (0, Some(form)) if !is_compressed => form,
            (0, _) => return Err("invalid continuation frame"),
            // Text frames are treated like binary ones.
            (1 | 2, None) if is_compressed => Form::Compressed,
            (1 | 2, None) => Form::Plain,
            (1 | 2, Some(_)) => {
                return Err("new message started before final frame for previous message was received");
            }
            _ => return Err("unknown opcode"),
        };
        let ends_message = head.first & FINAL != 0;
        self.unfinished = (!ends_message).then_some(form);
        Ok(Frame { form, left: head.len, mask: head.mask, ends_message })
    }
}

impl Head {
    /// `None` if it is not complete.
    fn read(received: &[u8], is_masked: bool) -> Result<Option<Self>, &'static str> {
        let [first, second, rest @ ..] = received else { return Ok(None) };
        if first & RESERVED != 0 {
            return Err("RSV2 and RSV3 must be clear");
        }
        if (second & MASKED != 0) != is_masked {
            return Err(if is_masked { "mask bit missing" } else { "mask bit set by a server" });
        }
        let (len, rest): (u64, &[u8]) = match second & LEN {
            126 => match rest.split_first_chunk() {
                Some((len, rest)) => (u16::from_be_bytes(*len).into(), rest),
                None => return Ok(None),
            },
            127 => match rest.split_first_chunk() {
                Some((len, rest)) => (u64::from_be_bytes(*len), rest),
                None => return Ok(None),
            },
            len => (len.into(), rest),
        };
        if i64::try_from(len).is_err() {
            return Err("invalid 64-bit payload length");
        }
        let mask = if is_masked { rest.split_first_chunk() } else { Some((&[0; 4], rest)) };
        let Some((mask, rest)) = mask else { return Ok(None) };
        Ok(Some(Self { first: *first, len, mask: *mask, size: received.len() - rest.len() }))
    }
}

/// Parses a control frame once it is complete.
fn control(head: &Head, received: &mut BytesMut) -> Result<Option<Piece>, &'static str> {
    let opcode = head.first & OPCODE;
    if opcode > PONG {
        return Err("unknown opcode");
    }
    if head.first & FINAL == 0 {
        return Err("control frame does not have final bit set");
    }
    if head.first & COMPRESSED != 0 {
        return Err("control frame must not be compressed");
    }
    let len = usize::try_from(head.len).ok().filter(|len| *len <= CONTROL_MAX);
    let len = len.ok_or("control frame length bigger than maximum allowed of 125 bytes")?;
    let Some(payload) = received.get(head.size..head.size + len) else { return Ok(None) };
    let mut payload = payload.to_vec();
    received.advance(head.size + len);
    unmask(&mut payload, head.mask);
    Ok(Some(match opcode {
        CLOSE => Piece::Close(close_reply(payload)?),
        PING => Piece::Ping(payload),
        _ => Piece::Pong,
    }))
}

/// The reply to a client's close frame: the same payload, if it is valid.
fn close_reply(payload: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let (status, text) = match payload.split_first_chunk() {
        Some((status, text)) => (u16::from_be_bytes(*status), text),
        None if payload.is_empty() => return Ok(payload),
        None => return Err("close frame payload cannot be 1 byte"),
    };
    // The other codes are unassigned, or reserved for connections that ended without a status.
    if !matches!(status, 1000..=1003 | 1007..=1014 | 3000..=4999) {
        return Err("invalid close status code");
    }
    if std::str::from_utf8(text).is_err() {
        return Ok(close_payload(INVALID_UTF8, "invalid utf8 body in close frame"));
    }
    Ok(payload)
}

/// The payload of a close frame. The reason must be short.
pub(super) fn close_payload(status: u16, reason: &str) -> Vec<u8> {
    [&status.to_be_bytes()[..], reason.as_bytes()].concat()
}

/// The payload of a close frame for a protocol violation.
pub(super) fn violation_payload(violation: &str) -> Vec<u8> {
    close_payload(PROTOCOL_ERROR, violation)
}

/// Writes a frame that closes the connection.
pub(super) fn close(into: &mut BytesMut, farewell: &[u8]) {
    write_control(into, CLOSE, farewell);
}

/// Writes a pong.
pub(super) fn pong(into: &mut BytesMut, payload: &[u8]) {
    write_control(into, PONG, payload);
}

fn write_control(into: &mut BytesMut, opcode: u8, payload: &[u8]) {
    debug_assert!(payload.len() <= CONTROL_MAX, "{} bytes", payload.len());
    into.extend_from_slice(&[FINAL | opcode, payload.len() as u8]);
    into.extend_from_slice(payload);
}

/// Encodes the header of a message under 64 KiB. Returns the bytes and how many are used.
pub(super) fn head(first: u8, len: usize) -> ([u8; 4], usize) {
    if len <= CONTROL_MAX {
        return ([first, len as u8, 0, 0], 2);
    }
    let [high, low] = (len as u16).to_be_bytes();
    ([first, 126, high, low], 4)
}

/// Masks the frame that begins at `start` and ends the buffer. Its header must come from [`head`] or be a control frame's.
pub(super) fn mask_last(frames: &mut BytesMut, start: usize, mask: [u8; 4]) {
    let payload = start + if frames[start + 1] == 126 { 4 } else { 2 };
    let end = frames.len();
    frames[start + 1] |= MASKED;
    frames.extend_from_slice(&mask);
    frames.copy_within(payload..end, payload + mask.len());
    frames[payload..payload + mask.len()].copy_from_slice(&mask);
    unmask(&mut frames[payload + mask.len()..], mask);
}

/// Takes a mask off, or puts it on.
pub(super) fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = bytes.as_chunks_mut::<4>();
    let wide = u32::from_ne_bytes(mask);
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ wide).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask) {
        *byte ^= mask;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::websocket::testing::masked;

    /// Parses `bytes`, delivered in two parts split at `cut`.
    fn take(bytes: &[u8], cut: usize) -> Result<(Vec<u8>, Vec<Piece>), &'static str> {
        let (mut frames, mut received) = (Frames::new(true), BytesMut::new());
        let (mut payload, mut others) = (Vec::new(), Vec::new());
        for part in [&bytes[..cut], &bytes[cut..]] {
            received.extend_from_slice(part);
            while let Some(piece) = frames.next(&mut received)? {
                if let Piece::Payload { len, .. } = piece {
                    payload.extend(received.split_to(len));
                } else {
                    others.push(piece);
                }
            }
        }
        assert!(received.is_empty(), "{received:?}");
        Ok((payload, others))
    }

    #[test]
    fn frames_may_be_cut_anywhere() {
        let long = vec![b'x'; 300];
        let frames = [
            masked(2, b"PUB a 3"),
            masked(FINAL | PING, b"are you there"),
            masked(0, b""),
            masked(FINAL, &long),
            masked(FINAL | PONG, b""),
            masked(FINAL | 1, b"text"),
            masked(FINAL | CLOSE, &close_payload(1000, "bye")),
        ];
        let bytes = frames.concat();
        let expected = [&b"PUB a 3"[..], &long, b"text"].concat();

        for cut in 0..=bytes.len() {
            let (payload, others) = take(&bytes, cut).unwrap();
            assert_eq!(payload, expected, "cut at {cut}");
            let ping = Piece::Ping(b"are you there".to_vec());
            assert_eq!(others, [ping, Piece::Pong, Piece::Close(close_payload(1000, "bye"))], "cut at {cut}");
        }
    }

    #[test]
    fn protocol_violations_are_rejected() {
        let check = |frames: &[Vec<u8>], refusal: &str| {
            let bytes = frames.concat();
            for cut in [0, 1, bytes.len()] {
                assert_eq!(take(&bytes, cut), Err(refusal));
            }
        };

        check(&[vec![BINARY, 1, b'x', 0, 0, 0, 0]], "mask bit missing");
        check(&[masked(BINARY | 0x20, b"x")], "RSV2 and RSV3 must be clear");
        check(&[masked(FINAL | 3, b"x")], "unknown opcode");
        check(&[masked(FINAL | 11, b"x")], "unknown opcode");
        check(&[masked(FINAL, b"x")], "invalid continuation frame");
        check(&[masked(2, b"x"), masked(COMPRESSED | FINAL, b"y")], "invalid continuation frame");
        let twice = "new message started before final frame for previous message was received";
        check(&[masked(2, b"x"), masked(BINARY, b"y")], twice);
        check(&[masked(PING, b"x")], "control frame does not have final bit set");
        check(&[masked(FINAL | COMPRESSED | PING, b"x")], "control frame must not be compressed");
        let long = "control frame length bigger than maximum allowed of 125 bytes";
        check(&[masked(FINAL | PING, &[b'x'; 126])], long);
        check(&[masked(FINAL | CLOSE, b"x")], "close frame payload cannot be 1 byte");
        check(&[masked(FINAL | CLOSE, &close_payload(1005, ""))], "invalid close status code");
        let endless = [&[BINARY, MASKED | 127][..], &[0xFF; 12]].concat();
        check(&[endless], "invalid 64-bit payload length");
    }

    #[test]
    fn compression_has_to_be_agreed_on() {
        let mut received = BytesMut::from(&masked(COMPRESSED_BINARY, b"x")[..]);

        let refused = Frames::new(false).next(&mut received).unwrap_err();

        assert_eq!(refused, "compressed frame received without negotiated permessage-deflate");
    }

    #[test]
    fn a_close_frame_is_echoed_unless_it_is_not_utf8() {
        let check = |payload: &[u8], answer: &[u8]| {
            let (_, others) = take(&masked(FINAL | CLOSE, payload), 0).unwrap();
            assert_eq!(others, [Piece::Close(answer.to_vec())]);
        };

        check(b"", b"");
        check(&close_payload(3000, "moved"), &close_payload(3000, "moved"));
        check(b"\x03\xE8\xFF", &close_payload(1007, "invalid utf8 body in close frame"));
    }

    #[test]
    fn a_message_says_how_long_it_is_in_as_few_bytes_as_it_can() {
        assert_eq!(head(BINARY, 125), ([0x82, 125, 0, 0], 2));
        assert_eq!(head(BINARY, 126), ([0x82, 126, 0, 126], 4));
        assert_eq!(head(COMPRESSED_BINARY, 0xFFFE), ([0xC2, 126, 0xFF, 0xFE], 4));
    }
}
