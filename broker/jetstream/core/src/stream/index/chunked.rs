//! Hot path: a vector and a queue that grow by chunks, so that no insertion copies a whole stream's worth. Up to one chunk, they
//! allocate like the standard ones.

use std::collections::VecDeque;
use std::iter::{Chain, Flatten};
use std::ops::{Index, IndexMut};
use std::slice;

/// Values per chunk. Small in tests, so that they cross chunks.
const CHUNK: usize = if cfg!(test) { 8 } else { 4096 };

/// A vector in which all chunks but the last are full.
#[derive(Debug)]
pub(crate) struct ChunkedVec<T> {
    first: Vec<T>,
    /// None is empty.
    rest: Vec<Vec<T>>,
}

impl<T> Default for ChunkedVec<T> {
    fn default() -> Self {
        Self { first: Vec::new(), rest: Vec::new() }
    }
}

impl<T> ChunkedVec<T> {
    pub(crate) fn of_one(value: T) -> Self {
        Self { first: vec![value], rest: Vec::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.rest.len() * CHUNK + self.rest.last().unwrap_or(&self.first).len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Sizes the first chunk of an empty vector for this many values.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.first.reserve(count.min(CHUNK));
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        self.first.get(at).or_else(|| self.rest.get((at / CHUNK).wrapping_sub(1))?.get(at % CHUNK))
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        match self.first.get_mut(at) {
            None => self.rest.get_mut((at / CHUNK).wrapping_sub(1))?.get_mut(at % CHUNK),
            found => found,
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, value: T) {
        match self.rest.last_mut().unwrap_or(&mut self.first) {
            last if last.len() < CHUNK => last.push(value),
            _ => self.rest.push(chunk_with(value)),
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let value = self.rest.last_mut().unwrap_or(&mut self.first).pop();
        self.rest.pop_if(|last| last.is_empty());
        value
    }

    /// Stores a value, and fills any gap before it with copies.
    #[inline]
    pub(crate) fn put(&mut self, at: usize, value: T)
    where
        T: Copy,
    {
        match self.get_mut(at) {
            Some(slot) => *slot = value,
            None => (self.len()..at + 1).for_each(|_| self.push(value)),
        }
    }

    /// Removes whole chunks from the end, as many as fit into `count_max` values.
    pub(crate) fn take_newest(&mut self, count_max: usize) -> Vec<T> {
        let kept_chunks = self.len().saturating_sub(count_max).div_ceil(CHUNK);
        let mut taken = if kept_chunks == 0 { std::mem::take(&mut self.first) } else { Vec::new() };
        self.rest.drain(kept_chunks.saturating_sub(1)..).for_each(|chunk| taken.extend(chunk));
        taken
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.into_iter()
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = T> {
        self.first.into_iter().chain(self.rest.into_iter().flatten())
    }
}

impl<T> Index<usize> for ChunkedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        self.get(at).expect("the index is below the length")
    }
}

impl<T> IndexMut<usize> for ChunkedVec<T> {
    #[inline]
    fn index_mut(&mut self, at: usize) -> &mut T {
        self.get_mut(at).expect("the index is below the length")
    }
}

impl<'a, T> IntoIterator for &'a ChunkedVec<T> {
    type Item = &'a T;
    type IntoIter = Chain<slice::Iter<'a, T>, Flatten<slice::Iter<'a, Vec<T>>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.first.iter().chain(self.rest.iter().flatten())
    }
}

impl<'a, T> IntoIterator for &'a mut ChunkedVec<T> {
    type Item = &'a mut T;
    type IntoIter = Chain<slice::IterMut<'a, T>, Flatten<slice::IterMut<'a, Vec<T>>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.first.iter_mut().chain(self.rest.iter_mut().flatten())
    }
}

/// A queue that frees each chunk once its values have left.
#[derive(Debug)]
pub(crate) struct ChunkedQueue<T> {
    /// Empty only if the queue is.
    front: VecDeque<T>,
    /// All but the last are full.
    rest: VecDeque<Vec<T>>,
    len: usize,
}

impl<T> Default for ChunkedQueue<T> {
    fn default() -> Self {
        Self { front: VecDeque::new(), rest: VecDeque::new(), len: 0 }
    }
}

impl<T> ChunkedQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.len.checked_sub(1).map(|last| &self[last])
    }

    #[inline]
    pub(crate) fn push_back(&mut self, value: T) {
        self.len += 1;
        match self.rest.back_mut() {
            Some(last) if last.len() < CHUNK => last.push(value),
            None if self.front.len() < CHUNK => self.front.push_back(value),
            _ => self.rest.push_back(chunk_with(value)),
        }
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let value = self.front.pop_front()?;
        self.len -= 1;
        if self.front.is_empty()
            && let Some(next) = self.rest.pop_front()
        {
            self.front = next.into();
        }
        Some(value)
    }
}

impl<T> Index<usize> for ChunkedQueue<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        match at.checked_sub(self.front.len()) {
            None => &self.front[at],
            Some(at) => &self.rest[at / CHUNK][at % CHUNK],
        }
    }
}

impl<T> IndexMut<usize> for ChunkedQueue<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        match at.checked_sub(self.front.len()) {
            None => &mut self.front[at],
            Some(at) => &mut self.rest[at / CHUNK][at % CHUNK],
        }
    }
}

#[cold]
fn chunk_with<T>(value: T) -> Vec<T> {
    let mut chunk = Vec::with_capacity(CHUNK);
    chunk.push(value);
    chunk
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn both_act_like_the_standard_ones_and_no_allocation_exceeds_a_chunk(
            steps in prop::collection::vec(prop::option::weighted(0.65, any::<u32>()), 0..300),
        ) {
            let (mut vector, mut plain_vector) = (ChunkedVec::default(), Vec::new());
            let (mut queue, mut plain_queue) = (ChunkedQueue::default(), VecDeque::new());
            for step in steps {
                if let Some(value) = step {
                    vector.put(vector.len(), value);
                    plain_vector.push(value);
                    queue.push_back(value);
                    plain_queue.push_back(value);
                } else {
                    prop_assert_eq!(vector.pop(), plain_vector.pop());
                    prop_assert_eq!(queue.pop_front(), plain_queue.pop_front());
                }
            }

            prop_assert!((0..=vector.len()).all(|at| vector.get(at) == plain_vector.get(at)));
            prop_assert!((0..queue.len()).map(|at| queue[at]).eq(plain_queue));
            let chunks = vector.rest.iter().chain(&queue.rest).chain([&vector.first]);
            prop_assert!(chunks.map(Vec::capacity).chain([queue.front.capacity()]).all(|room| room <= CHUNK));
            let newest = vector.take_newest(3 * CHUNK);
            prop_assert!(newest.len() <= 3 * CHUNK && (vector.is_empty() || newest.len() > 2 * CHUNK));
            prop_assert!(vector.into_values().chain(newest).eq(plain_vector));
        }
    }
}
