//! The `levee.` keys of a stream's metadata. They turn features on, so a mistyped one would silently leave a feature off.
//!
//! Only keys that a request adds are checked, and only before it is proposed: stored streams, archives and standbys may have any.

use crate::api::consumer_policy::{self, DEFAULT_PREFIX};
use crate::api::options::{INTERNAL, PREFIX, Scope};
use crate::api::{ApiError, ConsumerConfig, StreamConfig};
use crate::spelling::closest;
use crate::topic::{CONFIG_PREFIX, KEY_RULE_KEY, configs};

/// The most keys that a warning names, and the most characters of each.
const NAMED_MAX: usize = 5;
const NAMED_CHARS_MAX: usize = 80;

/// Refuses a new key that resembles a known one or belongs to consumers, and an invalid default for consumers. Returns a warning if
/// other new keys are unknown.
pub fn check_new_keys(config: &StreamConfig, old: Option<&StreamConfig>) -> Result<Option<String>, ApiError> {
    // A standby has the metadata of its origin, which may run another release or be a backup.
    if config.standby_of().is_some() {
        return Ok(None);
    }
    if old.is_none_or(|old| old.metadata.get(KEY_RULE_KEY) != config.metadata.get(KEY_RULE_KEY))
        && let Some(reason) = super::key_token::of_stream(config)
    {
        return Err(ApiError::stream_invalid_config(reason));
    }
    for (key, value) in consumer_policy::new_defaults(config, old) {
        let metadata = consumer_policy::as_option(config, key, value)?;
        let consumer = ConsumerConfig { metadata, ..ConsumerConfig::default() };
        if let Some(reason) = super::key_token::of_lanes(&consumer, None, config) {
            return Err(ApiError::stream_invalid_config(reason.replacen(PREFIX, DEFAULT_PREFIX, 1)));
        }
    }
    let mut unknown = Vec::new();
    for key in config.metadata.keys().filter(|key| old.is_none_or(|old| !old.metadata.contains_key(*key))) {
        if is_of_streams(key) || INTERNAL.contains(&key.as_str()) {
            continue;
        }
        match (name_after(key, '.'), name_after(key, '_').or_else(|| name_after(key, '-'))) {
            (Some(name), _) => match meant_by(name) {
                Some(meant) if meant != key || !is_of_streams(meant) => {
                    return Err(refusal(key, meant));
                }
                _ if is_topic_config(key) => {}
                _ => unknown.push(key),
            },
            // Such a key is the application's, so it is never refused.
            (None, Some(name)) if meant_by(name).is_some() => unknown.push(key),
            (None, _) => {}
        }
    }
    Ok((!unknown.is_empty()).then(|| warning(&unknown)))
}

fn keys(scope: Scope) -> impl Iterator<Item = &'static str> {
    scope.options().iter().map(|option| option.key)
}

fn is_of_streams(key: &str) -> bool {
    Scope::Stream.find(key).is_some()
}

/// Whether a key holds one of Kafka's topic configs.
#[must_use]
pub fn is_topic_config(key: &str) -> bool {
    key.strip_prefix(CONFIG_PREFIX)
        .is_some_and(|name| configs::KNOWN.iter().any(|(known, ..)| *known == name))
}

/// What follows `levee`, in any case, and a separator.
fn name_after(key: &str, separator: char) -> Option<&str> {
    let (first, name) = key.trim().split_once(separator)?;
    first.eq_ignore_ascii_case("levee").then_some(name)
}

/// The known key whose name is, or resembles, this one.
fn meant_by(name: &str) -> Option<&'static str> {
    let name_of = |key: &'static str| &key[PREFIX.len()..];
    // Topic configs resemble each other, so only their separators, their case and one letter may differ.
    let dotted = name.to_ascii_lowercase().replace(['_', '-'], ".");
    let is_near =
        |known: &str| known.len().abs_diff(dotted.len()) <= 1 && strsim::osa_distance(known, &dotted) <= 1;
    let is_config = |key: &&'static str| is_near(name_of(key)) || is_near(&key[CONFIG_PREFIX.len()..]);
    keys(Scope::Stream).filter(|key| is_topic_config(key)).find(is_config).or_else(|| {
        let known = || keys(Scope::Stream).chain(keys(Scope::Consumer)).filter(|key| !is_topic_config(key));
        let meant = closest(&name.replace(['-', '.'], "_"), known().map(name_of))?;
        known().find(|key| name_of(key) == meant).filter(|_| !dotted.starts_with(name_of(CONFIG_PREFIX)))
    })
}

fn refusal(key: &str, meant: &str) -> ApiError {
    ApiError::stream_invalid_config(if is_of_streams(meant) {
        format!(
            "metadata {key:?} is unknown; did you mean {meant:?}? Keys of your own should not begin with {PREFIX:?}"
        )
    } else {
        let default = meant.replacen(PREFIX, DEFAULT_PREFIX, 1);
        let or = if is_of_streams(&default) { format!(", or {default:?} here") } else { String::new() };
        format!("metadata {key:?} has no effect on a stream; set {meant:?} on a consumer{or}")
    })
}

fn warning(unknown: &[&String]) -> String {
    let quoted = |key: &&String| format!("{:?}", key.chars().take(NAMED_CHARS_MAX).collect::<String>());
    let named: Vec<String> = unknown.iter().take(NAMED_MAX).map(quoted).collect();
    let more = if unknown.len() > NAMED_MAX { " and more" } else { "" };
    let own = keys(Scope::Stream).filter(|key| !is_topic_config(key) && !key.starts_with(DEFAULT_PREFIX));
    format!(
        "unknown metadata has no effect: {}{more}; Levee's keys are {} and some that begin with {DEFAULT_PREFIX}",
        named.join(", "),
        own.collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::site::standby_config;

    fn config(key: &str) -> StreamConfig {
        StreamConfig { metadata: [(key.to_owned(), "1".to_owned())].into(), ..StreamConfig::default() }
    }

    #[test]
    fn a_mistyped_or_misplaced_key_is_refused_with_the_right_one() {
        for (key, advice) in [
            ("levee.sync-site", r#"did you mean "levee.sync_site"?"#),
            ("Levee.SyncSite", r#"did you mean "levee.sync_site"?"#),
            (" levee.standby", r#"did you mean "levee.standby"?"#),
            ("levee.local.retension", r#"did you mean "levee.local_retention"?"#),
            ("levee.partition", r#"did you mean "levee.partitions"?"#),
            ("levee.compress", r#"did you mean "levee.compression"?"#),
            ("levee.kafka.cleanup_policy", r#"did you mean "levee.kafka.cleanup.policy"?"#),
            ("levee.cleanup.polcy", r#"did you mean "levee.kafka.cleanup.policy"?"#),
            ("levee.dead_letter", r#"set "levee.dead_letter" on a consumer"#),
            ("levee.deadletters", r#"set "levee.dead_letter" on a consumer"#),
        ] {
            let error = check_new_keys(&config(key), None).unwrap_err();

            assert!(error.description.contains(advice), "{key}: {error}");
        }
    }

    #[test]
    fn other_unknown_keys_get_a_warning_of_bounded_length() {
        let long = format!("levee.{}", "\u{e9}".repeat(50_000));
        for key in ["levee.owner", "levee.", "levee_sync_site", "levee.kafka.retension.ms", &long] {
            let warning = check_new_keys(&config(key), None).unwrap().unwrap();

            assert!(
                warning.starts_with("unknown metadata has no effect: \"levee") && warning.len() < 500,
                "{warning}"
            );
        }
    }

    #[test]
    fn known_keys_and_those_of_applications_pass() {
        let others = [
            "levee.kafka.max.compaction.lag.ms",
            "levee.kafka.compression.type",
            "levee_owner",
            "io.levee.bus",
        ];

        // The values of defaults are checked too.
        for key in
            keys(Scope::Stream).filter(|key| !key.starts_with(DEFAULT_PREFIX)).chain(INTERNAL).chain(others)
        {
            assert_eq!(check_new_keys(&config(key), None), Ok(None), "{key}");
        }
    }

    #[test]
    fn a_stored_key_may_stay_and_a_standby_may_copy_it() {
        let stored = config("levee.sync-site");

        assert_eq!(check_new_keys(&stored, Some(&stored)), Ok(None));
        assert_eq!(check_new_keys(&standby_config(&stored, "east", 1), None), Ok(None));
        assert!(check_new_keys(&config("levee.partition"), Some(&stored)).is_err());
    }
}
