//! What the state machines' checks of their invariants share.
//!
//! With debug assertions, applying an entry ends with its machine's `check_invariants`, and panics on a violation. A release build never
//! checks, because the same entry would stop every replica at every start.

use std::cell::Cell;

thread_local! {
    /// Checks skip larger collections, so that a server under test applies a command in constant time.
    static CHECKED_MAX: Cell<usize> = const { Cell::new(256) };
}

/// The error states the invariant that is violated.
pub(crate) type Checked = Result<(), &'static str>;

/// Makes this thread check collections of any size. For the simulation and for property tests.
pub fn check_any_size() {
    CHECKED_MAX.set(usize::MAX);
}

/// Whether a check may scan this many items.
pub(crate) fn may_scan(items: usize) -> bool {
    items <= CHECKED_MAX.get()
}

#[inline]
pub(crate) fn require(holds: bool, invariant: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(invariant) }
}

/// Some words of an invariant, and a change that violates it.
#[cfg(test)]
pub(crate) type Fault<T> = (&'static str, fn(&mut T));

/// Plants each fault in a valid state, and requires `check` to name its invariant.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_noticed<T>(valid: impl Fn() -> T, check: fn(&T) -> Checked, faults: &[Fault<T>]) {
    assert_eq!(check(&valid()), Ok(()));
    for (at, (words, plant)) in faults.iter().enumerate() {
        let mut state = valid();
        plant(&mut state);
        let found = check(&state);
        assert!(found.is_err_and(|invariant| invariant.contains(words)), "fault {at}, {words:?}: {found:?}");
    }
}
