//! WebSocket client helpers for tests.
#![allow(clippy::unwrap_used)]

use tokio::io::{AsyncRead, AsyncReadExt};

use super::frames::unmask;

/// A frame as clients send it. `first` is the whole first byte.
pub fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let mask = [0x1F, 0x80, 0xC3, 0x55];
    let mut frame = match payload.len() {
        len @ 0..126 => vec![first, 0x80 | len as u8],
        len @ 126..0x1_0000 => [&[first, 0x80 | 126][..], &(len as u16).to_be_bytes()].concat(),
        len => [&[first, 0x80 | 127][..], &(len as u64).to_be_bytes()].concat(),
    };
    frame.extend(mask);
    let begin = frame.len();
    frame.extend(payload);
    unmask(&mut frame[begin..], mask);
    frame
}

/// The first byte of the next frame of a server, and its payload. `None` if the connection is over.
pub async fn frame(read: &mut (impl AsyncRead + Unpin)) -> Option<(u8, Vec<u8>)> {
    let first = read.read_u8().await.ok()?;
    let len = match read.read_u8().await.unwrap() {
        126 => read.read_u16().await.unwrap().into(),
        len => usize::from(len),
    };
    let mut payload = vec![0; len];
    read.read_exact(&mut payload).await.unwrap();
    Some((first, payload))
}
