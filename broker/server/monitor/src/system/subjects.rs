//! The request subjects below `$SYS.REQ`.

use crate::http::Report;

pub(super) const PREFIX: &str = "$SYS.REQ.";
/// In place of a server id: all servers. In place of an account: all accounts, or the requester's.
const PING: &str = "PING";

/// The operation of a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Endpoint {
    /// A report, restricted to an account if the subject names one.
    Report(Report),
    Identity,
    Profile,
    Expvar,
    /// An account's connection count, in the form of its event.
    Connections,
    Kick,
    LameDuck,
    Reload,
}

/// `$SYS.REQ.SERVER.<id or PING>.<name>`.
const OF_SERVERS: &[(&str, Endpoint)] = &[
    ("ACCOUNTZ", Endpoint::Report(Report::Accountz)),
    ("CONNZ", Endpoint::Report(Report::Connz)),
    ("EXPVARZ", Endpoint::Expvar),
    ("GATEWAYZ", Endpoint::Report(Report::Gatewayz)),
    ("HEALTHZ", Endpoint::Report(Report::Healthz)),
    ("IDZ", Endpoint::Identity),
    ("IPQUEUESZ", Endpoint::Report(Report::Ipqueuesz)),
    ("JSZ", Endpoint::Report(Report::Jsz)),
    ("LEAFZ", Endpoint::Report(Report::Leafz)),
    ("PROFILEZ", Endpoint::Profile),
    ("RAFTZ", Endpoint::Report(Report::Raftz)),
    ("ROUTEZ", Endpoint::Report(Report::Routez)),
    ("STATSZ", Endpoint::Report(Report::Statsz)),
    ("SUBSZ", Endpoint::Report(Report::Subsz)),
    ("VARZ", Endpoint::Report(Report::Varz)),
];

/// `$SYS.REQ.SERVER.<id>.<name>`.
const OF_ONE_SERVER: &[(&str, Endpoint)] =
    &[("KICK", Endpoint::Kick), ("LDM", Endpoint::LameDuck), ("RELOAD", Endpoint::Reload)];

/// `$SYS.REQ.ACCOUNT.<account>.<name>`.
const OF_ACCOUNTS: &[(&str, Endpoint)] = &[
    ("CONNS", Endpoint::Connections),
    ("CONNZ", Endpoint::Report(Report::Connz)),
    ("INFO", Endpoint::Report(Report::Accountz)),
    ("JSZ", Endpoint::Report(Report::Jsz)),
    ("LEAFZ", Endpoint::Report(Report::Leafz)),
    ("STATZ", Endpoint::Report(Report::Accstatz)),
    ("SUBSZ", Endpoint::Report(Report::Subsz)),
];

/// The server or account that a subject names.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Target<'a> {
    All,
    Server(&'a str),
    Account(&'a str),
    OwnAccount,
}

/// A parsed request subject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Subject<'a> {
    pub(super) endpoint: Endpoint,
    pub(super) target: Target<'a>,
}

impl<'a> Subject<'a> {
    /// `None` if no endpoint has this subject.
    pub(super) fn parse(subject: &'a [u8]) -> Option<Self> {
        let mut tokens = str::from_utf8(subject).ok()?.strip_prefix(PREFIX)?.splitn(3, '.');
        let (kind, target, name) = (tokens.next()?, tokens.next()?, tokens.next());
        let find = |table: &[(&str, Endpoint)]| {
            table.iter().find(|(known, _)| Some(*known) == name).map(|(_, endpoint)| *endpoint)
        };
        let (endpoint, target) = match (kind, target, name) {
            (_, "", _) => return None,
            ("SERVER", PING, None) => (Endpoint::Report(Report::Statsz), Target::All),
            ("SERVER", PING, _) => (find(OF_SERVERS)?, Target::All),
            ("SERVER", id, _) => (find(OF_SERVERS).or_else(|| find(OF_ONE_SERVER))?, Target::Server(id)),
            ("ACCOUNT", PING, Some("STATZ")) => (Endpoint::Report(Report::Accstatz), Target::All),
            ("ACCOUNT", PING, Some("CONNZ")) => (Endpoint::Report(Report::Connz), Target::OwnAccount),
            ("ACCOUNT", account, _) => (find(OF_ACCOUNTS)?, Target::Account(account)),
            _ => return None,
        };
        Some(Self { endpoint, target })
    }

    /// Whether every account may send this request, to learn about itself.
    pub(super) fn is_for_every_account(self) -> bool {
        matches!(self.endpoint, Endpoint::Report(Report::Connz | Report::Accstatz))
            && matches!(self.target, Target::All | Target::OwnAccount)
    }
}

/// The filters to which a server subscribes. No two overlap, and they match only known endpoints, so that any other
/// request gets "no responders".
pub(super) fn filters(server_id: &str) -> Vec<String> {
    let groups = [
        ("SERVER", PING, OF_SERVERS),
        ("SERVER", server_id, OF_SERVERS),
        ("SERVER", server_id, OF_ONE_SERVER),
        ("ACCOUNT", "*", OF_ACCOUNTS),
    ];
    let named = groups.into_iter().flat_map(|(kind, target, table)| {
        table.iter().map(move |(name, _)| format!("{PREFIX}{kind}.{target}.{name}"))
    });
    named.chain([format!("{PREFIX}SERVER.{PING}")]).collect()
}

#[cfg(test)]
mod tests {
    use levee_protocol::subject::find_collision;

    use super::*;

    #[test]
    fn every_filter_is_an_endpoint_and_none_overlap() {
        let filters = filters("NID");

        assert!(filters.iter().all(|filter| Subject::parse(filter.as_bytes()).is_some()));
        assert_eq!(find_collision(&filters), None);
    }

    #[test]
    fn other_subjects_are_no_endpoints() {
        for rest in [
            "SERVER",
            "SERVER.NID",
            "SERVER..VARZ",
            "SERVER.PING.KICK",
            "SERVER.PING.VARZ.x",
            "ACCOUNT.A.VARZ",
            "ACCOUNT.A.CLAIMS.UPDATE",
            "USER.INFO",
        ] {
            assert_eq!(Subject::parse(format!("{PREFIX}{rest}").as_bytes()), None, "{rest}");
        }
    }

    #[test]
    fn three_subjects_are_for_every_account() {
        let mut all = filters("NID");
        all.extend(OF_ACCOUNTS.iter().map(|(name, _)| format!("{PREFIX}ACCOUNT.PING.{name}")));

        all.retain(|subject| Subject::parse(subject.as_bytes()).unwrap().is_for_every_account());

        assert_eq!(
            all,
            ["$SYS.REQ.SERVER.PING.CONNZ", "$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.ACCOUNT.PING.STATZ"]
        );
    }
}
