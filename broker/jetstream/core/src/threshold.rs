//! Sizes that only large streams reach, such as the step of a sweep, and that the simulation lowers.
//!
//! Without the feature `testing` a threshold is a constant. With it, only a call of `lower` changes one, and no server makes that call.

use std::ops::Mul;

/// A size at which work is split into steps, or takes another path. It must be no limit that clients are promised, and no part
/// of a format.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code, reason = "only the feature `testing` reads the name and the least value")]
pub struct Threshold<T> {
    name: &'static str,
    normal: T,
    least: T,
}

impl<T: Copy + From<u8> + Mul<Output = T> + Ord> Threshold<T> {
    /// The simulation may replace `normal` with a multiple of `least`, which it chooses by the name.
    #[must_use]
    pub const fn new(name: &'static str, normal: T, least: T) -> Self {
        Self { name, normal, least }
    }

    /// The value in effect.
    #[inline]
    #[must_use]
    pub fn get(self) -> T {
        #[cfg(feature = "testing")]
        if let Some(factor) = lowered::factor_of(self.name) {
            return self.normal.min(self.least * T::from(factor));
        }
        self.normal
    }
}

#[cfg(feature = "testing")]
pub use self::lowered::{lower, removal_chunk};

#[cfg(feature = "testing")]
mod lowered {
    use std::collections::BTreeMap;
    use std::sync::{Mutex, OnceLock};

    struct Choices {
        choose: Box<dyn Fn(&'static str) -> Option<u8> + Send>,
        chosen: BTreeMap<&'static str, Option<u8>>,
    }

    static CHOICES: OnceLock<Mutex<Choices>> = OnceLock::new();

    /// Lowers the thresholds of this process, before it has any stream. `choose` returns a power of two by which to multiply a
    /// threshold's least value, or `None` to leave it alone. It is called once for each name, because some thresholds are apply
    /// rules, on which all replicas must agree.
    ///
    /// # Panics
    /// If they were lowered before.
    pub fn lower(choose: impl Fn(&'static str) -> Option<u8> + Send + 'static) {
        let choices = Mutex::new(Choices { choose: Box::new(choose), chosen: BTreeMap::new() });
        assert!(CHOICES.set(choices).is_ok(), "a process has one set of thresholds");
    }

    /// The number of removals after which a command leaves expiry and eviction to later ones.
    #[must_use]
    pub fn removal_chunk() -> u64 {
        crate::stream::messages::REMOVAL_CHUNK_COUNT.get()
    }

    pub(super) fn factor_of(name: &'static str) -> Option<u8> {
        let Choices { choose, chosen } = &mut *CHOICES.get()?.lock().expect("choosing does not panic");
        *chosen.entry(name).or_insert_with(|| choose(name))
    }
}
