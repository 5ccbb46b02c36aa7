//! The ascending sequences of one lane. Each takes the bytes of its distance from the one before, so a single one allocates nothing.

use std::collections::VecDeque;

use levee_protocol::ids::Seq;

/// Marks each byte of a distance but its last.
const MORE: u8 = 0x80;

#[derive(Debug, Default)]
pub(super) struct Queue {
    first: Seq,
    last: Seq,
    len: u64,
    /// The distances, as LEB128.
    #[expect(
        clippy::box_collection,
        reason = "most of a million lanes have one message, and so no distance"
    )]
    gaps: Option<Box<VecDeque<u8>>>,
}

impl Queue {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn first(&self) -> Option<Seq> {
        (self.len > 0).then_some(self.first)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Seq> {
        let mut bytes = self.gaps.iter().flat_map(|gaps| gaps.iter().copied());
        std::iter::successors(self.first(), move |before| Some(Seq(before.0 + read_gap(|| bytes.next())?)))
    }

    /// Adds a sequence that it does not have. Only that of a returned message is not the highest.
    pub(super) fn insert(&mut self, seq: Seq) {
        if self.len == 0 || seq > self.last {
            return self.push_back(seq);
        }
        let mut earlier = Vec::new();
        while self.first < seq {
            earlier.extend(self.pop());
        }
        for seq in std::iter::once(seq).chain(earlier.into_iter().rev()) {
            let gaps = self.gaps.get_or_insert_default();
            let before = gaps.len();
            write_gap(gaps, self.first.0 - seq.0);
            gaps.rotate_right(gaps.len() - before);
            (self.first, self.len) = (seq, self.len + 1);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Seq> {
        let first = self.first()?;
        self.len -= 1;
        if let Some(gaps) = &mut self.gaps {
            self.first.0 += read_gap(|| gaps.pop_front()).unwrap_or(0);
            if gaps.len() < gaps.capacity() / 8 {
                gaps.shrink_to(2 * gaps.len());
            }
        }
        Some(first)
    }

    fn push_back(&mut self, seq: Seq) {
        if self.len == 0 {
            self.first = seq;
        } else {
            write_gap(self.gaps.get_or_insert_default(), seq.0 - self.last.0);
        }
        (self.last, self.len) = (seq, self.len + 1);
    }
}

fn write_gap(gaps: &mut VecDeque<u8>, mut gap: u64) {
    while gap >= u64::from(MORE) {
        gaps.push_back((gap & 0x7f) as u8 | MORE);
        gap >>= 7;
    }
    gaps.push_back((gap & 0x7f) as u8);
}

fn read_gap(mut next: impl FnMut() -> Option<u8>) -> Option<u64> {
    let (mut gap, mut shift) = (0, 0);
    loop {
        let byte = next()?;
        gap |= u64::from(byte & !MORE) << shift;
        if byte < MORE {
            return Some(gap);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_an_ordered_set(
            steps in prop::collection::vec(prop_oneof![Just(0), 1..300_u64, 1..u64::MAX], 0..100),
        ) {
            let (mut queue, mut model) = (Queue::default(), BTreeSet::new());
            for seq in steps.into_iter().map(Seq) {
                if seq == Seq::NONE {
                    prop_assert_eq!(queue.pop(), model.pop_first());
                } else if model.insert(seq) {
                    queue.insert(seq);
                }
            }

            prop_assert_eq!(queue.len(), model.len() as u64);
            prop_assert!(queue.iter().eq(model));
        }
    }
}
