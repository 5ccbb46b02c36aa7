//! Which streams are buckets, and which bucket is that of the connectors.

use crate::api::StreamConfig;

/// Metadata: marks a bucket in which connectors keep their leases and positions. Feature level 8.
pub const CONNECTORS_KEY: &str = "_levee.connectors";
/// The description of such a bucket. Below feature level 8 it stands for the mark, so it must not change.
pub const CONNECTORS_DESCRIPTION: &str = "Leases and positions of levee connect";

/// What clients take a stream for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BucketKind {
    /// A key-value bucket.
    KeyValue,
    /// An object store.
    ObjectStore,
}

impl BucketKind {
    /// The kind for which a stream is named. The mirror of a bucket has such a name too, but no subjects.
    #[must_use]
    pub fn of_name(stream: &str) -> Option<Self> {
        [Self::KeyValue, Self::ObjectStore].into_iter().find(|kind| stream.starts_with(kind.name_prefix()))
    }

    /// The kind whose name and subjects a stream has. Entries are applied by this rule.
    #[must_use]
    pub fn of_stream(name: &str, subjects: &[String]) -> Option<Self> {
        Self::of_name(name)
            .filter(|kind| subjects.iter().any(|subject| subject.starts_with(kind.subject_prefix())))
    }

    /// What precedes the bucket's name in that of its stream.
    #[must_use]
    pub const fn name_prefix(self) -> &'static str {
        match self {
            Self::KeyValue => "KV_",
            Self::ObjectStore => "OBJ_",
        }
    }

    /// What precedes the bucket's name in its subjects.
    #[must_use]
    pub const fn subject_prefix(self) -> &'static str {
        match self {
            Self::KeyValue => "$KV.",
            Self::ObjectStore => "$O.",
        }
    }

    /// The kind in words, with its article.
    #[must_use]
    pub const fn in_words(self) -> &'static str {
        match self {
            Self::KeyValue => "a key-value bucket",
            Self::ObjectStore => "an object store",
        }
    }
}

impl StreamConfig {
    /// The kind of bucket whose name and subjects the stream has. Entries are applied by this rule.
    #[must_use]
    pub fn bucket_kind(&self) -> Option<BucketKind> {
        BucketKind::of_stream(self.whole_name(), &self.subjects)
    }

    /// Whether it has the [mark](CONNECTORS_KEY) of the connectors' bucket.
    #[must_use]
    pub fn is_connector_bucket(&self) -> bool {
        self.metadata.contains_key(CONNECTORS_KEY)
    }

    /// Sets or removes that mark.
    pub fn set_connector_bucket(&mut self, is_marked: bool) {
        if is_marked {
            self.metadata.insert(CONNECTORS_KEY.to_owned(), "true".to_owned());
        } else {
            self.metadata.remove(CONNECTORS_KEY);
        }
    }
}
