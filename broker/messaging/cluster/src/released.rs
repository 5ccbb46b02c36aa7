//! Legacy types, which never change because programs may match them completely. Levee itself uses copies that can grow
//! (broker/design/structure.md).

use crate::calls;

/// Defines the legacy enum and both conversions.
macro_rules! released_calls {
    ($($name:ident = $number:literal,)*) => {
        /// The RPCs of feature levels 1 to 4, sent with [`Peers::call`](crate::Peers::call).
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[repr(u8)]
        pub enum Call {
            $(#[doc = concat!("The RPC with the number ", $number, ".")] $name = $number,)*
        }

        impl Call {
            pub(crate) const fn to_current(self) -> calls::Call {
                match self {
                    $(Self::$name => calls::Call::$name,)*
                }
            }

            pub(crate) const fn from_current(call: calls::Call) -> Option<Self> {
                match call {
                    $(calls::Call::$name => Some(Self::$name),)*
                    _ => None,
                }
            }
        }

        $(const _: () = assert!(calls::Call::$name as u8 == $number, "a released RPC keeps its number");)*
    };
}

released_calls! {
    Api = 1,
    Adopt = 2,
    Invite = 3,
    StreamInfos = 4,
    Reachable = 5,
    Origin = 6,
    Publish = 7,
    IsRemoved = 9,
    Leave = 10,
    MoveComplete = 11,
    LastContact = 97,
    Restore = 16,
    Stopping = 17,
    Catalog = 18,
    ConsumerTiers = 23,
    ServedPulls = 25,
    Health = 32,
    LevelApplied = 33,
    LinkStatus = 40,
    FeedTunnel = 47,
    DrainRepublish = 46,
    OfferLeaders = 50,
    Capacity = 51,
    LostMessages = 60,
    SkipLost = 61,
    Scrub = 65,
    Digest = 66,
    RebuildOutlier = 67,
    TierReport = 68,
    OfflineReason = 70,
    RecoverySurvey = 75,
    RecoveryFence = 76,
    RecoveryForce = 77,
    RecoveryRemove = 78,
    Resources = 80,
    TriggerStatus = 81,
    PushAccounts = 140,
    PullAccounts = 141,
    ConsoleReport = 160,
    LogPositions = 170,
    LogAddress = 171,
    LogAddresses = 173,
    ConsumerParts = 180,
    ConsumerGroup = 172,
    TransactionCoordinator = 175,
    EndTransaction = 176,
    Echo = 90,
}
