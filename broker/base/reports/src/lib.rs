//! The monitoring reports, and the responses and events of the system account.
//!
//! The server writes these types, and the console, the metrics and the CLI read them. Field names, their order and the
//! omission rules are part of the protocol. A field has nats-server's name and meaning unless its comment says otherwise.
//! Readers [`decode`] the reports of nats-server and of other releases too.
//!
//! This crate does no I/O.
#![allow(missing_docs, reason = "most fields are nats-server's, whose monitoring reference describes them")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod accountz;
pub mod connz;
pub mod events;
pub mod gatewayz;
pub mod healthz;
pub mod histogram;
pub mod ipqueuesz;
pub mod jsz;
pub mod leafz;
pub mod problemz;
pub mod raftz;
pub mod routez;
pub mod statsz;
pub mod subsz;
pub mod system;
pub mod varz;
pub mod view;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The compact JSON of a report.
#[must_use]
pub fn encode(report: &impl Serialize) -> String {
    serde_json::to_string(report).expect("the keys of reports are strings")
}

/// Reads a report of any server. Unknown fields are ignored. A field that is absent or null has its default, because
/// nats-server writes null for some empty lists.
pub fn decode<T: DeserializeOwned>(mut report: Value) -> Result<T, serde_json::Error> {
    remove_nulls(&mut report);
    serde_json::from_value(report)
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The omission rule: zero, false, empty or `None`.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_absent_and_unknown_fields_are_tolerated() {
        let leafz: leafz::Leafz = decode(json!({ "leafnodes": 2, "leafs": null, "later": [1] })).unwrap();

        assert_eq!(leafz, leafz::Leafz { leafnodes: 2, ..leafz::Leafz::default() });
    }

    #[test]
    fn a_field_of_another_type_is_an_error() {
        assert!(decode::<healthz::Healthz>(json!({ "errors": "many" })).is_err());
    }
}
