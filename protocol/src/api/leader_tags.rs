//! The stream metadata key `levee.leader_tags`: an ordered preference for the servers that lead the stream.

use crate::api::{ApiError, StreamConfig};

/// The metadata key.
pub const KEY: &str = "levee.leader_tags";
const TAGS_MAX: usize = 16;
const VALUE_BYTES_MAX: usize = 1024;

/// Server tags, most preferred first. Empty for a stream without a preference.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LeaderTags(Vec<String>);

impl LeaderTags {
    /// The preference of a configuration that a client sent.
    pub fn check(config: &StreamConfig) -> Result<Self, ApiError> {
        let Some(value) = config.metadata.get(KEY) else { return Ok(Self::default()) };
        Self::parse(value).map_err(|reason| {
            ApiError::stream_invalid_config(format_args!(
                "metadata {KEY} {reason}; expected server tags separated by commas, such as \"az:1,az:2\""
            ))
        })
    }

    /// The preference of a stored configuration. An archive or an earlier release may hold a malformed value, which is ignored.
    #[must_use]
    pub fn of(config: &StreamConfig) -> Self {
        config.metadata.get(KEY).and_then(|value| Self::parse(value).ok()).unwrap_or_default()
    }

    /// The position of the first preferred tag that a server has. Lower is better, and servers without any share the last rank.
    #[must_use]
    pub fn rank(&self, server_tags: &[String]) -> usize {
        self.0.iter().position(|tag| server_tags.contains(tag)).unwrap_or(self.0.len())
    }

    /// Trims and lowercases each tag, as the configuration does with `server_tags`.
    fn parse(value: &str) -> Result<Self, String> {
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("is longer than {VALUE_BYTES_MAX} bytes"));
        }
        let tags: Vec<String> = value.split(',').map(|tag| tag.trim().to_lowercase()).collect();
        if tags.len() > TAGS_MAX {
            return Err(format!("has more than {TAGS_MAX} tags"));
        }
        for tag in &tags {
            if tag.is_empty() {
                return Err("has an empty tag".to_owned());
            }
            if tag.starts_with('!') {
                return Err(format!("has the negated tag {tag:?}"));
            }
            // These come from a missing comma or a pasted list, and would silently match no server.
            if tag.contains(|c: char| c.is_whitespace() || c.is_control() || "\"[];".contains(c)) {
                return Err(format!(
                    "has a space, quote, bracket, semicolon or control character in {tag:?}"
                ));
            }
        }
        Ok(Self(tags))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(value: &str) -> StreamConfig {
        StreamConfig { metadata: [(KEY.to_owned(), value.to_owned())].into(), ..StreamConfig::default() }
    }

    #[test]
    fn a_server_ranks_by_its_first_preferred_tag() {
        let tags = LeaderTags::of(&config("az:1,az:2"));
        let rank = |server: &[&str]| tags.rank(&server.iter().map(ToString::to_string).collect::<Vec<_>>());

        assert_eq!(
            [rank(&["az:2", "az:1"]), rank(&["ssd", "az:2"]), rank(&["az:3"]), rank(&[])],
            [0, 1, 2, 2]
        );
        assert_eq!(LeaderTags::of(&StreamConfig::default()).rank(&["az:1".to_owned()]), 0);
    }

    #[test]
    fn spaces_and_case_make_no_difference() {
        assert_eq!(LeaderTags::check(&config(" AZ:1 ,\taz:2 ")), Ok(LeaderTags::of(&config("az:1,az:2"))));
    }

    #[test]
    fn a_malformed_value_is_refused_with_its_reason_and_ignored_once_stored() {
        for (value, reason) in [
            ("", "empty tag"),
            ("az:1,,az:2", "empty tag"),
            ("az:1,", "empty tag"),
            ("az:1 az:2", "a space"),
            (r#"["az:1"]"#, "bracket"),
            ("!az:1", "negated"),
            (&["a"; TAGS_MAX + 1].join(","), "more than 16"),
            (&"a".repeat(VALUE_BYTES_MAX + 1), "longer than"),
        ] {
            let error = LeaderTags::check(&config(value)).unwrap_err();

            assert!(error.description.contains(KEY) && error.description.contains(reason), "{error:?}");
            assert_eq!(LeaderTags::of(&config(value)), LeaderTags::default());
        }
    }
}
