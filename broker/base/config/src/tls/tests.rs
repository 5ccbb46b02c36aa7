use std::collections::HashMap;

use rcgen::generate_simple_self_signed;

use super::*;
use crate::Flags;
use crate::tests::Memory;

fn files(text: &str) -> Memory {
    let certify = || generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (own, other) = (certify(), certify());
    Memory(HashMap::from([
        ("c.conf", text.to_owned()),
        ("cert.pem", own.cert.pem()),
        ("key.pem", own.signing_key.serialize_pem()),
        ("other.pem", other.signing_key.serialize_pem()),
        ("ca.pem", own.cert.pem()),
    ]))
}

fn load(text: &str, arguments: &[&str]) -> Result<Config, String> {
    let arguments = arguments.iter().copied().chain(["-c", "c.conf"]).map(str::to_owned);
    let flags = Flags::parse(arguments).map_err(|error| error.to_string())?;
    Config::load(Config::default(), &flags, &files(text)).map_err(|error| error.to_string())
}

fn pair(cert_file: &str, key_file: &str) -> Pair {
    Pair { cert_file: cert_file.to_owned(), key_file: key_file.to_owned() }
}

const PAIR_TEXT: &str = "cert_file: cert.pem, key_file: key.pem";

#[test]
fn a_block_with_every_option_is_read() {
    let digest = "0123456789abcdef".repeat(4);
    let text = format!(
        r#"
        allow_non_tls: true, https_port: 8443
        tls {{
          {PAIR_TEXT}, ca_file: ca.pem, verify_and_map: true, timeout: 0.5, min_version: "1.3"
          cipher_suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA]
          curve_preferences: [X25519MLKEM768, CurveP384], pinned_certs: ["{}"], handshake_first: auto
          connection_rate_limit: 100
        }}
        "#,
        digest.to_uppercase()
    );

    let config = load(&text, &[]).unwrap();

    let expected = Tls {
        pairs: vec![pair("cert.pem", "key.pem")],
        ca_file: Some("ca.pem".to_owned()),
        verify: true,
        verify_if_given: false,
        verify_and_map: true,
        timeout: Duration::from_millis(500),
        handshake_first: HandshakeFirst::Within(Duration::from_millis(50)),
        is_at_least_1_3: true,
        cipher_suites: Some(vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()]),
        curves: Some(vec!["CurveP384".to_owned()]),
        pinned_certs: BTreeSet::from([digest]),
        connection_rate_limit: Some(100),
    };
    assert_eq!(config.tls, Some(expected));
    assert!(config.allow_non_tls);
    assert_eq!(config.https.unwrap().to_string(), "0.0.0.0:8443");
    assert_eq!(config.notes.len(), 2, "{:?}", config.notes);
}

#[test]
fn credentials_may_come_a_second_later_than_a_handshake_unless_a_time_is_given() {
    let auth_timeout = |text: &str| {
        let config = load(&format!("{text}\ntls {{ {PAIR_TEXT}, timeout: 4 }}"), &[]);
        config.unwrap().auth_timeout
    };

    assert_eq!(auth_timeout(""), Duration::from_secs(5));
    assert_eq!(auth_timeout("authorization { timeout: 0 }"), Duration::from_secs(5));
    assert_eq!(auth_timeout("authorization { timeout: 1 }"), Duration::from_secs(1));
}

#[test]
fn handshake_first_has_many_spellings() {
    let first = |value: &str| {
        let config = load(&format!("tls {{ {PAIR_TEXT}, handshake_first: {value} }}"), &[]);
        config.map(|config| config.tls.unwrap().handshake_first)
    };

    assert_eq!((first("true"), first("\"on\"")), (Ok(HandshakeFirst::Yes), Ok(HandshakeFirst::Yes)));
    assert_eq!((first("false"), first("off")), (Ok(HandshakeFirst::No), Ok(HandshakeFirst::No)));
    assert_eq!(first("300ms"), Ok(HandshakeFirst::Within(Duration::from_millis(300))));
    assert!(first("maybe").unwrap_err().contains("field \"handshake_first\"'s value \"maybe\" is invalid"));
}

#[test]
fn errors_have_a_position_and_a_remedy() {
    for (inner, expected) in [
        (
            "cert_file: none.pem, key_file: key.pem",
            "1:0: cert_file can not be read: open none.pem: no such file",
        ),
        ("cert_file: key.pem, key_file: key.pem", "1:0: cert_file key.pem has no certificate"),
        ("cert_file: cert.pem, key_file: cert.pem", "1:0: key_file cert.pem has no private key"),
        (
            "cert_file: cert.pem, key_file: other.pem",
            "1:0: key_file other.pem is not the key of cert_file cert.pem: name the two that were made together",
        ),
        ("", "1:0: there is no certificate: name one with `cert_file` and `key_file`"),
        ("cert_file: cert.pem", "1:0: missing 'key_file' in TLS configuration"),
        ("cert_file: cert.pem, key_file: key.pem, verify: true", "1:0: `verify` needs `ca_file`"),
        (
            "cert_file: cert.pem, key_file: key.pem, verify: true, ca_file: key.pem",
            "1:0: ca_file key.pem has no certificate",
        ),
        ("cipher_suites: [TLS_RSA_WITH_RC4_128_SHA]", "1:0: insecure cipher suites configured without"),
        ("cipher_suites: [NONE]", "1:22: unrecognized cipher NONE"),
        ("curve_preferences: [CurveP521]", "1:6: none of these curves is offered here"),
        ("min_version: \"1.1\"", "1:6: unsupported TLS version: TLS 1.1"),
        ("pinned_certs: [abc]", "1:21: 'pinned_certs' key abc does not look like"),
        ("cert_store: WindowsCurrentUser", "1:6: \"tls.cert_store\" is not supported yet"),
        ("nope: 1", "1:6: unknown field \"nope\""),
    ] {
        let refused = load(&format!("tls {{ {inner} }}"), &[]).unwrap_err();
        assert!(refused.starts_with(&format!("c.conf:{expected}")), "{inner}: {refused}");
    }
    assert!(load("https: 8443", &[]).unwrap_err().starts_with("TLS cert and key required for HTTPS"));
    let both = format!("http: 8222, https: 8443, tls {{ {PAIR_TEXT} }}");
    assert_eq!(
        load(&both, &[]).map(drop),
        Err("can't specify both HTTP (8222) and HTTPs (8443) ports".to_owned())
    );
}

#[test]
fn flags_replace_the_certificates_of_the_file_or_turn_tls_off() {
    let file = "tls { cert_file: none.pem, key_file: none.pem, timeout: 5 }";
    let flags = [
        "--tls",
        "--tlscert",
        "cert.pem",
        "--tlskey=key.pem",
        "--tlsverify",
        "--tlscacert",
        "ca.pem",
        "-ms",
        "1",
    ];

    let config = load(file, &flags).unwrap();

    let tls = config.tls.unwrap();
    assert_eq!((tls.pairs, tls.verify), (vec![pair("cert.pem", "key.pem")], true));
    assert_eq!((tls.ca_file.as_deref(), tls.timeout), (Some("ca.pem"), Duration::from_secs(5)));
    assert_eq!(config.https.unwrap().port, 1);
    assert_eq!(load(file, &["--tls=false"]).unwrap().tls, None);
    assert!(load(file, &["--tls"]).unwrap_err().contains("name it with --tlscert"));
}

#[test]
fn only_configured_algorithms_are_offered() {
    let tls = Tls {
        pairs: vec![pair("cert.pem", "key.pem")],
        cipher_suites: Some(Vec::new()),
        curves: Some(vec!["CurveP256".to_owned()]),
        ..Tls::default()
    };

    let keys = tls.keys(&tls.read(&files("")).unwrap()).unwrap();

    assert!(keys.not_after.is_some());
    let provider = keys.clients.crypto_provider();
    assert!(provider.cipher_suites.iter().all(|suite| suite.tls13().is_some()), "{provider:?}");
    assert_eq!((provider.cipher_suites.len(), provider.kx_groups.len()), (3, 1));
}
