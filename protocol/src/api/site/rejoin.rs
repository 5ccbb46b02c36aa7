//! What a site that has rejoined requests of the site that took over (broker/design/sites.md). Feature level 7.

use serde::{Deserialize, Serialize};

/// Follows the API's prefix, and precedes the subject of a message that is published to a stream of a linked site.
pub const PUBLISH: &str = ".LEVEE.SITE.PUBLISH.";

/// Turns zero-loss mode on for a whole stream.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SyncRequest {
    /// The site of the standby that is to confirm each publish.
    pub site: String,
}

/// The subject of the message, if `subject` publishes one to a stream of a linked site. The API may have any prefix.
#[must_use]
pub fn enclosed_subject(subject: &str) -> Option<&str> {
    subject.split_once(PUBLISH).map(|(_, enclosed)| enclosed)
}
