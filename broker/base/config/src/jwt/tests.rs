use proptest::prelude::*;
use serde_json::json;

use super::*;

fn user_token(account: &KeyPair, nats: Value) -> String {
    let user = KeyPair::new_user().public_key();
    encode(&json!({ "iss": account.public_key(), "sub": user, "iat": 5, "nats": nats }), account).unwrap()
}

fn decode_as_every_type(text: &str) {
    let _ = Token::<OperatorClaims>::decode(text);
    let _ = Token::<DeletionClaims>::decode(text);
    let _ = Token::<ActivationClaims>::decode(text);
    let _ = Token::<ResponseClaims>::decode(text);
    let _ = Token::<AccountClaims>::decode(text);
    if let Ok(user) = Token::<UserClaims>::decode(text) {
        let restrictions = &user.claims.restrictions;
        let _ = (restrictions.window_end(timestamp(user.issued_at)), user.expiry());
        let _ = restrictions.allows_address(Some([127, 0, 0, 1].into()));
        let _ = template::expand(&restrictions.permissions, &user, &Token::default());
    }
}

#[test]
fn a_token_is_only_of_its_own_type_and_from_its_kind_of_issuer() {
    let account = KeyPair::new_account();
    let text = user_token(&account, json!({ "type": "user", "version": 2, "pub": { "allow": null } }));

    assert_eq!(Token::<UserClaims>::decode(&text).unwrap().account(), account.public_key());
    assert_eq!(Token::<AccountClaims>::decode(&text), Err(Invalid::Type("account")));
    let by_user = user_token(&KeyPair::new_user(), json!({ "type": "user", "version": 2 }));
    assert!(matches!(Token::<UserClaims>::decode(&by_user), Err(Invalid::Malformed(_))));
    let newer = user_token(&account, json!({ "type": "user", "version": 3 }));
    assert!(matches!(Token::<UserClaims>::decode(&newer), Err(Invalid::Malformed(_))));
    assert_eq!(Token::<UserClaims>::decode(&"x".repeat(TOKEN_BYTES_MAX + 1)), Err(Invalid::TooLarge));
}

#[test]
fn the_algorithm_cannot_be_swapped() {
    let text = user_token(&KeyPair::new_account(), json!({ "type": "user", "version": 2 }));
    let with = |algorithm: &str| {
        let header = URL_SAFE_NO_PAD.encode(json!({ "typ": "JWT", "alg": algorithm }).to_string());
        Token::<UserClaims>::decode(&format!("{header}.{}", text.split_once('.').unwrap().1))
    };

    assert!(with(ALGORITHM).is_ok());
    assert_eq!(with(ALGORITHM_V1), Err(Invalid::Signature));
    assert!(matches!(with("none"), Err(Invalid::Malformed(_))));
}

#[test]
fn a_user_of_version_1_has_no_limits_unless_it_sets_them() {
    let (signer, account) = (KeyPair::new_account(), KeyPair::new_account().public_key());
    let claims = json!({
        "iss": signer.public_key(), "sub": KeyPair::new_user().public_key(), "type": "user", "issuer_account": account,
        "nats": { "payload": 10, "src": "10.0.0.0/8,::1/128" },
    });
    let [header, body] = [json!({ "typ": "jwt", "alg": "ed25519" }), claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let signature = URL_SAFE_NO_PAD.encode(signer.sign(body.as_bytes()).unwrap());

    let user = Token::<UserClaims>::decode(&format!("{header}.{body}.{signature}")).unwrap();

    let restrictions = &user.claims.restrictions;
    assert_eq!((user.account(), restrictions.subs, restrictions.payload), (&*account, Some(-1), Some(10)));
    assert!(restrictions.allows_address("::ffff:10.1.2.3".parse().ok()));
    assert!(!restrictions.allows_address("11.0.0.1".parse().ok()) && !restrictions.allows_address(None));
}

#[test]
fn a_time_window_may_span_midnight_in_its_zone() {
    let restrictions = Restrictions {
        times: vec![TimeRange { start: "22:00:00".into(), end: "06:00:00".into() }],
        times_location: "Asia/Tokyo".into(),
        ..Restrictions::default()
    };
    let at = |time: &str| Timestamp::parse(&format!("2026-03-01T{time}Z")).unwrap();

    assert_eq!(restrictions.window_end(at("13:00:00")), Ok(Some(at("21:00:00"))));
    assert_eq!(restrictions.window_end(at("20:59:59")), Ok(Some(at("21:00:00"))));
    assert!(
        restrictions.window_end(at("12:59:59")).is_err() && restrictions.window_end(at("21:00:00")).is_err()
    );
}

#[test]
fn templates_expand_to_every_combination_and_never_allow_more_on_a_fault() {
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let mut user = Token::<UserClaims> { name: "ann lee".into(), ..Token::default() };
    user.claims.tags = texts(&["team:a", "team:b", "raw:{{subject()}}"]);
    let account = Token::<AccountClaims> { name: "shop".into(), ..Token::default() };
    let expand = |allow: &[&str], deny: &[&str]| {
        let subscribe = Rules { allow: texts(allow), deny: texts(deny) };
        let expanded =
            template::expand(&PermissionClaims { subscribe, ..Default::default() }, &user, &account);
        expanded.map(|claims| (claims.subscribe.allow.join(","), claims.subscribe.deny.join(","))).ok()
    };
    let lists = |allow: &str, deny: &str| Some((allow.to_owned(), deny.to_owned()));

    assert_eq!(expand(&["{{ account-name() }}.x{{tag(team)}} q"], &[]), lists("shop.xa q,shop.xb q", ""));
    assert_eq!(expand(&["{{tag(team)}}{{Tag(TEAM)}}"], &["b.>"]), lists("aa,ab,ba,bb", "b.>"));
    assert_eq!(expand(&["{{tag(raw)}}"], &[]), lists("{{subject()}}", ""));
    assert_eq!(expand(&["{{tag(none)}}", "{{name()}}"], &[]), lists("", ">"));
    assert_eq!(expand(&[], &["{{tag(none)}}"]), None);
    assert_eq!(expand(&["{{unknown()}}"], &[]), None);
    assert_eq!(expand(&[&"{{tag(team)}}".repeat(13)], &[]), None);
}

/// JSON with the field names and values that the claims use, in any arrangement.
fn claims() -> impl Strategy<Value = Value> {
    let name = "(pub|sub|resp|allow|deny|subs|src|times|start|end|times_location|tags|limits|tiered_limits|\
                signing_keys|key|template|revocations|imports|exports|mappings|weight|version|accounts)";
    let text = "(\\{\\{|\\}\\}|tag\\(a\\)|name\\(\\)|a:b|23:59:60|10.0.0.0/8|UTC|[ .*>,é]){0,5}";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        text.prop_map(Value::from)
    ];
    leaf.prop_recursive(4, 24, 3, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::vec((name, inner), 0..3)
                .prop_map(|fields| fields.into_iter().collect::<Value>()),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_text_is_refused(text in "\\PC{0,40}(\\.[A-Za-z0-9_=-]{0,40}){0,3}") {
        prop_assert!(Token::<UserClaims>::decode(&text).is_err());
    }

    #[test]
    fn any_changed_character_is_detected(at in any::<prop::sample::Index>(), new in "[ -~]{0,2}") {
        let text = user_token(&KeyPair::new_account(), json!({ "type": "user", "version": 2, "subs": 1 }));
        let (at, mut changed) = (at.index(text.len()), text.clone());
        changed.replace_range(at..=at, &new);

        prop_assert_eq!(Token::<UserClaims>::decode(&changed).is_ok(), changed == text);
    }

    #[test]
    fn correctly_signed_garbage_does_not_panic(mut nats in claims(), time in any::<i64>(), is_user in any::<bool>()) {
        let (issuer, subject, kind) = if is_user {
            (KeyPair::new_account(), KeyPair::new_user(), "user")
        } else {
            (KeyPair::new_operator(), KeyPair::new_account(), "account")
        };
        if let Some(fields) = nats.as_object_mut() {
            fields.insert("type".to_owned(), kind.into());
        }
        let claims = json!({
            "iss": issuer.public_key(), "sub": subject.public_key(), "iat": time, "exp": time, "type": kind, "nats": nats
        });
        let text = encode(&claims, &issuer).unwrap();
        let body = parts(&text).unwrap()[1];
        let header = URL_SAFE_NO_PAD.encode(r#"{"typ":"JWT","alg":"ed25519"}"#);
        let signature = URL_SAFE_NO_PAD.encode(issuer.sign(body.as_bytes()).unwrap());

        decode_as_every_type(&text);
        decode_as_every_type(&format!("{header}.{body}.{signature}"));
    }
}
