use std::sync::Arc;

use levee_protocol::permission::{Grant, Permissions, PublishGrant};
use levee_protocol::subject::Filter;

use super::{PermissionChecker, Verdict};

#[test]
fn an_api_request_is_authorized_alike_with_and_without_the_domain() {
    let deny = vec![Filter::parse("$JS.API.STREAM.DELETE.>").unwrap()];
    let grant = Grant { publish: PublishGrant { allow: Vec::new(), deny }, ..Grant::default() };
    let permissions = Arc::new(Permissions::new(grant));
    let guard = PermissionChecker::new(permissions, Some(b"$JS.hub.API."));

    let verdicts = [
        "$JS.API.STREAM.DELETE.S",
        "$JS.hub.API.STREAM.DELETE.S",
        "$JS.hub.API.INFO",
        "$JS.far.API.STREAM.DELETE.S",
    ]
    .map(|subject| guard.authorize_publish(subject.as_bytes()));

    assert_eq!(verdicts, [Verdict::Denied, Verdict::Denied, Verdict::Allowed, Verdict::Allowed]);
}
