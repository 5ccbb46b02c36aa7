//! How a request's metadata combines with the stored options, for servers and for the clients that edit them.

use std::collections::BTreeMap;

use crate::api::fsync;
use crate::api::options::{KEEP_KEY, PREFIX};

/// The metadata of a stream or a consumer.
pub type Metadata = BTreeMap<String, String>;

/// Whether the metadata lacks `levee.keep_options=false`.
#[must_use]
pub fn keeps(metadata: &Metadata) -> bool {
    metadata.get(KEEP_KEY).is_none_or(|value| value != "false")
}

/// The `levee.` keys of the metadata.
#[must_use]
pub fn options_of(metadata: &Metadata) -> Metadata {
    let options = metadata.iter().filter(|(key, _)| key.starts_with(PREFIX));
    options.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Turns a request's metadata into that which the server stores.
pub fn merge(requested: &mut Metadata, stored: &Metadata) {
    let keeps_all = if requested.contains_key(KEEP_KEY) { keeps(requested) } else { keeps(stored) };
    let mut omitted = options_of(stored);
    omitted.retain(|key, _| !requested.contains_key(key) && (keeps_all || key == KEEP_KEY));
    remove_empty(requested);
    requested.append(&mut omitted);
}

/// Removes the options whose empty values ask for that.
pub fn remove_empty(requested: &mut Metadata) {
    requested.retain(|key, value| !(key.starts_with(PREFIX) && value.is_empty()));
}

/// The reverse of [`merge`]: turns the metadata that a client wants stored into its request.
pub fn name_removals(wanted: &mut Metadata, stored: &Metadata) {
    let keeps_all = keeps(wanted);
    // A server whose default is `background` keeps that option in any case.
    for key in options_of(stored).into_keys().filter(|key| keeps_all || key == fsync::KEY) {
        wanted.entry(key).or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads words such as `.a=1`, where a leading dot stands for the prefix.
    fn metadata(text: &str) -> Metadata {
        let text = text.replace(".keep", ".keep_options").replace('.', PREFIX);
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn merged(mut requested: Metadata, stored: &Metadata) -> Metadata {
        merge(&mut requested, stored);
        requested
    }

    #[test]
    fn omitted_options_stay_unless_the_key_is_false_and_a_retry_changes_nothing() {
        for (stored, requested, expected) in [
            (".a=1 own=1", ".b=", ".a=1"),
            (".a=1 .keep=false", "", ".keep=false"),
            (".a=1 .keep=false", ".keep=", ".a=1"),
            (".a=1", ".keep=false", ".keep=false"),
            (".a=1 .keep=true own=1", "other=", ".a=1 .keep=true other="),
            (".a=1 .b=1 .keep=true", ".a=2 .b= .c=", ".a=2 .keep=true"),
            (".a=1", ".keep=true", ".a=1 .keep=true"),
            (".a=1 .keep=true", ".keep=", ".a=1"),
        ] {
            let once = merged(metadata(requested), &metadata(stored));

            assert_eq!(once, metadata(expected), "{requested} on {stored}");
            assert_eq!(merged(metadata(requested), &once), once, "{requested} again");
        }
    }

    #[test]
    fn a_request_that_names_its_removals_stores_exactly_what_is_wanted() {
        let all =
            ["", ".fsync=background", ".a=1 own=1", ".a=2 .keep=true", ".b=1 .keep=true", ".b=1 .keep=false"]
                .map(metadata);
        for stored in &all {
            for wanted in &all {
                let mut request = wanted.clone();
                name_removals(&mut request, stored);

                assert_eq!(merged(request, stored), *wanted, "on {stored:?}");
            }
        }
    }
}
