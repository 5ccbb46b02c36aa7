//! The table of the system account's requests. A test keeps the manual's table equal to it.

use self::Address::{Api, Subjects};
use super::Endpoint;
use crate::subject::matches;

/// The clients that may make a request. *Operators* are the users of the system account or, on a server without accounts, its
/// own clients without permissions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Caller {
    /// Every account that has JetStream.
    Anyone,
    /// Operators, and the account that the request names.
    Owner,
    /// Operators.
    System,
    /// The system account, also on a server without accounts.
    SystemOnly,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Address {
    /// With any prefix of the API, and with the endpoints that it carries.
    Api(Endpoint),
    Subjects(&'static str),
}

/// The first row that matches applies.
const REQUESTS: &[(Address, Caller)] = &[
    (Api(Endpoint::MetaStepDown), Caller::System),
    (Api(Endpoint::MetaRescue), Caller::System),
    (Api(Endpoint::ServerRemove), Caller::System),
    (Api(Endpoint::ServerEvacuate), Caller::System),
    (Api(Endpoint::AccountPurge), Caller::System),
    (Api(Endpoint::AccountStreamMove), Caller::Owner),
    (Api(Endpoint::AccountStreamCancelMove), Caller::Owner),
    (Api(Endpoint::UpgradeStatus), Caller::System),
    (Api(Endpoint::UpgradeFinalize), Caller::System),
    (Api(Endpoint::RebalancePlan), Caller::System),
    (Api(Endpoint::RebalanceMove), Caller::System),
    (Api(Endpoint::RebalanceStatus), Caller::System),
    (Api(Endpoint::RecoverPlan), Caller::System),
    (Api(Endpoint::RecoverStart), Caller::System),
    (Api(Endpoint::RecoverStatus), Caller::System),
    (Api(Endpoint::ScrubStart), Caller::System),
    (Api(Endpoint::ScrubStop), Caller::System),
    (Api(Endpoint::ScrubStatus), Caller::System),
    (Api(Endpoint::TierStatus), Caller::System),
    (Api(Endpoint::TierAdopt), Caller::System),
    (Api(Endpoint::SiteAccounts), Caller::System),
    (Api(Endpoint::SiteAccount), Caller::System),
    (Api(Endpoint::BackupAccounts), Caller::System),
    (Api(Endpoint::BackupAccount), Caller::System),
    (Api(Endpoint::BackupResources), Caller::System),
    (Api(Endpoint::BackupPut), Caller::System),
    (Api(Endpoint::BackupReport), Caller::System),
    (Subjects("$SYS.REQ.SERVER.*.KICK"), Caller::SystemOnly),
    (Subjects("$SYS.REQ.SERVER.*.LDM"), Caller::SystemOnly),
    (Subjects("$SYS.REQ.SERVER.*.RELOAD"), Caller::SystemOnly),
    // The resolver serves these, and only in that account.
    (Subjects("$SYS.REQ.CLAIMS.>"), Caller::SystemOnly),
    (Subjects("$SYS.REQ.ACCOUNT.*.CLAIMS.>"), Caller::SystemOnly),
    // Three of these reports also answer other clients, but only about their own account.
    (Subjects("$SYS.REQ.SERVER.>"), Caller::System),
    (Subjects("$SYS.REQ.ACCOUNT.>"), Caller::System),
];

impl Caller {
    /// The clients that may make a request below `$SYS.REQ`.
    #[must_use]
    pub fn of_system_subject(subject: &[u8]) -> Self {
        Self::find(|address| matches!(address, Subjects(filter) if matches(filter.as_bytes(), subject)))
    }

    fn find(is_it: impl Fn(Address) -> bool) -> Self {
        REQUESTS.iter().find(|(address, _)| is_it(*address)).map_or(Self::Anyone, |(_, caller)| *caller)
    }
}

impl Endpoint {
    /// The clients that may use it.
    #[must_use]
    pub fn caller(self) -> Caller {
        let own = Api(self.carrier());
        Caller::find(|address| address == own)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::api::endpoints::Shape;

    fn filter(address: Address) -> String {
        let endpoint = match address {
            Api(endpoint) => endpoint,
            Subjects(filter) => return filter.to_owned(),
        };
        let arguments: &[&str] = match endpoint.row().shape {
            Shape::Nothing => &[],
            Shape::Stream | Shape::Account => &["*"],
            Shape::StreamAndConsumer | Shape::AccountAndStream => &["*", "*"],
            Shape::AccountThenRest => &["*", ">"],
            Shape::StreamThenRest | Shape::StreamThenConsumerAndRest => &[">"],
        };
        endpoint.target(arguments).subject()
    }

    /// `tests/system` sends each request of the manual's table as a restricted user.
    #[test]
    fn the_manual_lists_the_same_requests_and_callers() {
        let manual = include_str!("../../../../deploy/docs/system-account.md");
        let rows = manual.lines().filter(|line| line.starts_with("| `$"));
        let listed = rows.flat_map(|row| {
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            let (subjects, caller) = (cells[1], cells[3]);
            subjects.split(", ").map(move |subject| (subject.trim_matches('`').to_owned(), caller))
        });

        let name = |caller| match caller {
            Caller::Anyone => "all users",
            Caller::Owner => "operators, and that account",
            Caller::System => "operators",
            Caller::SystemOnly => "the system account",
        };
        let known = REQUESTS.iter().map(|(address, caller)| (filter(*address), name(*caller)));
        assert_eq!(listed.collect::<BTreeSet<_>>(), known.collect::<BTreeSet<_>>());
    }
}
