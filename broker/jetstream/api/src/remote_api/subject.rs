//! The subjects that cross a link, and their names on each side.
//!
//! | a client of another site sends | the serving site sees |
//! |---|---|
//! | `$JS.<site>.API.<request>` | `$JS.API.<request>` |
//! | `$JS.<site>.API.$KV.<key>`, `$JS.<site>.API.$OBJ.<name>` | `$KV.<key>`, `$OBJ.<name>` |
//! | `$JS.<site>.API.LEVEE.SITE.PUBLISH.<subject>` | the same without the site, and passes it on as `<subject>` |
//! | `$JS.ACK.<site>._.<stream>.<consumer>.<five numbers>._` | `$JS.ACK.<stream>.<consumer>.<five numbers>` |
//! | `$JS.FC.<site>._.<stream>.<consumer>.<token>` | `$JS.FC.<stream>.<consumer>.<token>` |
//!
//! The last two are the forms with a domain that nats-server defines and clients parse. They name the site, so any
//! server can route an ack, and a local consumer of the same name never gets it.

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::rejoin::PUBLISH;
use levee_protocol::api::{AckReply, ApiError, PubAck, call, envelope};
use levee_protocol::subject::has_empty_token;
use levee_protocol::wire::headers::HeaderBuilder;

const API: &str = call::SUBJECT_START;
const ACK: &str = "$JS.ACK.";
const FLOW: &str = "$JS.FC.";
/// Replies to deliveries: the prefix, the number of tokens that follow it at the serving site, and the suffix at the other.
/// The `nats` CLI reads the metadata of an ack subject with a domain correctly only if it has twelve tokens.
const REPLIES: [(&str, usize, &str); 2] = [(ACK, 7, "._"), (FLOW, 3, "")];

/// A subject that is addressed to a site.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Remote<'a> {
    pub(super) site: &'a str,
    prefix: &'static str,
    rest: &'a str,
}

impl<'a> Remote<'a> {
    pub(super) fn parse(subject: &'a [u8]) -> Option<Self> {
        let subject = std::str::from_utf8(subject).ok()?;
        for (prefix, tokens, suffix) in REPLIES {
            if let Some(rest) = subject.strip_prefix(prefix) {
                let (site, rest) = rest.split_once('.')?;
                let rest = rest
                    .strip_prefix("_.")?
                    .strip_suffix(suffix)
                    .filter(|rest| rest.split('.').count() == tokens)?;
                return Some(Self { site, prefix, rest });
            }
        }
        let (site, rest) =
            subject.strip_prefix("$JS.")?.split_once('.').filter(|(site, _)| *site != "API")?;
        let rest = rest.strip_prefix("API.")?;
        Some(Self { site, prefix: if is_store(rest) { "" } else { API }, rest })
    }

    /// Replaces the contents of `out` with the subject at the serving site.
    pub(super) fn write_served(&self, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(self.prefix.as_bytes());
        out.extend_from_slice(self.rest.as_bytes());
    }
}

/// The subject of a message that is meant for whichever stream captures it. It never leads to the API, or over a second link.
pub(super) fn enclosed(served: &[u8]) -> Option<&[u8]> {
    let subject = served.strip_prefix(call::DEFAULT_PREFIX.as_bytes())?.strip_prefix(PUBLISH.as_bytes())?;
    Some(subject).filter(|subject| !subject.starts_with(b"$JS."))
}

fn is_store(subject: &str) -> bool {
    subject.starts_with("$KV.") || subject.starts_with("$OBJ.")
}

/// Replaces the contents of `out` with the form of an ack or flow control subject that leads back to `site`. Any other
/// subject leaves it empty.
pub(super) fn write_reply(site: &str, reply: &[u8], out: &mut Vec<u8>) {
    out.clear();
    for (prefix, _, suffix) in REPLIES {
        if let Some(rest) = reply.strip_prefix(prefix.as_bytes()) {
            for part in [prefix.as_bytes(), site.as_bytes(), b"._.", rest, suffix.as_bytes()] {
                out.extend_from_slice(part);
            }
        }
    }
}

/// The purpose of a subject at the serving site.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Purpose {
    /// An API request. The endpoint is `None` if this release does not know it.
    Api(Option<Endpoint>),
    /// A write to a key-value bucket or an object store.
    Publish,
    Ack,
    FlowControl,
}

impl Purpose {
    /// `None` for a subject that must not cross a link.
    pub(super) fn of(subject: &[u8]) -> Option<Self> {
        let is_visible = |byte: &u8| *byte > b' ';
        if has_empty_token(subject) || !subject.iter().all(is_visible) {
            return None;
        }
        let text = std::str::from_utf8(subject).ok()?;
        if text.starts_with(API) {
            Some(Self::Api(Endpoint::parse(text, None).map(|request| request.endpoint)))
        } else if is_store(text) {
            Some(Self::Publish)
        } else if AckReply::parse_short(subject).is_some() {
            Some(Self::Ack)
        } else {
            text.strip_prefix(FLOW).filter(|rest| rest.split('.').count() == 3).map(|_| Self::FlowControl)
        }
    }

    /// The header block and the payload that report an error in the form that clients expect for such a request.
    pub(super) fn failure(self, error: &ApiError) -> (Vec<u8>, Vec<u8>) {
        let status = |code| (HeaderBuilder::status(code, &error.description).finish(), Vec::new());
        match self {
            // Clients show the description of these statuses. They replace that of a 503 with "no responders".
            Self::Api(Some(Endpoint::ConsumerNext)) => status(409),
            Self::Api(Some(Endpoint::DirectGet)) => status(500),
            // Clients take any other response for the confirmation of their ack.
            Self::Ack | Self::FlowControl => (HeaderBuilder::status(503, "").finish(), Vec::new()),
            Self::Api(Some(endpoint)) => (Vec::new(), endpoint.failure(error)),
            Self::Api(None) => (Vec::new(), envelope::failure("system_response", error, "")),
            Self::Publish => {
                let mut payload = Vec::new();
                PubAck::encode_rejection("", error, &mut payload);
                (Vec::new(), payload)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(subject: &str) -> Option<String> {
        let (remote, mut out) = (Remote::parse(subject.as_bytes())?, Vec::new());
        remote.write_served(&mut out);
        Some(format!("{} {}", remote.site, String::from_utf8(out).unwrap()))
    }

    #[test]
    fn a_subject_that_names_a_site_loses_the_name_there() {
        assert_eq!(served("$JS.west.API.STREAM.INFO.S").unwrap(), "west $JS.API.STREAM.INFO.S");
        assert_eq!(served("$JS.west.API.$KV.B.key").unwrap(), "west $KV.B.key");
        assert_eq!(served("$JS.ACK.west._.S.C.1.2.3.4.5._").unwrap(), "west $JS.ACK.S.C.1.2.3.4.5");
        assert_eq!(served("$JS.FC.west._.S.C.x").unwrap(), "west $JS.FC.S.C.x");
    }

    #[test]
    fn a_local_stream_may_be_named_like_a_site() {
        for subject in ["$JS.ACK.west._.1.2.3.4.5", "$JS.FC.west._.x", "$JS.API.API.INFO", "$JS.west.INFO"] {
            assert_eq!(served(subject), None, "{subject}");
        }
    }

    #[test]
    fn the_reply_to_a_delivery_leads_back_to_its_site() {
        let mut out = Vec::new();
        for reply in ["$JS.ACK.S.C.1.2.3.4.5", "$JS.FC.S.C.x"] {
            write_reply("west", reply.as_bytes(), &mut out);
            assert_eq!(served(std::str::from_utf8(&out).unwrap()).unwrap(), format!("west {reply}"));
        }
        write_reply("west", b"orders.new", &mut out);
        assert!(out.is_empty());
    }

    #[test]
    fn core_subjects_and_other_sites_are_not_served() {
        let refused = [
            "orders.new",
            "$SYS.REQ.SERVER.PING",
            "$JS.north.API.INFO",
            "$JS.ACK.north._.S.C.1.2.3.4.5._",
            "$JS.FC.north._.S.C.x",
            "$KV.B..key",
            "$KV.B.a b",
        ];
        for subject in refused {
            assert_eq!(Purpose::of(subject.as_bytes()), None, "{subject}");
        }
    }
}
