use super::*;
use crate::api::response::MessageFound;
use crate::api::{
    ApiError, ConsumerConfig, ConsumerCreateRequest, GetRequest, MessageSelector, NamesRequest, PubAck,
    PullRequest, StoredMessage, StreamInfoRequest, code,
};
use crate::ids::Seq;
use crate::time::Timestamp;

#[test]
fn a_consumer_is_created_on_a_subject_with_as_much_as_is_known() {
    let subject = |name: &str, filter: &str| {
        let config =
            ConsumerConfig { name: name.to_owned(), filter_subject: filter.to_owned(), ..Default::default() };
        let request = ConsumerCreateRequest { stream_name: "S".to_owned(), config, ..Default::default() };
        consumer_create_filtered(&request).target.subject()
    };

    assert_eq!(subject("C", "a.*"), "$JS.API.CONSUMER.CREATE.S.C.a.*");
    assert_eq!(subject("C", ""), "$JS.API.CONSUMER.CREATE.S.C");
    assert_eq!(subject("", "a.*"), "$JS.API.CONSUMER.CREATE.S");
}

#[test]
fn an_error_response_is_an_error_of_every_call() {
    let response = Endpoint::StreamInfo.failure(&ApiError::stream_not_found());

    let Err(ResponseError::Api(error)) = stream_info("S").decode(&response) else { panic!("no API error") };

    assert_eq!(error.err_code, code::STREAM_NOT_FOUND);
    assert_eq!(stream_delete("S").decode(&response), Err(error.into()));
    assert!(matches!(stream_delete("S").decode(b"hello"), Err(ResponseError::Malformed(_))));
}

#[test]
fn nulls_and_unknown_fields_are_ignored() {
    let names = stream_names(&NamesRequest::default()).decode(br#"{"total":0,"streams":null,"new":1}"#);
    let details = stream_details("S", &StreamInfoRequest::default())
        .decode(br#"{"total":2,"state":{"last_seq":9,"lost":{"msgs":null,"bytes":3}}}"#)
        .unwrap();

    assert!(names.unwrap().streams.is_empty());
    assert_eq!((details.total, details.info.state.last_seq), (2, Seq(9)));
}

#[test]
fn a_stored_message_is_decoded_as_it_was_encoded() {
    let message = StoredMessage {
        subject: "a.b".to_owned(),
        seq: Seq(3),
        header: Vec::new(),
        payload: vec![0, 255, 62, 63],
        time: Timestamp(5),
    };
    let response = Endpoint::MessageGet.success(&MessageFound { message: message.clone() });

    assert_eq!(message_get("S", &MessageSelector::Seq(Seq(3)).into()).decode(&response), Ok(message));
}

#[test]
fn a_selector_survives_its_request() {
    for selector in [
        MessageSelector::Seq(Seq(3)),
        MessageSelector::Last("a"),
        MessageSelector::NextFrom(Seq(3), "a.*"),
        MessageSelector::NextAt(Timestamp(5), "a.*"),
    ] {
        assert_eq!(GetRequest::from(selector).selector(), Ok(selector));
    }
}

#[test]
fn only_a_puback_is_decoded_as_one() {
    let (mut accepted, mut rejected) = (Vec::new(), Vec::new());
    PubAck { stream: "a\"b", seq: Seq(4), duplicate: true, ..PubAck::default() }.encode(&mut accepted);
    PubAck::encode_rejection("S", &ApiError::stream_sealed(), &mut rejected);

    let expected = PubAckResponse { stream: "a\"b".into(), seq: Seq(4), duplicate: true, count: 0 };
    assert_eq!(PubAck::decode(&accepted), Ok(expected));
    assert_eq!(PubAck::decode(&rejected), Err(ApiError::stream_sealed().into()));
    assert!(matches!(PubAck::decode(b"{}"), Err(ResponseError::Malformed(_))));
}

#[test]
fn a_pull_request_has_only_the_fields_that_are_set() {
    let request = PullRequest { batch: 5, no_wait: true, ..PullRequest::default() };

    assert_eq!(request.encode(), br#"{"batch":5,"no_wait":true}"#);
}

#[test]
fn a_call_in_another_account_is_wrapped() {
    let call = stream_info("S").in_account("A", "west");

    assert_eq!(call.target.subject(), "$JS.API.LEVEE.SITE.ACCOUNT.A");
    assert_eq!(call.body, br#"{"site":"west","request":"STREAM.INFO.S","body":null}"#);
}
