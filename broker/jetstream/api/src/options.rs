//! What a server remembers about changes of options: those in flight, and those that dropped a protection.

mod dropped;
mod locks;

pub(crate) use self::dropped::{Dropped, DroppedOptions, Owner};
pub(crate) use self::locks::{OptionLocks, OptionsGuard};
