//! Requests that do what another request does, and so need the permission for that one besides their own.
//!
//! The rule is on subjects because only the client's server knows its permissions, while the request may be handled by another
//! server, in another site, or behind an import with any prefix.

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::rejoin::enclosed_subject;

/// The operations of `LEVEE.SITE` that stop or start a stream's writes.
const ROLE_CHANGES: [&str; 5] = ["FENCE", "RECLAIM", "PROMOTE", "REJOIN", "SYNC"];
/// Stands for the right to read and write the event gateway's stored documents, and to record a backup, which ends an alert.
/// A user of the system account that only monitors often has `$JS.API.>`.
const BACKUP_SECRETS: &str = "$SYS.REQ.BACKUP.SECRETS";

/// The subject that a user must also be allowed to publish to, if it publishes to `subject`.
pub(super) fn implied_subject(subject: &[u8]) -> Option<String> {
    let subject = std::str::from_utf8(subject).ok()?;
    enclosed_subject(subject)
        .map(str::to_owned)
        .or_else(|| of_role_change(subject))
        .or_else(|| of_backup(subject))
}

fn of_role_change(subject: &str) -> Option<String> {
    let (prefix, request) = subject.rsplit_once(".LEVEE.SITE.")?;
    let (operation, stream) = request.split_once('.')?;
    ROLE_CHANGES.contains(&operation).then(|| Endpoint::StreamUpdate.target(&[stream]).subject_under(prefix))
}

fn of_backup(subject: &str) -> Option<String> {
    let (prefix, request) = subject.rsplit_once(".LEVEE.BACKUP.")?;
    match request.split_once('.').unwrap_or((request, "")) {
        ("CONTENTS", "") => Some(Endpoint::StreamNames.target(&[]).subject_under(prefix)),
        ("READ", stream) => Some(Endpoint::StreamSnapshot.target(&[stream]).subject_under(prefix)),
        ("REPLACE", stream) => Some(Endpoint::StreamDelete.target(&[stream]).subject_under(prefix)),
        // An update could give the stream any messages too, through a transform or a source.
        ("MERGE", stream) => Some(Endpoint::StreamUpdate.target(&[stream]).subject_under(prefix)),
        ("RESOURCES" | "PUT" | "REPORT", _) => Some(BACKUP_SECRETS.to_owned()),
        _ => None,
    }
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

    #[test]
    fn a_publish_in_another_site_needs_the_permission_for_its_own_subject() {
        let implied = |subject: &str| implied_subject(subject.as_bytes());

        assert_eq!(implied("$JS.west.API.LEVEE.SITE.PUBLISH.orders.new").unwrap(), "orders.new");
        assert_eq!(
            implied("$JS.west.API.LEVEE.SITE.PUBLISH.a.LEVEE.SITE.FENCE.S").unwrap(),
            "a.LEVEE.SITE.FENCE.S"
        );
    }

    #[test]
    fn a_backup_needs_the_permissions_for_what_it_reads() {
        let implied = |subject: &str| implied_subject(subject.as_bytes());

        assert_eq!(implied("$JS.API.LEVEE.BACKUP.READ.S").unwrap(), "$JS.API.STREAM.SNAPSHOT.S");
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.REPLACE.S").unwrap(), "$JS.API.STREAM.DELETE.S");
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.MERGE.S").unwrap(), "$JS.API.STREAM.UPDATE.S");
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.CONTENTS").unwrap(), "$JS.API.STREAM.NAMES");
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.RESOURCES.$G").unwrap(), BACKUP_SECRETS);
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.PUT.$G").unwrap(), BACKUP_SECRETS);
        assert_eq!(implied("$JS.API.LEVEE.BACKUP.ACCOUNTS"), None);
    }
}
