//! `levee.keep_options`: how a request's metadata combines with the stored options, for servers and for the clients that edit them.

use std::collections::BTreeMap;

use crate::api::fsync;
use crate::api::options::{KEEP_KEY, PREFIX};

/// The metadata of a stream or a consumer.
pub type Metadata = BTreeMap<String, String>;

/// Whether the metadata has `levee.keep_options=true`.
#[must_use]
pub fn keeps(metadata: &Metadata) -> bool {
    metadata.get(KEEP_KEY).is_some_and(|value| value == "true")
}

/// The `levee.` keys of the metadata.
#[must_use]
pub fn options_of(metadata: &Metadata) -> Metadata {
    let options = metadata.iter().filter(|(key, _)| key.starts_with(PREFIX));
    options.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Whether a request keeps the options that it omits. One that removes the key does so too, so that its retry has the same result.
#[must_use]
pub(crate) fn is_merged(requested: &Metadata, stored: &Metadata) -> bool {
    keeps(stored) || keeps(requested) || requested.get(KEEP_KEY).is_some_and(String::is_empty)
}

/// Turns a request's metadata into that which the server stores.
pub fn merge(requested: &mut Metadata, stored: &Metadata) {
    if !is_merged(requested, stored) {
        requested.retain(|key, value| !(key == fsync::KEY && value.is_empty()));
        return;
    }
    let mut omitted = options_of(stored);
    omitted.retain(|key, _| !requested.contains_key(key));
    remove_empty(requested);
    requested.append(&mut omitted);
}

/// Removes the options whose empty values ask for that.
pub fn remove_empty(requested: &mut Metadata) {
    requested.retain(|key, value| !(key.starts_with(PREFIX) && value.is_empty()));
}

/// The reverse of [`merge`]: turns the metadata that a client wants stored into its request.
pub fn name_removals(wanted: &mut Metadata, stored: &Metadata) {
    let is_merged = is_merged(wanted, stored);
    // A server whose default is `background` keeps that option in any case.
    for key in options_of(stored).into_keys().filter(|key| is_merged || key == fsync::KEY) {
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
    fn omitted_options_stay_only_with_the_key_and_a_retry_changes_nothing() {
        for (stored, requested, expected) in [
            (".a=1 own=1", ".b=", ".b="),
            (".a=1 .keep=false", "", ""),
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
