use std::collections::HashMap;

use levee_protocol::ids::AccountName;

use crate::tests::Memory;
use crate::{Config, Flags};

const TLS: &str = "tls { cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem }";

fn load(text: &str) -> Result<Config, String> {
    let own = rcgen::generate_simple_self_signed(["east".to_owned()]).unwrap();
    let source = Memory(HashMap::from([
        ("c.conf", text.to_owned()),
        ("cert.pem", own.cert.pem()),
        ("key.pem", own.signing_key.serialize_pem()),
    ]));
    let flags = Flags::parse(vec!["-c".to_owned(), "c.conf".to_owned()]).unwrap();
    Config::load(Config::default(), &flags, &source).map_err(|error| error.to_string())
}

fn with_links(links: &str) -> Result<Config, String> {
    load(&format!("jetstream {{ domain: east }}\naccounts {{ SHOP {{}} }}\nlevee {{ links {{ {links} }} }}"))
}

fn with_remotes(remotes: &str) -> Result<Config, String> {
    with_links(&format!("{TLS}, remotes: [{remotes}]"))
}

#[track_caller]
fn check_refused(loaded: Result<Config, String>, expected: &str) {
    let error = loaded.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn the_console_has_three_modes() {
    let mode = |value: &str| load(&format!("levee {{ {value} }}")).map(|config| config.levee.console.name());

    assert_eq!(mode(""), Ok("read_only"));
    assert_eq!(mode("console: off"), Ok("off"));
    assert_eq!(mode("console: 'off'"), Ok("off"));
    assert_eq!(mode("console: read_write"), Ok("read_write"));
    check_refused(load("levee { console: on }"), "levee.console must be off, read_only or read_write");
}

#[test]
fn the_scrub_has_a_schedule_unless_its_interval_is_zero() {
    let scrub = |text: &str| load(&format!("levee {{ scrub {{ {text} }} }}"));
    let (default, off) = (scrub("").unwrap(), scrub("interval: \"0\", rate: 2MB").unwrap());

    assert!(default.levee.scrub.interval.is_some());
    assert_eq!((off.levee.scrub.interval, off.levee.scrub.rate), (None, 2 << 20));
    assert_eq!(default.may_become(&off), Ok(()));
    check_refused(scrub("interval: \"5ms\""), "at least 1s");
    check_refused(scrub("rate: 0"), "at least 1MB");
    check_refused(scrub("rate: -1"), "at least 1MB");
    check_refused(scrub("speed: 1"), "speed");
}

#[test]
fn tiering_needs_a_url_and_consistent_credentials_and_hides_them() {
    let with = |text: &str| load(&format!("jetstream {{}}\nlevee {{ tiering {{ {text} }} }}"));
    let s3 = |text: &str| with(&format!("url: \"s3://b/p\", {text}"));
    let keyed = s3("access_key_id: id, secret_access_key: hunter2, cache_size: 32MB").unwrap();

    assert_eq!(keyed.levee.tiering.as_ref().unwrap().cache_bytes, 32 << 20);
    let refusal = keyed.may_become(&s3("region: other").unwrap()).unwrap_err().to_string();
    assert!(refusal.contains("levee.tiering") && !refusal.contains("hunter2"), "{refusal}");
    check_refused(with(""), "needs a url");
    check_refused(with("url: \"gs://b\""), "s3://bucket/prefix");
    check_refused(with("url: \"file:///t\", region: r"), "settings for S3");
    check_refused(s3("access_key_id: id"), "needs both");
    check_refused(s3("access_key_id: id, secret_access_key: s, instance_credentials: true"), "has both");
    check_refused(s3("endpoint: \"localhost:9000\""), "http:// or https://");
    check_refused(s3("cache_size: 1MB"), "at least 16MB");
    check_refused(with("url: \"s3://b\", grace_period: \"1ms\""), "between 500ms and 720h");
    check_refused(load("levee { tiering { url: \"s3://b\" } }"), "needs JetStream");
}

#[test]
fn the_age_of_an_old_backup_reloads_and_is_not_zero() {
    let with = |age: &str| load(&format!("levee {{ backup_max_age: \"{age}\" }}"));

    assert_eq!(with("26h").unwrap().changes(&with("30s").unwrap()), ["levee.backup_max_age = 30s"]);
    check_refused(with("0s"), "levee.backup_max_age must be at least 1s");
}

#[test]
fn the_caps_on_metrics_reload_and_are_not_negative() {
    let with = |text: &str| load(&format!("levee {{ metrics {{ {text} }} }}"));
    let (default, off) = (with("").unwrap(), with("max_consumers: 0").unwrap());

    assert_eq!(default.may_become(&off), Ok(()));
    assert_eq!(default.changes(&off), ["levee.metrics.max_consumers = 0"]);
    check_refused(with("max_streams: -1"), "levee.metrics.max_streams must not be negative");
    check_refused(with("max_series: 1"), "max_series");
}

#[test]
fn leaders_are_balanced_unless_that_is_turned_off() {
    let (on, off) = (load("levee {}").unwrap(), load("levee { balance_leaders: false }").unwrap());

    assert!(on.levee.balance_leaders && !off.levee.balance_leaders);
    assert_eq!(on.may_become(&off), Ok(()));
    assert_eq!(on.changes(&off), ["levee.balance_leaders = false"]);
}

#[test]
fn the_failure_timeout_has_limits_and_does_not_reload() {
    let with = |timeout: &str| load(&format!("levee {{ failure_timeout: \"{timeout}\" }}"));
    let (default, stretched) = (load("levee {}").unwrap(), with("2s").unwrap());

    assert_eq!([&default, &stretched].map(|config| config.levee.failure_timeout.as_millis()), [400, 2000]);
    assert!(default.may_become(&stretched).is_err());
    check_refused(with("199ms"), "between 200ms and 10s");
    check_refused(with("11s"), "between 200ms and 10s");
    check_refused(with("soon"), "error parsing failure_timeout");
}

#[test]
fn remotes_are_read_with_their_defaults() {
    let config = with_remotes(
        r#"{ site: west, urls: ["quic://w1:1", "quic://[::1]", "quic://w1:1/"], accounts: [SHOP], max_bandwidth: 100MB }
           { site: north, tls_name: "N.example.com" }"#,
    );

    let links = config.unwrap().levee.links.unwrap();
    let [west, north] = links.remotes.as_slice() else { panic!("{links:?}") };
    assert_eq!(links.listen, None);
    assert_eq!(west.urls.iter().map(ToString::to_string).collect::<Vec<_>>(), ["w1:1", "[::1]:7722"]);
    assert_eq!((west.tls_name.as_str(), west.max_bandwidth), ("west", Some(100 << 20)));
    assert_eq!(west.accounts, [AccountName::parse("SHOP").unwrap()].into());
    assert_eq!((north.tls_name.as_str(), north.max_bandwidth), ("n.example.com", None));
    assert_eq!(north.accounts, [AccountName::global()].into());
}

#[test]
fn mistakes_are_refused_with_their_cause() {
    check_refused(load("levee { link {} }"), "unknown field \"link\"");
    check_refused(load(&format!("levee {{ links {{ {TLS} }} }}")), "needs JetStream with a domain");
    check_refused(with_links("listen: 7722"), "levee.links needs `tls");
    check_refused(with_links("tls { cert_file: cert.pem, key_file: key.pem }"), "missing 'ca_file'");
    check_refused(with_links(&TLS.replace("key.pem", "gone.pem")), "key_file can not be read: open gone.pem");
    check_refused(with_remotes("{ urls: [] }"), "a remote needs `site`");
    check_refused(with_remotes("{ site: west, uri: x }"), "unknown field \"uri\"");
    check_refused(with_remotes("{ site: east }"), "\"east\" is this site");
    check_refused(with_remotes("{ site: west }, { site: west }"), "site \"west\" is listed twice");
    check_refused(with_remotes("{ site: west }, { site: b, tls_name: west }"), "the same certificate name");
    check_refused(with_remotes("{ site: \"a.b\" }"), "invalid site name");
    check_refused(with_remotes("{ site: \"a/b\" }"), "set `tls_name`");
    check_refused(with_remotes("{ site: west, accounts: [BANK] }"), "the account \"BANK\", which is not in");
    check_refused(with_remotes("{ site: west, max_bandwidth: 100 }"), "bytes per second");
    for url in
        ["w1:7722", "nats://w1", "quic://", "quic://w1:0", "quic://w1:70000", "quic://u@w1", "quic://w1/x"]
    {
        check_refused(with_remotes(&format!("{{ site: west, urls: [{url:?}] }}")), "invalid link URL");
    }
}

#[test]
fn remotes_can_be_reloaded_and_the_listener_can_not() {
    let old = with_remotes("").unwrap();
    let (more, listening) = (with_remotes("{ site: west }"), with_links(&format!("{TLS}, listen: 7722")));

    assert_eq!(old.may_become(more.as_ref().unwrap()), Ok(()));
    assert_eq!(old.changes(&more.unwrap()), ["levee.links"]);
    let refusal = old.may_become(&listening.unwrap()).unwrap_err().to_string();
    assert_eq!(refusal, "config reload not supported for levee.links.listen: old=, new=0.0.0.0:7722");
}

#[test]
fn telemetry_options_are_validated() {
    let otel = |text: &str| load(&format!("levee {{ opentelemetry {{ {text} }} }}"));

    let loaded = otel("endpoint: \"https://collector:4317\", sample_ratio: 0.5").unwrap();
    assert_eq!(loaded.levee.opentelemetry.unwrap().sample_threshold, 1 << 63);
    check_refused(otel(""), "needs an endpoint");
    check_refused(otel("endpoint: \"http://collector:4318/v1/traces\""), "OTLP/gRPC");
    check_refused(otel("endpoint: \"http://collector\", sample_ratio: 5"), "between 0 and 1");
    check_refused(load("levee { log_format: xml }"), "text or json");
}

#[test]
fn the_limits_of_the_catch_up_log_have_minimums_and_need_a_restart() {
    let with = |option: &str| load(&format!("levee {{ catch_up_log_{option} }}"));
    let (sized, aged) = (with("size: 64MB").unwrap(), with("age: 2h").unwrap());

    assert_eq!((sized.levee.catch_up_log_bytes, aged.levee.catch_up_log_age.as_secs()), (64 << 20, 7200));
    let default = load("levee {}").unwrap();
    assert!(default.may_become(&sized).is_err() && default.may_become(&aged).is_err());
    check_refused(with("size: 1MB"), "levee.catch_up_log_size must be at least 16MB");
    check_refused(with("age: \"500ms\""), "levee.catch_up_log_age must be at least 1s");
}

#[test]
fn the_snapshot_rate_has_a_minimum_and_reloads() {
    let with = |rate: &str| load(&format!("levee {{ catch_up_snapshot_rate: {rate} }}"));
    let (default, slow) = (load("levee {}").unwrap(), with("2MB").unwrap());

    assert!(default.may_become(&slow).is_ok());
    assert_eq!(default.changes(&slow), ["levee.catch_up_snapshot_rate = 2097152"]);
    check_refused(
        with("1KB"),
        "levee.catch_up_snapshot_rate is in bytes per second and must be at least 1MB",
    );
}

#[test]
fn the_cache_size_is_bounded_and_needs_a_restart() {
    let with = |size: &str| load(&format!("levee {{ cache_size: {size} }}"));

    assert_eq!(with("32MB").unwrap().levee.cache_bytes, 32 << 20);
    assert!(with("32MB").unwrap().may_become(&with("64MB").unwrap()).is_err());
    for size in ["32", "-1", "2TB"] {
        check_refused(with(size), "levee.cache_size must be between 16MB and 1TB");
    }
}

#[test]
fn finalizing_is_postponed_by_a_time_or_turned_off() {
    let with =
        |value: &str| load(&format!("jetstream {{ store_dir: /d }}, levee {{ auto_finalize: {value} }}"));

    assert_eq!(with("\"24h\"").unwrap().levee.auto_finalize, load("").unwrap().levee.auto_finalize);
    assert_eq!(with("\"off\"").unwrap().levee.auto_finalize, None);
    assert_eq!(with("\"72h\"").unwrap().changes(&with("off").unwrap()), ["levee.auto_finalize = off"]);
    check_refused(with("0s"), "levee.auto_finalize must be a time of at least 1s, such as \"24h\", or off");
    check_refused(load("jetstream: off, levee { auto_finalize: off }"), "has no effect without JetStream");
}
