//! Who may make a request. A test keeps the manual's table equal to the endpoints' rows and the subjects here.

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

/// The first row that matches applies.
const REQUESTS: &[(&str, Caller)] = &[
    ("$SYS.REQ.SERVER.*.KICK", Caller::SystemOnly),
    ("$SYS.REQ.SERVER.*.LDM", Caller::SystemOnly),
    ("$SYS.REQ.SERVER.*.RELOAD", Caller::SystemOnly),
    // The resolver serves these, and only in that account.
    ("$SYS.REQ.CLAIMS.>", Caller::SystemOnly),
    ("$SYS.REQ.ACCOUNT.*.CLAIMS.>", Caller::SystemOnly),
    // Three of these reports also answer other clients, but only about their own account.
    ("$SYS.REQ.SERVER.>", Caller::System),
    ("$SYS.REQ.ACCOUNT.>", Caller::System),
];

impl Caller {
    /// The clients that may make a request below `$SYS.REQ`.
    #[must_use]
    pub fn of_system_subject(subject: &[u8]) -> Self {
        let row = REQUESTS.iter().find(|(filter, _)| matches(filter.as_bytes(), subject));
        row.map_or(Self::SystemOnly, |(_, caller)| *caller)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::api::endpoints::{Endpoint, Shape};

    fn filter(endpoint: Endpoint) -> String {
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
        let manual = include_str!("../../../../deploy/docs/reference/system-account.md");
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
        let endpoints = Endpoint::ALL.iter().filter(|endpoint| endpoint.caller() != Caller::Anyone);
        let endpoints = endpoints.map(|endpoint| (filter(*endpoint), name(endpoint.caller())));
        let known =
            endpoints.chain(REQUESTS.iter().map(|(filter, caller)| ((*filter).to_owned(), name(*caller))));
        assert_eq!(listed.collect::<BTreeSet<_>>(), known.collect::<BTreeSet<_>>());
    }
}
