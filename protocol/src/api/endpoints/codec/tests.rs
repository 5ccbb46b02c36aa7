use super::*;
use crate::api::dry_run::Declaration;
use crate::api::site::clients::{Detail, HomeState};
use crate::api::site::inventory::{Inventory, RangeDigest};
use crate::api::site::protection::Exclusions;
use crate::api::site::witnesses::Witnesses;
use crate::api::site::{OriginLoss, ProtectRule};
use crate::api::{Call, call};
use crate::command::site::RemoteStream;
use crate::ids::Seq;
use crate::time::Timestamp;

fn identify(path: &str, body: &str) -> Endpoint {
    Endpoint::parse_call(path).unwrap().identify(body.as_bytes()).endpoint
}

/// Checks that a call has this subject and body, and that a server reads them as the request that was sent.
#[track_caller]
fn pin<T: Carried, R>(call: Call<R>, path: &str, body: &str) -> Endpoint {
    assert_eq!((call.target.to_string().as_str(), str::from_utf8(&call.body)), (path, Ok(body)));
    assert_eq!(identify(path, body), T::ENDPOINT);
    assert_eq!(T::decode(body.as_bytes()).unwrap().encode(), call.body);
    assert_eq!(call.target.endpoint.carrier(), T::ENDPOINT.carrier());
    T::ENDPOINT
}

#[test]
fn every_carried_request_has_the_subject_and_bytes_of_release_0_6_0() {
    let (east, west) = (|| "east".to_owned(), || "west".to_owned());
    let declaration =
        Declaration { stream: "S".to_owned(), is_consumer: false, config: json!({ "name": "S" }) };
    let original = Original { only: Seq(7), time: Timestamp(5), letter_mark: Some(2) };
    let moving = MoveRequest { clients: HomeState::Moving, from: east(), to: west(), confirm: true };
    let ranges = vec![RangeDigest { last: 9, ..RangeDigest::default() }];
    let inventory = Inventory { last_seq: 9, ranges, ..Inventory::default() };
    let lease = LeaseRequest {
        lease_of: RemoteStream { site: west(), stream: "S".to_owned() },
        is_successor: true,
        last_seq: 4,
        witnesses: Witnesses { at_or_before: Some((4, 10)), at_or_after: None, latest: Some(11) },
    };
    let exclude = || Exclusions(vec!["T*".to_owned()]);
    let policy =
        Policy { rule: ProtectRule { from: east(), replicas: 3, remove: false }, exclude: exclude() };
    let notice = Notice { site: west(), protects: true, exclude: exclude() };
    let loss =
        |origin_loss| call::site_origin_loss("S", &OriginLossRequest { group: GroupId(6), origin_loss });

    let mut pinned = vec![
        pin::<DryRun, _>(
            call::dry_run(&DryRun { declare: vec![declaration] }),
            "LEVEE.SITE.CHECK",
            r#"{"declare":[{"stream":"S","is_consumer":false,"config":{"name":"S"}}]}"#,
        ),
        pin::<ReturnRequest, _>(
            call::consumer_return("S", "C", original),
            "CONSUMER.RESET.S.C",
            r#"{"seq":{"only":7,"time":"1970-01-01T00:00:00.000000005Z","letter_mark":2}}"#,
        ),
        pin::<ReturnCheckRequest, _>(
            call::consumer_return_check("S", "C", original),
            "CONSUMER.RESET.S.C",
            r#"{"seq":{"check":{"only":7,"time":"1970-01-01T00:00:00.000000005Z","letter_mark":2}}}"#,
        ),
        pin::<TermPageRequest, _>(
            call::consumer_terms("S", "C", 8),
            "CONSUMER.RESET.S.C",
            r#"{"_levee.reader.terms":8}"#,
        ),
        pin::<ClientsQuery, _>(
            call::site_clients(Detail::Census),
            "LEVEE.SITE.STATUS",
            r#"{"clients":"census"}"#,
        ),
        pin::<MoveRequest, _>(
            call::site_move_clients(&moving),
            "LEVEE.SITE.PROMOTE.$CLIENTS",
            r#"{"clients":"moving","from":"east","to":"west","confirm":true}"#,
        ),
        pin::<GapRequest, _>(call::site_gap("S"), "LEVEE.SITE.RECLAIM.S", r#"{"leave_gap":true}"#),
        pin::<DeletionRequest, _>(call::site_deletion("S"), "LEVEE.SITE.INFO.S", r#"{"deletion":true}"#),
        pin::<InventoryRequest, _>(
            call::site_inventory("S", None),
            "LEVEE.SITE.INFO.S",
            r#"{"inventory":[],"after_seq":0}"#,
        ),
        pin::<InventoryRequest, _>(
            call::site_inventory("S", Some(&inventory)),
            "LEVEE.SITE.INFO.S",
            r#"{"inventory":[9],"after_seq":9}"#,
        ),
        pin::<TermRequest, _>(call::site_terms("S"), "LEVEE.SITE.INFO.S", r#"{"terms":true}"#),
        pin::<ListRequest, _>(call::erasures("S"), "LEVEE.SITE.INFO.S", r#"{"erasures":true}"#),
        pin::<WitnessRequest, _>(
            call::site_witnesses("S", 4),
            "LEVEE.SITE.INFO.S",
            r#"{"witnesses_around":4}"#,
        ),
        pin::<LeaseRequest, _>(
            call::site_lease("S", &lease),
            "LEVEE.SITE.INFO.S",
            r#"{"lease_of":{"site":"west","stream":"S"},"is_successor":true,"last_seq":4,"witnesses":{"at_or_before":[4,10],"at_or_after":null,"latest":11}}"#,
        ),
        pin::<Policy, _>(
            call::site_policy(&policy),
            "LEVEE.SITE.PROTECT",
            r#"{"policy":{"rule":{"from":"east","replicas":3},"exclude":["T*"]}}"#,
        ),
        pin::<Notice, _>(
            call::site_notice(&notice),
            "LEVEE.SITE.PROTECT",
            r#"{"notice":{"site":"west","protects":true,"exclude":["T*"]}}"#,
        ),
        pin::<LaterAccountsRequest, _>(
            call::site_later_accounts(policy),
            "LEVEE.SITE.ACCOUNTS",
            r#"{"later_accounts":{"rule":{"from":"east","replicas":3},"exclude":["T*"]}}"#,
        ),
        pin::<PruneRequest, _>(call::site_prune("S", "east"), "STREAM.DELETE.S", r#"{"orphan_of":"east"}"#),
        pin::<NameRecordRequest, _>(
            call::site_name_record("S"),
            "LEVEE.SITE.REFRESH.S",
            r#"{"record":true}"#,
        ),
        pin::<OriginLossRequest, _>(
            loss(Some(OriginLoss::Deleted)),
            "LEVEE.SITE.REFRESH.S",
            r#"{"group":6,"origin_loss":"deleted"}"#,
        ),
        pin::<OriginLossRequest, _>(loss(None), "LEVEE.SITE.REFRESH.S", r#"{"group":6,"origin_loss":null}"#),
    ];

    pinned.dedup();
    assert_eq!(pinned, Endpoint::CARRIED);
}

#[test]
fn a_promotion_with_a_gap_has_the_bytes_of_release_0_6_0() {
    let request = PromoteRequest { from: "east".to_owned(), planned: false };

    let call = call::site_promote_with_gap("S", &request);

    assert_eq!(call.target.to_string(), "LEVEE.SITE.PROMOTE.S");
    assert_eq!(call.body, br#"{"from":"east","planned":false,"leave_gap":true}"#);
    assert_eq!(leaves_gap(&call.body), Ok(true));
    assert_eq!(leaves_gap(&call::site_promote("S", &request).body), Ok(false));
}

#[test]
fn a_reset_to_a_position_is_refused_by_a_server_that_knows_only_sequences() {
    for (position, body) in [
        (ResetPosition::Sequence(7), r#"{"seq":{"to":{"sequence":7}}}"#),
        (ResetPosition::Time(Timestamp(0)), r#"{"seq":{"to":{"time":"1970-01-01T00:00:00Z"}}}"#),
    ] {
        assert_eq!(str::from_utf8(&call::consumer_reset_to("S", "C", position).body), Ok(body));
        assert_eq!(identify("CONSUMER.RESET.S.C", body), Endpoint::ConsumerReset);
        assert_eq!(decode_reset_position(body.as_bytes()), Ok(Some(position)));
        assert!(decode_reset(body.as_bytes()).is_err());
    }
    assert_eq!(decode_reset_position(br#"{"seq":7}"#), Ok(None));
    assert!(decode_reset_position(br#"{"seq":{"to":{"time":"noon"}}}"#).is_err());
}

#[test]
fn a_reset_with_terms_has_the_bytes_of_release_0_6_0() {
    let call = call::consumer_reset_with_terms("S", "C");

    assert_eq!(call.target.to_string(), "CONSUMER.RESET.S.C");
    assert_eq!(call.body, br#"{"_levee.reader.terms":18446744073709551615}"#);
    assert_eq!(decode_reset(&call.body), Ok((ConsumerResetRequest::default(), Some(LATEST))));
}

#[test]
fn a_body_that_selects_nothing_belongs_to_the_carrier() {
    for (path, body) in [
        ("LEVEE.SITE.CHECK", r#"{"declare":[]}"#),
        ("LEVEE.SITE.STATUS", r#"{"clients":true}"#),
        ("LEVEE.SITE.STATUS", r#"{"CLIENTS":"home"}"#),
        ("LEVEE.SITE.PROMOTE.S", r#"{"clients":"moved","from":"a","to":"b"}"#),
        ("LEVEE.SITE.PROMOTE.$CLIENTS", r#"{"from":"a"}"#),
        ("LEVEE.SITE.RECLAIM.S", r#"{"leave_gap":false}"#),
        ("LEVEE.SITE.INFO.S", r#"{"inventory":null,"terms":false,"deletion":1,"witnesses_around":-1}"#),
        ("LEVEE.SITE.PROTECT", r#"{"from":"a"}"#),
        ("LEVEE.SITE.PROTECT", r#"{"policy":{},"from":"a"}"#),
        ("LEVEE.SITE.ACCOUNTS", r#"{"offset":1}"#),
        ("LEVEE.SITE.REFRESH.S", r#"{"group":null,"origin_loss":"deleted"}"#),
        ("CONSUMER.RESET.S.C", r#"{"seq":3}"#),
        ("CONSUMER.RESET.S.C", r#"{"_levee.reader.terms":18446744073709551615}"#),
        ("STREAM.DELETE.S", r#"{"orphan_of":1}"#),
    ] {
        let carrier = Endpoint::parse_call(path).unwrap().endpoint;
        for body in [body, "", "{}", "{", "3"] {
            assert_eq!(identify(path, body), carrier, "{path} {body}");
        }
    }
}

#[test]
fn keys_select_in_their_released_order_and_spelling() {
    for (path, body, expected) in [
        ("LEVEE.SITE.INFO.S", r#"{"terms":true,"inventory":[]}"#, Endpoint::SiteInventory),
        ("LEVEE.SITE.INFO.S", r#"{"deletion":true,"terms":true}"#, Endpoint::SiteTerms),
        ("LEVEE.SITE.INFO.S", r#"{"witnesses_around":0,"DELETION":true}"#, Endpoint::SiteDeletion),
        ("LEVEE.SITE.INFO.S", r#"{"lease_of":{},"witnesses_around":0}"#, Endpoint::SiteWitnesses),
        ("LEVEE.SITE.RECLAIM.S", r#"{"Leave_Gap":true}"#, Endpoint::SiteGap),
        ("LEVEE.SITE.REFRESH.S", r#"{"group":1,"record":false}"#, Endpoint::SiteNameRecord),
    ] {
        assert_eq!(identify(path, body), expected, "{body}");
    }
}

#[test]
fn a_malformed_request_is_refused_by_the_endpoint_that_it_reaches() {
    #[track_caller]
    fn check<T>(
        path: &str,
        body: &str,
        endpoint: Endpoint,
        decode: fn(&[u8]) -> Result<T, ApiError>,
        why: &str,
    ) {
        assert_eq!(identify(path, body), endpoint);
        let error = decode(body.as_bytes()).err().unwrap();
        assert!(
            error.err_code == ApiError::invalid_json("").err_code && error.description.contains(why),
            "{error}"
        );
    }
    let dry_run = r#"{"declare":[{"stream":"S","is_consumer":false,"config":{}}],"from":1}"#;

    check(
        "LEVEE.SITE.CHECK",
        r#"{"declare":[{}]}"#,
        Endpoint::SiteCheck,
        decode_check,
        "missing field `stream`",
    );
    check("LEVEE.SITE.CHECK", dry_run, Endpoint::DryRun, DryRun::decode, "expected a string");
    check(
        "LEVEE.SITE.STATUS",
        r#"{"clients":"x"}"#,
        Endpoint::ClientsStatus,
        ClientsQuery::decode,
        "unknown variant",
    );
    check(
        "LEVEE.SITE.PROMOTE.$CLIENTS",
        r#"{"clients":"moved"}"#,
        Endpoint::ClientsMove,
        MoveRequest::decode,
        "missing field `from`",
    );
    check("LEVEE.SITE.RECLAIM.S", r#"{"leave_gap":"yes"}"#, Endpoint::SiteReclaim, decode_reclaim, "string");
    check(
        "LEVEE.SITE.INFO.S",
        r#"{"inventory":true}"#,
        Endpoint::SiteInventory,
        InventoryRequest::decode,
        "bool",
    );
    check(
        "LEVEE.SITE.INFO.S",
        r#"{"lease_of":{}}"#,
        Endpoint::SiteLease,
        LeaseRequest::decode,
        "missing field `site`",
    );
    check("LEVEE.SITE.REFRESH.S", r#"{"group":"1"}"#, Endpoint::SiteRefresh, decode_refresh, "string");
    check("CONSUMER.RESET.S.C", r#"{"seq":{"check":{}}}"#, Endpoint::ConsumerReset, decode_reset, "object");
    check(
        "CONSUMER.RESET.S.C",
        r#"{"seq":true,"_levee.reader.terms":8}"#,
        Endpoint::ConsumerTerms,
        TermPageRequest::decode,
        "bool",
    );
}
