//! Topic names as stream names.

/// Kafka's limit on a topic's name.
pub const TOPIC_BYTES_MAX: usize = 249;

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
}
