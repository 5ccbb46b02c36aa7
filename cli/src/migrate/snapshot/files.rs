//! The snapshot of nats-server before 2.15: a tar file in an S2 stream, with each consumer's state in `obs/NAME/o.dat`.
//!
//! ```text
//! state       := 22 | 2 | ack floor | delivered | count | [ base time | pending* ] | count | redelivered*
//! pending     := stream sequence | consumer sequence | seconds before the base time
//! redelivered := stream sequence | redeliveries
//! ```
//!
//! All numbers are varints, and times are signed. Sequences in the lists are relative to the ack floor, and can wrap around.

use std::io::{self, Read};

use anyhow::{Context as _, ensure};
use bytes::{Buf as _, Bytes};
use levee_protocol::archive::Decompressor;
use levee_protocol::archive::consumer::{ConsumerState, Pending, SequencePair};
use levee_protocol::ids::Seq;
use prost::encoding::decode_varint;

use super::{BOUNDS, States};

const MAGIC_AND_VERSION: &[u8] = &[22, 2];

pub(super) fn states(chunks: impl Iterator<Item = Bytes>) -> anyhow::Result<States> {
    let plain = Decompressed {
        chunks,
        decompressor: Decompressor::default(),
        input: Bytes::new(),
        output: Bytes::new(),
    };
    let (mut archive, mut states) = (tar::Archive::new(plain), States::new());
    for file in archive.entries()? {
        let mut file = file?;
        let path = String::from_utf8_lossy(&file.path_bytes()).into_owned();
        let Some(name) = path.strip_prefix("obs/").and_then(|rest| rest.strip_suffix("/o.dat")) else {
            continue;
        };
        ensure!(file.size() <= BOUNDS.document_bytes_max as u64, "{path} in the snapshot is too large");
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        states.insert(name.to_owned(), decode(&content).with_context(|| format!("{path} in the snapshot"))?);
    }
    Ok(states)
}

fn decode(content: &[u8]) -> anyhow::Result<ConsumerState> {
    let mut rest = content.strip_prefix(MAGIC_AND_VERSION).context("its format is unknown")?;
    let mut next = || decode_varint(&mut rest);
    let signed = |zigzag: u64| (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    let ack_floor = SequencePair { consumer_seq: next()?, stream_seq: Seq(next()?) };
    let delivered = SequencePair { consumer_seq: next()?, stream_seq: Seq(next()?) };
    let mut state = ConsumerState { delivered, ack_floor, ..ConsumerState::default() };
    let pending = next()?;
    let base_s = if pending > 0 { signed(next()?) } else { 0 };
    for _ in 0..pending {
        let seq = ack_floor.stream_seq.0.wrapping_add(next()?);
        let sequence = ack_floor.consumer_seq.wrapping_add(next()?);
        let ts = base_s.saturating_sub(signed(next()?)).saturating_mul(1_000_000_000);
        state.pending.get_or_insert_default().insert(seq, Pending { sequence, ts });
    }
    for _ in 0..next()? {
        state
            .redelivered
            .get_or_insert_default()
            .insert(ack_floor.stream_seq.0.wrapping_add(next()?), next()?);
    }
    Ok(state)
}

struct Decompressed<I> {
    chunks: I,
    decompressor: Decompressor,
    input: Bytes,
    output: Bytes,
}

impl<I: Iterator<Item = Bytes>> Read for Decompressed<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.is_empty() {
            if self.input.is_empty() {
                self.input =
                    self.chunks.next().ok_or_else(|| io::Error::other("the snapshot ended early"))?;
            }
            let mut block = Vec::new();
            let taken = self.decompressor.decompress(&self.input, &mut block).map_err(io::Error::other)?;
            self.input.advance(taken);
            self.output = block.into();
        }
        (&mut self.output).reader().read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From a cluster of nats-server 2.10.26. Of ten messages, `billing` has put off the third for an hour, has got the seventh
    /// twice, and has acknowledged the others. Its ack wait is ten minutes.
    const SNAPSHOT: &[u8] = include_bytes!("orders.tar.s2");

    #[test]
    fn a_snapshot_has_the_pending_messages_with_their_delays_and_attempts() {
        let states = states(SNAPSHOT.chunks(100).map(Bytes::from_static)).unwrap();

        let state = &states["billing"];
        assert_eq!(state.ack_floor, SequencePair { consumer_seq: 2, stream_seq: Seq(2) });
        assert_eq!(state.delivered, SequencePair { consumer_seq: 11, stream_seq: Seq(10) });
        assert_eq!(state.redelivered, Some([(7, 1)].into()));
        let pending = state.pending.as_ref().unwrap();
        assert!(pending.keys().eq(&[3, 7]), "{pending:?}");
        assert_eq!(pending[&7], Pending { sequence: 7, ts: 1_798_876_313_000_000_000 });
        assert_eq!((pending[&3].ts - pending[&7].ts) / 60_000_000_000, 50, "the delay less the ack wait");
    }

    #[test]
    fn a_truncated_snapshot_and_a_truncated_or_unknown_state_are_refused() {
        assert!(states(SNAPSHOT.chunks(100).take(3).map(Bytes::from_static)).is_err());
        assert!(decode(&[22, 2, 1, 1, 1, 1, 0, 0]).is_ok());
        assert!(decode(&[22, 2, 1, 1, 1, 1, 100, 0]).is_err());
        assert!(decode(&[22, 3, 1, 1, 1, 1, 0, 0]).is_err());
    }
}
