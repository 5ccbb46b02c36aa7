//! Test helpers that write to a client as a session does, over any transport.
#![allow(async_fn_in_trait, missing_docs, clippy::unwrap_used)]

use std::io::{self, ErrorKind, IoSlice};

/// The half of a connection that sessions write to.
pub trait Half {
    fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize>;
    async fn writable(&self) -> io::Result<()>;
}

pub fn try_write(writer: &impl Half, bytes: &[u8]) -> io::Result<usize> {
    // In two pieces, as a session has them.
    let (one, other) = bytes.split_at(bytes.len() / 3);
    writer.try_write_vectored(&[IoSlice::new(one), IoSlice::new(other)])
}

pub async fn write_all(writer: &impl Half, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        match try_write(writer, bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::WouldBlock);
                writer.writable().await.unwrap();
            }
        }
    }
}

/// Writes until the socket is full. Returns the bytes reported as written.
pub fn fill(writer: &impl Half, bytes: &[u8]) -> usize {
    let mut written = 0;
    loop {
        match try_write(writer, &bytes[written..]) {
            Ok(count) => written += count,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::WouldBlock);
                return written;
            }
        }
    }
}

/// More data than socket buffers hold.
pub fn much() -> Vec<u8> {
    (0..32_u32 << 20).map(|number| (number % 251) as u8).collect()
}
