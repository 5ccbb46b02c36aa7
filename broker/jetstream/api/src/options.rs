//! The changes of options that are in flight.

mod locks;

pub(crate) use self::locks::{Key as LockKey, OptionLocks, OptionsGuard};
