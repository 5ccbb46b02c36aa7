//! The description of a client in the `Nats-Request-Info` header and in latency measurements.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::advisory;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::encode::CRLF;

use crate::ClientInfo;

const REQUEST_INFO: &[u8] = b"Nats-Request-Info";

/// The names of this server and its cluster, which may be empty.
pub(crate) struct ServerNames {
    pub(super) server: String,
    pub(super) cluster: String,
}

/// What only a client's frontend knows about its connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionTimes {
    /// When the client connected.
    pub started: Option<Timestamp>,
    /// The last measured round-trip time.
    pub round_trip: Duration,
}

/// A publisher, encoded once for all of its requests.
pub(crate) struct Caller {
    pub(crate) account: AccountName,
    pub(super) round_trip: Duration,
    /// The account alone, and all details.
    brief: Description,
    detailed: Description,
}

/// A JSON object, split after its account, where `svc` belongs.
struct Description {
    head: String,
    tail: String,
}

impl Description {
    fn of(info: &advisory::ClientInfo) -> Self {
        let mut head = serde_json::to_string(info).unwrap_or_default();
        let account = format!(r#""acc":{}"#, serde_json::Value::from(info.acc.as_str()));
        let tail = head.split_off(head.find(&account).map_or(0, |at| at + account.len()));
        Self { head, tail }
    }
}

impl Caller {
    pub(crate) fn new(client: &ClientInfo, times: ConnectionTimes, names: &ServerNames) -> Arc<Self> {
        let brief = advisory::ClientInfo {
            acc: client.account.as_str().to_owned(),
            rtt: i64::try_from(times.round_trip.as_nanos()).unwrap_or(i64::MAX),
            ..advisory::ClientInfo::default()
        };
        let mut detailed = advisory::ClientInfo {
            server: names.server.clone(),
            cluster: names.cluster.clone(),
            ..brief.clone()
        };
        if let Some(remote) = client.remote {
            detailed = advisory::ClientInfo {
                start: times.started,
                host: remote.ip().to_canonical().to_string(),
                id: client.cid,
                user: client.user.clone(),
                name: client.name.clone(),
                lang: client.lang.clone(),
                ver: client.version.clone(),
                kind: "Client".to_owned(),
                client_type: client.kind.name().to_owned(),
                ..detailed
            };
        }
        let (brief, detailed) = (Description::of(&brief), Description::of(&detailed));
        Arc::new(Self { account: client.account.clone(), round_trip: times.round_trip, brief, detailed })
    }

    /// Appends the JSON object. `via` is the account whose own import passed the request on.
    pub(super) fn put_json(&self, out: &mut Vec<u8>, share: bool, via: Option<&AccountName>) {
        let Description { head, tail } = if share { &self.detailed } else { &self.brief };
        out.extend_from_slice(head.as_bytes());
        if let Some(via) = via {
            out.extend_from_slice(br#","svc":"#);
            let _ = serde_json::to_writer(&mut *out, via.as_str());
        }
        out.extend_from_slice(tail.as_bytes());
    }

    /// Writes `header` to the empty `out` with this caller's `Nats-Request-Info`, in place of any that it has.
    pub(crate) fn put_header(
        &self,
        out: &mut Vec<u8>,
        header: &[u8],
        share: bool,
        via: Option<&AccountName>,
    ) {
        // Clients split lines at a bare line feed too, and match names in any case.
        for line in header.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line)) {
            let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
            // An empty line would end the block before the real header.
            if !line.trim_ascii().is_empty() && !name.trim_ascii().eq_ignore_ascii_case(REQUEST_INFO) {
                out.extend_from_slice(line);
                out.extend_from_slice(CRLF);
            }
        }
        if out.is_empty() {
            out.extend_from_slice(b"NATS/1.0\r\n");
        }
        out.extend_from_slice(REQUEST_INFO);
        out.extend_from_slice(b": ");
        self.put_json(out, share, via);
        out.extend_from_slice(b"\r\n\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_own_request_info_never_survives() {
        let names = ServerNames { server: "n1".to_owned(), cluster: String::new() };
        let caller =
            Caller::new(&ClientInfo::node(AccountName::global()), ConnectionTimes::default(), &names);

        for forged in ["Nats-Request-Info: x\r\n", "nats-request-info : x\n", "\r\nNats-Request-Info:x\r\n"] {
            let mut out = Vec::new();
            caller.put_header(&mut out, format!("NATS/1.0\r\nK: v\n{forged}\r\n").as_bytes(), false, None);

            assert_eq!(out, b"NATS/1.0\r\nK: v\r\nNats-Request-Info: {\"acc\":\"$G\"}\r\n\r\n", "{forged:?}");
        }
    }
}
