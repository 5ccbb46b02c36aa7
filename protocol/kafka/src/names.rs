//! Topic names as stream names, and record keys as subject tokens.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use sha2::{Digest as _, Sha256};

/// Kafka's limit.
const TOPIC_BYTES_MAX: usize = 249;
/// Longer keys are hashed, which bounds their cost in the subject index.
const LITERAL_KEY_BYTES_MAX: usize = 64;
const NOT_IN_TOKENS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// The logical stream of a topic, or `None` if the topic's name is illegal in Kafka.
#[must_use]
pub fn stream_of_topic(topic: &str) -> Option<String> {
    is_legal_topic(topic).then(|| topic.replace('.', ":"))
}

/// The inverse of [`stream_of_topic`]. A partition's name, such as `orders~0`, gives `None`.
#[must_use]
pub fn topic_of_stream(stream: &str) -> Option<String> {
    let topic = stream.replace(':', ".");
    (!stream.contains('.') && is_legal_topic(&topic)).then_some(topic)
}

/// Appends a key as one subject token: percent-encoded, or `~` and its SHA-256 if it is empty or longer than
/// 64 bytes. Subjects are stored and compaction compares them, so this encoding must never change.
pub fn write_key_token(key: &[u8], out: &mut Vec<u8>) {
    if (1..=LITERAL_KEY_BYTES_MAX).contains(&key.len()) {
        percent_encode(key, NOT_IN_TOKENS).for_each(|part| out.extend_from_slice(part.as_bytes()));
        return;
    }
    out.push(b'~');
    for byte in Sha256::digest(key) {
        out.extend([byte >> 4, byte & 0xf].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    }
}

fn is_legal_topic(topic: &str) -> bool {
    !matches!(topic, "" | "." | "..")
        && topic.len() <= TOPIC_BYTES_MAX
        && topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legal_topics_map_to_streams_and_back() {
        let longest = "x".repeat(249);
        for (topic, stream) in
            [("shop.paid", "shop:paid"), ("_A-1", "_A-1"), ("...", ":::"), (&longest, &longest)]
        {
            assert_eq!(stream_of_topic(topic).as_deref(), Some(stream));
            assert_eq!(topic_of_stream(stream).as_deref(), Some(topic));
        }
    }

    #[test]
    fn illegal_names_have_no_counterpart() {
        for topic in ["", ".", "..", "a:b", "a b", "a~0", "*", "\u{e9}", &"x".repeat(250)] {
            assert_eq!(stream_of_topic(topic), None, "{topic}");
        }
        for stream in ["", ":", "::", "a.b", "a~0", "$KAFKA_groups", &"x".repeat(250)] {
            assert_eq!(topic_of_stream(stream), None, "{stream}");
        }
    }

    #[test]
    fn a_key_becomes_one_literal_token() {
        let token = |key: &[u8]| {
            let mut out = Vec::new();
            write_key_token(key, &mut out);
            out
        };

        assert_eq!(token(b"aZ9_-.*> ~%\xff"), b"aZ9_-%2E%2A%3E%20%7E%25%FF");
        assert_eq!(token(b""), b"~e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        assert_eq!(token(&[b'a'; 64]), [b'a'; 64]);
        assert!(token(&[b'a'; 65]).starts_with(b"~635361c4"));
    }
}
