//! The source of all randomness in a simulation: one small generator per actor, seeded from the run's seed
//! and the actor's name, so that an extra draw by one actor does not shift the others.

use std::time::Duration;

/// A seeded generator (splitmix64): good enough for random choices, and identical on every platform.
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    /// The generator of one actor of one run.
    pub(crate) fn new(seed: u64, actor: &str) -> Self {
        let mut state = seed ^ 0x6c65_7665_6521_7369;
        for byte in actor.bytes() {
            state = mixed(state.wrapping_add(u64::from(byte)));
        }
        Self(state)
    }

    /// A random number.
    pub(crate) fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed(self.0)
    }

    /// A number below `bound`, which must not be 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    /// A number from `low` to `high`, inclusive.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// True with a probability of `share` percent.
    pub(crate) fn percent(&mut self, share: u64) -> bool {
        self.below(100) < share
    }

    /// A random element of `choices`.
    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        let at = self.below(choices.len() as u64);
        choices[usize::try_from(at).expect("below a length")]
    }

    /// A random element of `choices`, if there is one.
    pub(crate) fn choose<T>(&mut self, choices: Vec<T>) -> Option<T> {
        let at = self.below(choices.len().max(1) as u64);
        choices.into_iter().nth(usize::try_from(at).ok()?)
    }

    /// A duration between `low` and `high` milliseconds.
    pub(crate) fn millis(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_micros(self.between(low * 1000, high * 1000))
    }
}

fn mixed(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
