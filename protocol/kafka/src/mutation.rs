//! Random edits of valid input, for fuzz tests.

use proptest::prelude::*;
use proptest::sample::Index;

/// Replaces up to two bytes with up to three others.
#[derive(Clone, Debug)]
pub(crate) struct Mutation {
    at: Index,
    removed: usize,
    inserted: Vec<u8>,
}

impl Mutation {
    pub(crate) fn apply(&self, bytes: &mut Vec<u8>) {
        let at = self.at.index(bytes.len() + 1);
        bytes.splice(at..bytes.len().min(at + self.removed), self.inserted.iter().copied());
    }
}

pub(crate) fn mutations() -> impl Strategy<Value = Vec<Mutation>> {
    let byte = prop_oneof![any::<u8>(), prop::sample::select(vec![0, 1, 0x7f, 0x80, 0xff])];
    let mutation = (any::<Index>(), 0..3usize, prop::collection::vec(byte, 0..4))
        .prop_map(|(at, removed, inserted)| Mutation { at, removed, inserted });
    prop::collection::vec(mutation, 1..3)
}
