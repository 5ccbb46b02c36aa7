//! The resources of the gateway as users write them (`*Spec`), and their validated forms.

mod bus;
mod event_type;
mod hook;
mod schedule;
pub mod secrets;
mod trigger;

pub use self::bus::{AttemptLimits, Bus, BusSpec, RateLimit, SchemaMode, WrapRaw};
pub use self::event_type::{EventType, TypeSpec};
pub use self::hook::HookSpec;
pub use self::schedule::Schedule;
pub use self::trigger::{
    Auth, AwsAuth, BasicAuth, ClientCertificate, DeliverySpec, Format, OAuth2, OnOutage, Order, Signing,
    Start, StartSpec, Trigger, TriggerSpec,
};
use crate::Invalid;

/// The limit on the JSON of a resource.
pub const SPEC_BYTES_MAX: usize = 128 << 10;
const NAME_BYTES_MAX: usize = 64;

/// Checks the name of a bus, trigger or hook. It becomes part of subjects and of stream and consumer names.
pub fn check_name(name: &str) -> Result<(), Invalid> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
        return Err(Invalid::new(format_args!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits, hyphens or underscores"
        )));
    }
    Ok(())
}

/// Parses an optional field, and names it in the error.
fn field<T: ?Sized, U>(
    name: &str,
    value: Option<&T>,
    parse: impl FnOnce(&T) -> Result<U, Invalid>,
) -> Result<Option<U>, Invalid> {
    value.map(parse).transpose().map_err(|error| error.within(name))
}

/// Parses one secret, or two during a rotation.
fn rotating<T>(secrets: &[String], parse: impl Fn(&str) -> Result<T, Invalid>) -> Result<Vec<T>, Invalid> {
    if !matches!(secrets.len(), 1 | 2) {
        return Err(Invalid::at("secrets", "expected one secret, or two while rotating"));
    }
    secrets
        .iter()
        .enumerate()
        .map(|(at, secret)| parse(secret).map_err(|error| error.within(at).within("secrets")))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::json::convert;

    fn trigger(members: &Value) -> Result<Trigger, Invalid> {
        let mut spec = json!({"sink": "https://example.com"});
        spec.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
        Trigger::new(convert(&spec)?)
    }

    #[test]
    fn defaults_are_those_of_the_manual() {
        let (bus, trigger) =
            (Bus::new("orders", convert(&json!({})).unwrap()).unwrap(), trigger(&json!({})).unwrap());

        assert_eq!([&bus.stream, &bus.template.filter()], ["BUS_orders", "bus.orders.>"]);
        let policy = trigger.policy;
        assert_eq!((policy.retry, policy.delay.as_millis(), policy.timeout.as_secs()), (10, 200, 30));
        assert_eq!((trigger.start, trigger.max_in_flight), (Start::New, 64));
    }

    #[test]
    fn an_error_has_the_pointer_of_its_field() {
        for (members, pointer) in [
            (json!({"filtres": []}), "/filtres"),
            (json!({"delivery": {"retries": 1}}), "/delivery/retries"),
            (json!({"delivery": {"retry": -1}}), "/delivery/retry"),
            (json!({"delivery": {"timeout": "PT0S"}}), "/delivery/timeout"),
            (json!({"delivery": {"deadLetterSink": "nowhere"}}), "/delivery/deadLetterSink"),
            (json!({"filters": [{"cesql": "("}]}), "/filters/0/cesql"),
            (json!({"filter": {"attributes": {"Type": "x"}}}), "/filter/attributes/Type"),
            (json!({"from": "yesterday"}), "/from"),
            (json!({"max_in_flight": 0}), "/max_in_flight"),
            (json!({"transform": "|"}), "/transform"),
            (json!({"signing": {"secrets": ["not base64!"]}}), "/signing/secrets/0"),
            (json!({"sink": "bus:b", "auth": {"bearer": "t"}}), "/auth"),
        ] {
            assert_eq!(trigger(&members).unwrap_err().pointer, pointer, "{members}");
        }
        let bus = |spec: Value| convert(&spec).and_then(|spec| Bus::new("b", spec)).unwrap_err().pointer;
        assert_eq!(bus(json!({"subject": "{type}"})), "/subject");
        assert_eq!(bus(json!({"stream": "S", "replicas": 3})), "/replicas");
        assert_eq!(bus(json!({"wrap_raw": {"type": "", "source": "s"}})), "/wrap_raw/type");
    }
}
