//! The subjects on which clients reach a consumer outside the API.

use levee_protocol::api::AckReply;

/// The stream and consumer that an ack or a flow control response is for.
pub fn addressee(subject: &[u8]) -> Option<(&str, &str)> {
    let text = std::str::from_utf8(subject).ok()?;
    if let Some(ack) = AckReply::parse_short(subject) {
        return Some((ack.stream, ack.consumer));
    }
    let mut tokens = text.strip_prefix("$JS.FC.")?.split('.');
    Some((tokens.next()?, tokens.next()?))
}
