//! Bounds the work of evaluating filters, which grows with the product of a filter's size and an event's.

use std::cell::Cell;

/// The cost of visiting one condition, operator or array element.
pub(crate) const STEP: usize = 8;

/// The work that is left, in units of about one compared byte.
#[derive(Debug)]
pub struct Budget(Cell<Option<usize>>);

/// The budget ran out before the result was known.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the filter exceeds its limit on work")]
pub struct Exhausted;

impl Budget {
    /// A budget of this many units.
    #[must_use]
    pub const fn new(units: usize) -> Self {
        Self(Cell::new(Some(units)))
    }

    /// The limit for one filter on an event with this much data. It always covers parsing the data.
    #[must_use]
    pub const fn for_event(data_bytes: usize) -> Self {
        Self::new(data_bytes.saturating_mul(16).saturating_add(64 << 20))
    }

    /// Takes units. After one failure, every call fails.
    pub(crate) fn spend(&self, units: usize) -> Result<(), Exhausted> {
        self.0.set(self.0.get().and_then(|left| left.checked_sub(units)));
        self.0.get().map(drop).ok_or(Exhausted)
    }

    /// Like [`Iterator::any`], with a step for each item.
    pub(crate) fn any<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        mut test: impl FnMut(T) -> Result<bool, Exhausted>,
    ) -> Result<bool, Exhausted> {
        for item in items {
            self.spend(STEP)?;
            if test(item)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Iterator::all`], with a step for each item.
    pub(crate) fn all<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        mut test: impl FnMut(T) -> Result<bool, Exhausted>,
    ) -> Result<bool, Exhausted> {
        Ok(!self.any(items, |item| Ok(!test(item)?))?)
    }
}
