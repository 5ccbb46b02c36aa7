use kafka_protocol::messages::{DeleteGroupsRequest, FetchRequest, MetadataRequest, RequestHeader};
use kafka_protocol::protocol::Encodable as _;
use proptest::prelude::*;

use super::layout::{Field, Kind};
use super::*;
use crate::mutation::mutations;

/// Writes a body from the layout table, with `count` elements in each array and `tag` in each structure.
struct Sample {
    out: Vec<u8>,
    version: i16,
    is_flexible: bool,
    count: u8,
    tag: u8,
}

impl Sample {
    fn frame(api: &Api, version: i16, count: u8, tag: u8) -> Vec<u8> {
        let is_flexible = api.key.request_header_version(version) == 2;
        let mut sample = Self { out: header(api.key, version), version, is_flexible, count, tag };
        sample.structure(api.fields);
        sample.out
    }

    fn structure(&mut self, fields: &[Field]) {
        for field in fields {
            if field.tag.is_none() && field.is_in(self.version) {
                self.value(field.kind);
            }
        }
        if self.is_flexible {
            // No type reads exactly these three bytes, so a known tag that the table lacks is noticed.
            self.out.extend([1, self.tag, 3, 0, 0, 0]);
        }
    }

    fn value(&mut self, kind: Kind) {
        match kind {
            Kind::Fixed(_) => {}
            _ if self.is_flexible => self.out.push(self.count + 1),
            Kind::Text => self.out.extend([0, self.count]),
            _ => self.out.extend([0, 0, 0, self.count]),
        }
        match kind {
            Kind::Fixed(size) => self.out.extend(1..=size as u8),
            Kind::Text | Kind::Binary => self.out.extend(b'a'..b'a' + self.count),
            Kind::Array(element) => (0..self.count).for_each(|_| self.value(*element)),
            Kind::Structs(fields) => (0..self.count).for_each(|_| self.structure(fields)),
        }
    }
}

/// A header that has one tagged field in flexible versions.
fn header(key: ApiKey, version: i16) -> Vec<u8> {
    let mut out = Vec::new();
    RequestHeader::default()
        .with_request_api_key(key as i16)
        .with_request_api_version(version)
        .with_correlation_id(7)
        .with_client_id(Some("app".into()))
        .with_unknown_tagged_field(0, Bytes::from_static(b"tag"))
        .encode(&mut out, key.request_header_version(version))
        .expect("a valid header");
    out
}

fn encode(key: ApiKey, version: i16, body: &Body) -> Vec<u8> {
    let mut frame = header(key, version);
    body.encode(&mut frame, version);
    frame
}

fn decode_body(key: ApiKey, version: i16, body: &[u8]) -> Result<Body, DecodeError> {
    decode([&header(key, version), body].concat().into()).map(|request| request.body)
}

fn all_versions() -> Vec<(&'static Api, i16)> {
    APIS.iter().flat_map(|api| api.versions.clone().map(move |version| (api, version))).collect()
}

#[test]
fn every_layout_agrees_with_the_reference_encoder() {
    for (api, version) in all_versions() {
        // Fetch defines tags 0 and 1, which have their own test.
        let tags = if api.key == ApiKey::Fetch { 2..6 } else { 0..6 };
        for (tag, count) in tags.flat_map(|tag| (0..4).map(move |count| (tag, count))) {
            let frame = Sample::frame(api, version, count, tag);

            let encoded = decode(frame.clone().into()).map(|request| encode(api.key, version, &request.body));

            assert_eq!(encoded, Ok(frame), "{:?} version {version}", api.key);
        }
    }
}

#[test]
fn the_checking_pass_finds_every_truncation() {
    for (api, version) in all_versions() {
        let frame = Bytes::from(Sample::frame(api, version, 2, 9));
        for length in 0..frame.len() {
            let error = decode(frame.slice(..length)).expect_err("truncated");

            assert!(error.to_string().contains("is truncated"), "{:?} version {version}: {error}", api.key);
        }
    }
}

#[test]
fn a_known_tagged_field_must_have_its_stated_size_and_version() {
    let body = Body::Fetch(FetchRequest::default().with_cluster_id(Some("id".into())));
    let frame = encode(ApiKey::Fetch, 12, &body);
    let start = frame.strip_suffix(b"\0\x03\x03id").expect("the tagged field is last");
    let with = |field: &[u8]| decode([start, field].concat().into()).map(|request| request.body);

    assert_eq!(with(b"\0\x03\x03id"), Ok(body));
    for field in [b"\0\x02\x03id", b"\0\x03\x02id", b"\x01\x03\x03id"] {
        assert!(matches!(with(field), Err(DecodeError::Malformed(_))), "{field:?}");
    }
}

#[test]
fn a_count_beyond_the_frame_is_refused() {
    let refused = Err(DecodeError::invalid_field("topics"));

    assert_eq!(decode_body(ApiKey::Metadata, 1, b"\x7f\xff\xff\xff"), refused);
    assert_eq!(decode_body(ApiKey::Metadata, 1, b"\xff\xff\xff\xfe"), refused);
    assert_eq!(decode_body(ApiKey::Metadata, 12, b"\xff\xff\xff\xff\x0f"), refused);
    // The reference decoder ends a varint after five bytes, even if the fifth asks for more.
    assert_eq!(decode_body(ApiKey::Metadata, 12, b"\x80\x80\x80\x80\x80\0\0\0\0"), refused);
}

#[test]
fn elements_and_tagged_fields_share_one_limit() {
    let request = DeleteGroupsRequest::default().with_groups_names(vec![Default::default(); ELEMENTS_MAX]);
    let body = Body::DeleteGroups(request);
    let error = |version| decode(encode(ApiKey::DeleteGroups, version, &body).into()).err();

    assert_eq!(error(1), None);
    assert_eq!(error(2), Some(DecodeError::TooManyElements));
}

#[test]
fn nulls_and_trailing_bytes_are_accepted() {
    let all_topics = MetadataRequest::default().with_topics(None);

    let request =
        decode(Bytes::from_static(b"\0\x03\0\x01\0\0\0\x07\xff\xff\xff\xff\xff\xff")).expect("valid");
    let padded = decode_body(ApiKey::Metadata, 12, b"\0\x01\0\0\0\0\0");

    assert_eq!(request.header.client_id.as_str(), "");
    assert_eq!(request.body, Body::Metadata(all_topics));
    assert_eq!(padded, Ok(request.body));
}

#[test]
fn unsupported_versions_keep_their_header_and_differ_from_unknown_keys() {
    for (api_key, version) in [(ApiKey::ApiVersions, 5), (ApiKey::Produce, 2), (ApiKey::Fetch, -1)] {
        let header = Header { api_key, version, correlation_id: 7, client_id: "app".into() };

        assert_eq!(decode_body(api_key, version, b""), Err(DecodeError::UnsupportedVersion(header)));
    }
    assert_eq!(decode_body(ApiKey::AlterReplicaLogDirs, 1, b""), Err(DecodeError::UnknownKey(34)));
}

#[test]
fn produce_is_advertised_from_version_zero() {
    let table: Vec<_> =
        api_versions().iter().map(|api| (api.api_key, api.min_version, api.max_version)).collect();

    assert_eq!(table[..3], [(0, 0, 12), (1, 4, 13), (2, 1, 7)]);
    assert!(table.is_sorted_by(|a, b| a.0 < b.0));
}

fn assert_refused_or_round_trips(frame: Vec<u8>) {
    if let Ok(Request { header, body }) = decode(frame.into()) {
        let encoded = encode(header.api_key, header.version, &body);
        assert_eq!(decode(encoded.into()).map(|request| request.body), Ok(body));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn a_mutated_request_is_refused_or_round_trips(
        (api, version) in prop::sample::select(all_versions()),
        mutations in mutations(),
    ) {
        let mut frame = Sample::frame(api, version, 2, 9);
        mutations.iter().for_each(|mutation| mutation.apply(&mut frame));

        assert_refused_or_round_trips(frame);
    }

    #[test]
    fn a_random_body_is_refused_or_round_trips(
        (api, version) in prop::sample::select(all_versions()),
        body in prop::collection::vec(prop_oneof![0..3u8, any::<u8>()], 0..40),
    ) {
        assert_refused_or_round_trips([header(api.key, version), body].concat());
    }
}
