//! Hot path: nats-server's mapping between topics and subjects. Levels are tokens, an empty level is the token `/`, and a
//! dot is `//`. A space, which nats-server refuses, is [`SPACE`]. A level has no slash of its own, so no two topics have the
//! same subject.

use crate::packet::is_text;

/// A space in a subject.
pub(crate) const SPACE: &str = "/%20";

/// Why a topic or a filter has no subject.
pub(crate) type Invalid = &'static str;

/// Appends the subject of a topic.
#[inline]
pub(crate) fn put_subject(out: &mut Vec<u8>, topic: &[u8]) -> Result<(), Invalid> {
    put_levels(out, topic, put_level)
}

/// The subject of a topic filter.
pub(crate) fn filter_subject(filter: &str) -> Result<String, Invalid> {
    if filter.strip_suffix('#').unwrap_or(filter).contains('#') {
        return Err("# is not the last level");
    }
    let mut subject = Vec::new();
    put_levels(&mut subject, filter.as_bytes(), |out, level| {
        match level {
            b"+" => out.push(b'*'),
            b"#" => out.push(b'>'),
            level => put_level(out, level)?,
        }
        Ok(())
    })?;
    String::from_utf8(subject).map_err(|_| "it is not UTF-8")
}

#[inline]
fn put_levels(
    out: &mut Vec<u8>,
    topic: &[u8],
    put: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), Invalid>,
) -> Result<(), Invalid> {
    if topic.is_empty() || !is_text(topic) {
        return Err("it is empty, is not UTF-8 or has control characters");
    }
    for level in topic.split(|byte| *byte == b'/') {
        put(out, level)?;
        out.push(b'.');
    }
    out.pop();
    Ok(())
}

#[inline]
fn put_level(out: &mut Vec<u8>, level: &[u8]) -> Result<(), Invalid> {
    match level {
        b"" => out.push(b'/'),
        b"*" | b">" => return Err("the levels * and > are wildcards in subjects"),
        _ => {}
    }
    for byte in level {
        match byte {
            b'+' | b'#' => return Err("it has a misplaced wildcard"),
            b' ' => out.extend_from_slice(SPACE.as_bytes()),
            b'.' => out.extend_from_slice(b"//"),
            _ => out.push(*byte),
        }
    }
    Ok(())
}

/// Replaces `topic` with the topic of a subject. Returns false if that is no valid topic, as may happen with a NATS
/// publisher.
#[inline]
pub(crate) fn set_topic(topic: &mut Vec<u8>, subject: &[u8]) -> bool {
    topic.clear();
    for mut token in subject.split(|byte| *byte == b'.') {
        if token != b"/" {
            while let Some((&byte, rest)) = token.split_first() {
                token = rest;
                match (byte, rest) {
                    (b'+' | b'#', _) => return false,
                    (b'/', [b'/', rest @ ..]) => {
                        topic.push(b'.');
                        token = rest;
                    }
                    (b'/', [b'%', b'2', b'0', rest @ ..]) => {
                        topic.push(b' ');
                        token = rest;
                    }
                    _ => topic.push(byte),
                }
            }
        }
        topic.push(b'/');
    }
    topic.pop();
    !topic.is_empty() && is_text(topic)
}

/// Whether a subject belongs to the broker's own MQTT state, which MQTT clients must not read or write.
#[inline]
pub(crate) fn is_internal(subject: &[u8]) -> bool {
    subject.starts_with(b"$MQTT.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_and_subjects_map_as_on_nats_server() {
        let pairs = [
            ("a/b", "a.b"),
            ("/a", "/.a"),
            ("a/", "a./"),
            ("a//b", "a./.b"),
            ("/", "/./"),
            ("a.b/.", "a//b.//"),
        ];
        for (topic, subject) in pairs {
            let (mut there, mut back) = (Vec::new(), Vec::new());

            put_subject(&mut there, topic.as_bytes()).unwrap();

            assert!(set_topic(&mut back, &there));
            assert_eq!((&there[..], &back[..]), (subject.as_bytes(), topic.as_bytes()));
        }
    }

    #[test]
    fn every_topic_with_spaces_has_a_subject_of_its_own() {
        let mut topics = vec![String::new()];
        for _ in 0..5 {
            let parts = [" ", ".", "/", "%20", "a"];
            topics = topics.iter().flat_map(|topic| parts.map(|part| format!("{topic}{part}"))).collect();
            for topic in &topics {
                let (mut subject, mut back) = (Vec::new(), Vec::new());

                put_subject(&mut subject, topic.as_bytes()).unwrap();

                assert!(levee_protocol::subject::is_valid_literal(&subject), "{topic}");
                assert!(set_topic(&mut back, &subject));
                assert_eq!(back, topic.as_bytes());
            }
        }
        assert_eq!(filter_subject("a b/%20").as_deref(), Ok("a/%20b.%20"));
    }

    #[test]
    fn wildcards_are_whole_levels_of_filters() {
        assert_eq!(filter_subject("+/a.b/#").as_deref(), Ok("*.a//b.>"));
        for filter in ["", "a+", "a#", "a/#/b", "#/", "a/*", ">", "a\tb", "a\0"] {
            assert!(filter_subject(filter).is_err(), "{filter}");
        }
        assert!(put_subject(&mut Vec::new(), b"a/+").is_err());
        assert!(!set_topic(&mut Vec::new(), b"a.#"));
    }
}
