//! The changes of options that are in flight.

mod locks;

pub(crate) use self::locks::{OptionLocks, OptionsGuard};
