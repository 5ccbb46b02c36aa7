//! Requests that change a stream as an update does, and so need the permission for an update besides their own.
//!
//! The rule is on subjects because only the client's server knows its permissions, while the request may be handled by another
//! server, in another site, or behind an import with any prefix.

use levee_protocol::api::Endpoint;

/// The operations of `LEVEE.SITE` that stop or start a stream's writes.
const ROLE_CHANGES: [&str; 4] = ["FENCE", "RECLAIM", "PROMOTE", "REJOIN"];

/// The subject that a user must also be allowed to publish to, if it publishes to `subject`.
pub(super) fn implied_subject(subject: &[u8]) -> Option<String> {
    let (prefix, request) = std::str::from_utf8(subject).ok()?.rsplit_once(".LEVEE.SITE.")?;
    let (operation, stream) = request.split_once('.')?;
    ROLE_CHANGES.contains(&operation).then(|| Endpoint::StreamUpdate.target(&[stream]).subject_under(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_role_implies_an_update_with_the_same_prefix() {
        let implied = |subject: &str| implied_subject(subject.as_bytes());

        assert_eq!(implied("$JS.API.LEVEE.SITE.FENCE.S").unwrap(), "$JS.API.STREAM.UPDATE.S");
        assert_eq!(implied("$JS.west.API.LEVEE.SITE.REJOIN.S").unwrap(), "$JS.west.API.STREAM.UPDATE.S");
        assert_eq!(implied("$JS.API.LEVEE.SITE.INFO.S"), None);
        assert_eq!(implied("$JS.API.LEVEE.SITE.STATUS"), None);
    }
}
