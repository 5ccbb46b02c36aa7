use bytes::Bytes;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn structured_with(members: &Value) -> Result<Event, Invalid> {
    let mut event = json!({"specversion": "1.0", "id": "1", "source": "/shop", "type": "order.created"});
    event.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    structured::decode(&event.to_string().into())
}

fn binary_with(extra: &[(&str, &str)]) -> Result<Decoded, DecodeError> {
    let required = [("Ce-Specversion", "1.0"), ("ce-id", "1"), ("CE-SOURCE", "/shop"), ("ce-type", "t")];
    let headers = required.iter().chain(extra).map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    decode(Some("text/plain"), headers, &Bytes::from("hi"))
}

fn json_of(event: &Event) -> Bytes {
    let mut out = Vec::new();
    structured::encode(event, &mut out);
    out.into()
}

#[test]
fn the_media_type_selects_the_mode() {
    let mode =
        |content_type, body: &'static str| decode(Some(content_type), std::iter::empty(), &body.into());
    let event = "\u{feff}{\"specversion\":\"1.0\",\"id\":\"1\",\"source\":\"s\",\"type\":\"t\"}";

    assert!(matches!(mode("Application/CloudEvents+JSON; charset=utf-8", event), Ok(Decoded::One(_))));
    assert_eq!(mode(BATCH, " [] "), Ok(Decoded::Batch(Vec::new())));
    assert_eq!(mode("application/cloudevents+avro", ""), Err(DecodeError::UnknownFormat));
    assert_eq!(mode("application/json", event), Ok(Decoded::Raw));
}

#[test]
fn header_values_are_unquoted_and_then_decoded_once() {
    let subject = |value| match binary_with(&[("ce-subject", value)]) {
        Ok(Decoded::One(event)) => Ok(event.get("subject").unwrap().to_owned()),
        other => Err(format!("{other:?}")),
    };

    assert_eq!(subject("Euro%20%E2%82%AC").unwrap(), "Euro €");
    assert_eq!(subject(r#""a \"b\" %2541""#).unwrap(), r#"a "b" %41"#);
    assert!(subject("%C0%A0").unwrap_err().contains("UTF-8"));
    assert!(subject("a%0D%0ANats-Rollup:%20all").unwrap_err().contains("control"));
}

#[test]
fn an_invalid_event_is_refused_with_its_field() {
    for (members, pointer) in [
        (json!({"specversion": "0.3"}), "/specversion"),
        (json!({"id": ""}), "/id"),
        (json!({"id": 1}), "/id"),
        (json!({"source": null}), "/source"),
        (json!({"time": "yesterday"}), "/time"),
        (json!({"myExt": "x"}), "/myExt"),
        (json!({"ext": {}}), "/ext"),
        (json!({"ext": 1.5}), "/ext"),
        (json!({"data": 1, "data_base64": "AA=="}), "/data_base64"),
        (json!({"data_base64": "*"}), "/data_base64"),
    ] {
        assert_eq!(structured_with(&members).unwrap_err().pointer, pointer, "{members}");
    }
    assert!(structured_with(&json!({"subject": null, "data": null, "data_base64": "AA"})).is_ok());
    assert!(binary_with(&[("ce-id", "2")]).is_err());
}

#[test]
fn a_batch_names_its_first_invalid_event_and_has_a_limit() {
    let event = r#"{"specversion":"1.0","id":"1","source":"s","type":"t"}"#;
    let batch = |events: Vec<&str>| structured::decode_batch(&format!("[{}]", events.join(",")).into());

    assert_eq!(batch(vec![event; 1000]).unwrap().len(), 1000);
    assert_eq!(batch(vec![event; 1001]), Err(DecodeError::BatchTooLong));
    assert_eq!(
        batch(vec![event, "{}", event]).unwrap_err().to_string(),
        "/1/specversion: the attribute is required"
    );
}

#[test]
fn data_keeps_its_bytes() {
    let body =
        "{\"specversion\":\"1.0\",\"id\":\"1\",\"source\":\"s\",\"type\":\"t\",\"data\":{ \"n\":\n1.50e3 }}";
    let event = structured::decode(&body.into()).unwrap();
    let text = structured_with(&json!({"datacontenttype": "text/xml", "data": "<a>\n</a>"})).unwrap();

    assert_eq!(
        (&*event.data, event.get("datacontenttype")),
        (&b"{ \"n\":\n1.50e3 }"[..], Some("application/json"))
    );
    assert!(json_of(&event).ends_with(br#""data":{ "n": 1.50e3 }}"#));
    assert_eq!(text.data, "<a>\n</a>");
    assert_eq!(structured::decode(&json_of(&text)).unwrap(), text);
}

#[test]
fn data_is_read_back_in_the_member_that_it_was_sent_in() {
    for sent in [
        json!({}),
        json!({"data_base64": "MTIz"}),
        json!({"data_base64": ""}),
        json!({"data_base64": "MTIz", "datacontenttype": "application/json"}),
        json!({"data": null, "datacontenttype": "application/json"}),
        json!({"data": null, "datacontenttype": "text/plain"}),
        json!({"data": "", "datacontenttype": "text/plain"}),
        json!({"data": "a: 1", "datacontenttype": "application/yaml"}),
    ] {
        let event = structured_with(&sent).unwrap();

        let stored = stored::decode(&stored::headers(&event).finish(), &event.data).unwrap();

        let mut read: Value = serde_json::from_slice(&json_of(&stored)).unwrap();
        read.as_object_mut().unwrap().retain(|name, _| name.starts_with("data"));
        assert_eq!(read, sent);
    }
}

#[test]
fn a_message_that_is_no_event_is_wrapped() {
    let time = levee_protocol::time::Timestamp(0);
    let message =
        stored::Message { stream: "S", seq: 7, time, subject: "a.b", header: b"", payload: &"hi".into() };

    let wrapped: Value = serde_json::from_slice(&json_of(&message.to_event(None))).unwrap();

    let expected = json!({
        "specversion": "1.0", "id": "7", "source": "/streams/S", "type": "io.nats.message",
        "time": "1970-01-01T00:00:00Z", "subject": "a.b", "datacontenttype": "text/plain", "data": "hi",
    });
    assert_eq!(wrapped, expected);
}

#[test]
fn an_event_at_the_limits_can_still_be_annotated_and_stored() {
    let mut event = Event::new("1", "s", "t", Bytes::new()).unwrap();
    (0..).map_while(|n| event.add(&format!("ext{n}"), "v").ok()).for_each(drop);
    event.annotate("knativeerrorcode", "500");

    assert_eq!(stored::decode(&stored::headers(&event).finish(), &event.data), Some(event));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn an_event_survives_storage_and_json(id in "\\PC{1,20}", extension in "\\PC{0,20}", data in any::<Vec<u8>>()) {
        let mut event = Event::new(&id, "/s", "t", data.into()).unwrap();
        event.add("ext", &extension).unwrap();
        event.add("datacontenttype", "application/octet-stream; a=\"b%\"").unwrap();

        let header = stored::headers(&event).finish();

        prop_assert_eq!(header.iter().filter(|byte| **byte == b'\n').count(), 8);
        prop_assert_eq!(&stored::decode(&header, &event.data).unwrap(), &event);
        prop_assert_eq!(structured::decode(&json_of(&event)).unwrap(), event);
    }

    /// Whatever a mutated event decodes to encodes as one line that decodes to the same attributes.
    #[test]
    fn mutated_json_is_refused_or_valid(edits in prop::collection::vec((0..140_usize, any::<u8>(), 0..3_u8), 0..4)) {
        let mut body = br#"{"specversion":"1.0","id":"a\u00e9","source":"s","type":"t","time":"2026-01-01T00:00:00Z","n":1,"data":{"a":[1,"x\n"]}}"#.to_vec();
        for (at, byte, edit) in edits {
            let at = at % body.len();
            match edit {
                0 => body[at] = byte,
                1 => body.insert(at, byte),
                _ => drop(body.remove(at)),
            }
        }
        let _ = structured::decode_batch(&[b"[", &body[..], b"]"].concat().into());
        if let Ok(event) = structured::decode(&body.into()) {
            let line = json_of(&event);
            prop_assert!(!line.contains(&b'\n') && !line.contains(&b'\r'));
            let again = structured::decode(&line).unwrap();
            prop_assert!(again.attributes().eq(event.attributes()));
        }
    }

    #[test]
    fn arbitrary_headers_are_refused_or_valid(name in any::<Vec<u8>>(), value in any::<Vec<u8>>()) {
        let start = b"NATS/1.0\r\nce-specversion: 1.0\r\nce-id: 1\r\nce-source: s\r\nce-type: t\r\nce-";
        let header = [start, &name[..name.len().min(2)], b": ", &value, b"\r\n\r\n"].concat();
        if let Some(event) = stored::decode(&header, &Bytes::new()) {
            prop_assert_eq!(structured::decode(&json_of(&event)).unwrap(), event);
        }
    }
}
