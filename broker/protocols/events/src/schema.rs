//! The JSON Schemas of event types, and whether one may replace another.

mod added;

use jsonschema::canonical::{self, Containment};
use jsonschema::{Draft, Validator};
use serde_json::Value;

use crate::{Event, Invalid, json};

/// The limit on the violations that are reported for an event.
const VIOLATIONS_MAX: usize = 16;

/// A compiled schema.
#[derive(Debug)]
pub struct Schema(Validator);

impl Schema {
    /// Compiles a schema of draft 2020-12. It loads no references, and its patterns match in linear time.
    pub fn compile(schema: &Value) -> Result<Self, Invalid> {
        levee_json_schema::compile(schema).map(Self).map_err(|error| Invalid {
            pointer: error.instance_path().to_string(),
            detail: format!("invalid schema: {error}"),
        })
    }

    /// The ways in which an event's data violates the schema, with pointers into the structured event. They quote no data.
    #[must_use]
    pub fn violations(&self, event: &Event) -> Vec<Invalid> {
        self.violations_of_data(&event.data, event.may_have_json())
    }

    /// Like [`Self::violations`], given the data and [`Event::may_have_json`].
    #[must_use]
    pub fn violations_of_data(&self, data: &[u8], may_be_json: bool) -> Vec<Invalid> {
        let data = match json::parse(data) {
            _ if data.is_empty() => Value::Null,
            Ok(data) if may_be_json => data,
            Ok(_) => return vec![Invalid::at("datacontenttype", "this event type has JSON data")],
            Err(error) => return vec![error.within("data")],
        };
        if self.0.is_valid(&data) {
            return Vec::new();
        }
        let violation = |error: jsonschema::ValidationError<'_>| Invalid {
            pointer: format!("/data{}", error.instance_path()),
            detail: error.masked().to_string(),
        };
        self.0.iter_errors(&data).take(VIOLATIONS_MAX).map(violation).collect()
    }
}

/// Checks that `new` accepts all data that `old` accepted. A property that only `new` describes counts as unused so far,
/// so an optional one may be added.
pub fn check_compatible(old: &Value, new: &Value) -> Result<(), Invalid> {
    let (whole, new) = (new, added::without_added_properties(old, new));
    if *old == new {
        return Ok(());
    }
    let canonical =
        |schema| canonical::options().with_draft(Draft::Draft202012).offline().canonicalize(schema);
    let compare = |new| canonical(new).and_then(|new| new.covers(&canonical(old)?)).ok();
    let covers = compare(&new);
    // An added property may be what tells two alternatives apart.
    if matches!(covers, Some(Containment::Yes))
        || (*whole != new && matches!(compare(whole), Some(Containment::Yes)))
    {
        return Ok(());
    }
    Err(explain(old, &new).unwrap_or_else(|| match covers {
        Some(Containment::No) => Invalid::new("the new schema rejects data that the old one accepts"),
        _ => Invalid::new("the new schema can not be shown to accept all data that the old one accepts"),
    }))
}

/// Names the most common kinds of breaking change.
fn explain(old: &Value, new: &Value) -> Option<Invalid> {
    let list = |value: &Value| match value {
        Value::Array(list) => list.clone(),
        Value::Null => Vec::new(),
        one => vec![one.clone()],
    };
    let only_in =
        |one: &Value, other: &Value| list(one).into_iter().find(|value| !list(other).contains(value));
    if let Some(name) = only_in(&new["required"], &old["required"]) {
        return Some(Invalid::at("required", format_args!("{name} was not required before")));
    }
    if let Some(value) = only_in(&old["enum"], &new["enum"]).filter(|_| new["enum"].is_array()) {
        return Some(Invalid::at("enum", format_args!("{value} was allowed before")));
    }
    let is_widened = |kind: &Value| kind == "integer" && list(&new["type"]).contains(&"number".into());
    if let Some(kind) =
        only_in(&old["type"], &new["type"]).filter(|kind| !new["type"].is_null() && !is_widened(kind))
    {
        return Some(Invalid::at("type", format_args!("{kind} was allowed before")));
    }
    let within = |keyword: &'static str| {
        let mut schemas = new[keyword].as_object()?.iter();
        schemas
            .find_map(|(name, new)| Some(explain(old[keyword].get(name)?, new)?.within(name).within(keyword)))
    };
    let items = || Some(explain(old.get("items")?, new.get("items")?)?.within("items"));
    within("properties").or_else(|| within("$defs")).or_else(items)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn order() -> Value {
        json!({"type": "object", "required": ["id"], "properties": {
            "id": {"type": "integer"}, "total": {"type": "number", "maximum": 500}, "state": {"enum": ["new", "paid"]},
        }})
    }

    fn replaced(pointer: &str, name: &str, value: Value) -> Result<(), String> {
        let mut new = order();
        new.pointer_mut(pointer).unwrap()[name] = value;
        check_compatible(&order(), &new).map_err(|error| error.to_string())
    }

    #[test]
    fn violations_have_pointers_and_quote_no_data() {
        let schema = Schema::compile(&order()).unwrap();
        let violations =
            |data: &'static str| schema.violations(&Event::new("1", "s", "t", data.into()).unwrap());

        assert_eq!(violations(r#"{"id": 1}"#), []);
        let wrong = violations(r#"{"id": 1, "total": "secret"}"#);
        assert!(wrong[0].pointer == "/data/total" && !wrong[0].detail.contains("secret"), "{wrong:?}");
        assert_eq!(violations("{")[0].pointer, "/data");
    }

    #[test]
    fn a_schema_loads_no_references() {
        for reference in ["https://schemas.invalid/a.json", "file:///nonexistent/a.json"] {
            assert!(Schema::compile(&json!({"$ref": reference})).is_err(), "{reference}");
        }
        assert!(Schema::compile(&json!({"$ref": "#/$defs/a", "$defs": {"a": true}})).is_ok());
    }

    #[test]
    fn a_schema_may_widen_and_gain_optional_properties() {
        assert_eq!(replaced("/properties", "note", json!({"type": "string"})), Ok(()));
        assert_eq!(replaced("/properties/id", "type", json!("number")), Ok(()));
        assert_eq!(replaced("/properties/state", "enum", json!(["new", "paid", "sent"])), Ok(()));
        assert_eq!(replaced("", "required", json!([])), Ok(()));
        assert_eq!(replaced("", "description", json!("An order")), Ok(()));
    }

    #[test]
    fn a_schema_may_not_narrow() {
        let error = |pointer, name, value| replaced(pointer, name, value).unwrap_err();

        assert_eq!(
            error("", "required", json!(["id", "total"])),
            r#"/required: "total" was not required before"#
        );
        assert_eq!(
            error("/properties/total", "type", json!("integer")),
            r#"/properties/total/type: "number" was allowed before"#
        );
        assert_eq!(
            error("/properties/state", "enum", json!(["new"])),
            r#"/properties/state/enum: "paid" was allowed before"#
        );
        assert!(error("/properties/total", "maximum", json!(100)).starts_with("the new schema"));
        assert!(error("", "additionalProperties", json!(false)).starts_with("the new schema"));
    }
}
