//! The forms of a site's `INFO` request. They share one endpoint, so that they need one permission, and a key in the body selects each.

use levee_protocol::api::envelope::RequestBody;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::site::inventory::InventoryRequest;
use serde_json::Value;

use crate::api::site::leases::LeaseRequest;
use crate::api::site::rejoin::WitnessRequest;

/// What an `INFO` request asks for.
pub(super) enum InfoQuery {
    Inventory { ends: Vec<u64>, after_seq: u64 },
    Terms,
    Deletion,
    Witnesses(WitnessRequest),
    Lease(LeaseRequest),
    Replication(InfoRequest),
}

impl RequestBody for InfoQuery {
    fn read(document: Value, unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
        if !document["inventory"].is_null() {
            let InventoryRequest { inventory, after_seq } = InventoryRequest::read(document, unknown)?;
            Ok(Self::Inventory { ends: inventory.unwrap_or_default(), after_seq })
        } else if document["terms"].as_bool() == Some(true) {
            Ok(Self::Terms)
        } else if document["deletion"].as_bool() == Some(true) {
            Ok(Self::Deletion)
        } else if document["witnesses_around"].is_u64() {
            serde_json::from_value(document).map(Self::Witnesses)
        } else if document["lease_of"].is_object() {
            serde_json::from_value(document).map(Self::Lease)
        } else {
            InfoRequest::read(document, unknown).map(Self::Replication)
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::envelope::{Strictness, parse_request};

    use super::*;

    #[test]
    fn a_key_selects_the_form_of_the_request() {
        let parse = |body: &str| parse_request::<InfoQuery>(body.as_bytes(), Strictness::Lenient);
        let lease =
            r#"{"lease_of":{"site":"w","stream":"S"},"is_successor":true,"last_seq":1,"witnesses":{}}"#;

        assert!(matches!(parse(""), Ok(InfoQuery::Replication(_))));
        assert!(matches!(parse(r#"{"inventory":null,"terms":false}"#), Ok(InfoQuery::Replication(_))));
        assert!(matches!(
            parse(r#"{"inventory":[],"after_seq":3}"#),
            Ok(InfoQuery::Inventory { after_seq: 3, .. })
        ));
        assert!(matches!(parse(r#"{"terms":true}"#), Ok(InfoQuery::Terms)));
        assert!(matches!(parse(r#"{"witnesses_around":0}"#), Ok(InfoQuery::Witnesses(_))));
        assert!(matches!(parse(lease), Ok(InfoQuery::Lease(_))));
        assert!(parse(r#"{"lease_of":{}}"#).is_err(), "another form's response would read as no doubt");
    }
}
