use std::collections::HashMap;

use super::*;

/// In-memory files.
pub(super) struct Memory(pub(super) HashMap<&'static str, String>);

impl Source for Memory {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let text = self.0.get(path).ok_or_else(|| format!("open {path}: no such file or directory"))?;
        Ok(text.as_bytes().to_vec())
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

fn load(text: &str, arguments: &[&str]) -> Result<Config, String> {
    load_over(Config::default(), text, arguments)
}

pub(super) fn load_over(base: Config, text: &str, arguments: &[&str]) -> Result<Config, String> {
    let source = Memory(HashMap::from([("c.conf", text.to_owned())]));
    let mut arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
    if !text.is_empty() {
        arguments.extend(["-c".to_owned(), "c.conf".to_owned()]);
    }
    let flags = Flags::parse(arguments).map_err(|error| error.to_string())?;
    Config::load(base, &flags, &source).map_err(|error| error.to_string())
}

fn refuses(text: &str, expected: &str) {
    assert_eq!(load(text, &[]).map(drop), Err(expected.to_owned()), "{text}");
}

fn login(user: &str, password: &str) -> Authorization {
    Authorization::User(Login::unrestricted(user.into(), password.into()))
}

#[test]
fn without_a_file_and_flags_the_defaults_are_those_of_nats_server() {
    let config = load("", &[]).unwrap();

    assert_eq!(config, Config::default());
    assert_eq!(config.listen.to_string(), "0.0.0.0:4222");
    assert_eq!(config.jetstream, None);
    assert_eq!(config.max_payload, 1_048_576);
}

#[test]
fn a_file_with_every_option_of_this_release_is_read() {
    let config = load(
        r#"
        server_name: n1
        listen: "127.0.0.1:4333"
        http: localhost:8222
        jetstream { store_dir: "/data", max_mem: 1GB, max_file: "10G", domain: hub, unique_tag: "AZ:", sync_interval: always }
        cluster {
          name: C1
          listen: 127.0.0.1:6333
          routes: [nats://127.0.0.1:6333, "nats-route://[::1]:6334", other]
          no_advertise: true
        }
        authorization { user: a, password: "s3cret", timeout: 1.5 }
        max_payload: 2mb, max_connections: 100, max_pending: 8MB, max_subscriptions: 0
        ping_interval: "30s"; ping_max: 3; write_deadline: 5s
        debug: true; trace: false; logfile: /tmp/l; pid_file: /tmp/p; ports_file_dir: /tmp
        lame_duck_duration: "1m", lame_duck_grace_period: 5s
        server_tags: ["az:1", " Fast,SSD ", az:1]
        server_metadata { rack: "7" }
        "#,
        &[],
    )
    .unwrap();

    assert_eq!(config.server_name.as_deref(), Some("n1"));
    assert_eq!(config.listen.to_string(), "127.0.0.1:4333");
    assert_eq!(config.http.unwrap().to_string(), "localhost:8222");
    let jetstream = config.jetstream.unwrap();
    assert_eq!(jetstream.data_dir(), PathBuf::from("/data/jetstream"));
    assert_eq!(jetstream.max_memory, Some(1 << 30));
    assert_eq!(jetstream.max_storage, Some(10 << 30));
    assert_eq!(jetstream.domain.as_deref(), Some("hub"));
    assert_eq!(jetstream.unique_tag.as_deref(), Some("az:"));
    assert_eq!(jetstream.sync_interval, SyncInterval::Always);
    let cluster = config.cluster.unwrap();
    let routes: Vec<String> = cluster.routes.iter().map(ToString::to_string).collect();
    assert_eq!(routes, ["127.0.0.1:6333", "[::1]:6334", "other:6222"]);
    assert!(cluster.no_advertise);
    assert_eq!(config.authorization, login("a", "s3cret"));
    assert_eq!(config.auth_timeout, Duration::from_millis(1500));
    assert_eq!(config.max_payload, 2 << 20);
    assert_eq!(config.max_connections, Some(100));
    assert_eq!(config.max_subscriptions, None);
    assert_eq!(config.ping_interval, Duration::from_secs(30));
    assert_eq!(config.lame_duck_grace_period, Duration::from_secs(5));
    assert_eq!(config.server_tags, ["az:1", "fast,ssd"]);
    assert_eq!(config.server_metadata, [("rack".to_owned(), "7".to_owned())]);
    assert_eq!((config.warnings, config.notes), (Vec::new(), Vec::new()));
}

#[test]
fn unknown_options_are_errors_with_file_line_and_column_and_all_are_reported() {
    refuses("bogus: 1", "c.conf:1:0: unknown field \"bogus\"");
    refuses(
        "port: 1\n  nope {}\ncluster { what: 3 }",
        "c.conf:2:3: unknown field \"nope\"\nc.conf:3:11: unknown field \"what\"",
    );
    refuses("jetstream { x: 1 }", "c.conf:1:12: unknown field \"x\"");
}

#[test]
fn a_mistyped_key_gets_a_suggestion_from_its_own_block() {
    for (typed, meant) in [("max_fil", "max_file"), ("store-dir", "store_dir"), ("Domian", "domain")] {
        let expected = format!("c.conf:1:12: unknown field {typed:?}; did you mean {meant:?}?");
        refuses(&format!("jetstream {{ {typed}: 1 }}"), &expected);
    }
    refuses("jetstream { prot: 1 }", "c.conf:1:12: unknown field \"prot\"");
}

#[test]
fn a_key_that_is_only_a_variable_is_not_unknown() {
    assert_eq!(load("MY_PORT: 4333\nport: $MY_PORT", &[]).unwrap().listen.port, 4333);
}

#[test]
fn known_options_that_are_missing_here_are_refused_with_a_sentence() {
    refuses("tls { ocsp_peer: true }", "c.conf:1:6: \"tls.ocsp_peer\" is not supported yet");
    refuses(
        "authorization { auth_callout: {} }",
        "c.conf:1:16: auth_callout needs an `issuer` and `auth_users`",
    );
    refuses(
        "cluster { tls: {} }",
        "c.conf:1:10: cluster.tls needs `cert_file` and `key_file`; `levee certs` writes these files",
    );
    refuses("jetstream { tpm: {} }", "c.conf:1:12: \"jetstream.tpm\" is not supported yet");
    refuses(
        "authorization { users: [{ user: a, allowed_connection_types: [IN_PROCESS] }] }",
        "c.conf:1:35: \"users.allowed_connection_types\" is not supported yet",
    );
}

#[test]
fn options_have_all_the_names_that_nats_server_has_for_them() {
    let config = load(
        "jetstream { store: /data, enable: true }, accounts { A { jetstream { memory: 1M } } }, no_sublist_cache: on",
        &[],
    )
    .unwrap();

    assert_eq!(config.jetstream.unwrap().store_dir, Some("/data".into()));
    assert_eq!(config.accounts[0].jetstream.unwrap().max_memory, 1_000_000);
    assert!(config.notes[0].contains("no_sublist_cache changes nothing here"), "{:?}", config.notes);
    assert_eq!(load("jetstream { enable: false }", &[]).unwrap().jetstream, None);
    assert_eq!(load("storedir: /s", &["-js"]).unwrap().jetstream.unwrap().store_dir, Some("/s".into()));
    for key in ["account_resolver", "accounts_resolver"] {
        refuses(&format!("{key}: MEMORY"), "an account resolver needs an `operator`");
    }
    refuses(
        "accounts { A { trace_dest: traces } }",
        "c.conf:1:15: \"accounts.trace_dest\" is not supported yet",
    );
}

#[test]
fn options_that_charts_and_test_harnesses_set_are_accepted_with_a_note() {
    for (text, note) in [
        ("prof_port: 65432", "prof_port changes nothing here"),
        ("no_sys_acc: true", "no_sys_acc changes nothing here"),
        ("no_system: true", "no_system changes nothing here"),
        ("no_system_account: true", "no_system_account changes nothing here"),
        ("leaf { port: 7422, compression: s2_auto, remotes: [] }", "leaf links are not compressed"),
    ] {
        let config = load(text, &[]).unwrap();

        assert!(config.warnings.is_empty(), "{text}: `-t` must pass");
        assert!(matches!(&config.notes[..], [only] if only.contains(note)), "{text}: {:?}", config.notes);
    }
}

#[test]
fn faulty_leafnodes_are_refused() {
    refuses("leafnodes { remotes: [{ account: A }] }", "c.conf:1:12: a remote needs `url` or `urls`");
    refuses(
        "leafnodes { remotes: [{ url: hub, account: A }] }",
        "no local account \"A\" for remote leafnode",
    );
    refuses("leafnodes { remote: [] }", "c.conf:1:12: unknown field \"remote\"; did you mean \"remotes\"?");
}

#[test]
fn lines_may_end_with_lf_crlf_or_cr() {
    for end in ["\n", "\r\n", "\r"] {
        let text = "# comment\nport: 4333 // comment\nNOTE: (\ntext\n)\nserver_metadata { note: $NOTE }\n"
            .replace('\n', end);

        assert_eq!(load(&text, &[]).unwrap().listen.port, 4333, "{end:?}");
        refuses(&format!("{text}prot: 1"), "c.conf:7:1: unknown field \"prot\"; did you mean \"port\"?");
    }
}

#[test]
fn unsupported_options_are_accepted_if_disabled() {
    let config = load(
        r#"
        syslog: false, remote_syslog: "", prof_port: 0, no_system_account: false, proxy_protocol: false, mappings {}
        ping_max: 0, max_pending: 0, max_control_line: 0, max_payload: 0
        write_timeout: default, logfile_max_num: 0, log_size_limit: 0
        accounts { A { mappings: {}, exports: [], users: [
          { user: a, allowed_connection_types: [standard, WEBSOCKET] }, { user: b, connection_types: STANDARD }
        ] } }
        "#,
        &[],
    )
    .unwrap();

    let types = config.logins().map(|(login, _)| login.connection_types);
    let types: Vec<_> = types.map(|types| (types.standard, types.websocket, types.mqtt)).collect();
    assert_eq!(types, [(true, true, false), (true, false, false)]);
    assert_eq!(
        config,
        Config { accounts: config.accounts.clone(), file: config.file.clone(), ..Config::default() }
    );
}

#[test]
fn an_empty_text_is_none() {
    let config = load(
        r#"
        client_advertise: "", logfile: "", pid_file: "", ports_file_dir: "", server_name: "", host: ""
        system_account: "", no_auth_user: "", jetstream { store_dir: "", domain: "", unique_tag: "" }
        "#,
        &[],
    )
    .unwrap();
    let jetstream = Some(JetStream::default());
    assert_eq!(config, Config { jetstream, file: config.file.clone(), ..Config::default() });

    let config = load(r#"cluster { port: 6222, host: "", name: "", advertise: "" }"#, &[]).unwrap();
    let cluster = config.cluster.unwrap();
    assert_eq!(cluster.listen.to_string(), "0.0.0.0:6222");
    assert_eq!((cluster.name, cluster.advertise), (None, None));
}

#[test]
fn an_empty_flag_clears_the_setting_of_the_file() {
    let file = r#"
        client_advertise: a, logfile: a, pid_file: a, ports_file_dir: a, server_name: a, host: a
        cluster { port: 6222, routes: ["a:1"] }
    "#;
    let flags = ["--client_advertise=", "-l=", "-P=", "--ports_file_dir=", "-n=", "-a=", "--cluster="];

    let config = load(file, &flags).unwrap();

    assert_eq!(config, Config { file: config.file.clone(), ..Config::default() });
}

#[test]
fn streams_do_not_move_to_the_working_directory_for_an_empty_text() {
    for (text, flags) in [("store_dir: \"\"", &["-js"][..]), ("jetstream { store_dir: \"\" }", &["-sd="][..])]
    {
        let config = load_over(Config::levee_defaults(), text, flags).unwrap();
        assert_eq!(config.jetstream.unwrap().store_dir, None);
    }
}

#[test]
fn an_empty_name_or_secret_is_rejected() {
    refuses("authorization { token: \"\" }", "c.conf:1:16: token must not be empty");
    refuses("authorization { user: a, password: \"\" }", "c.conf:1:25: password must not be empty");
    refuses("accounts { A { users: [{ user: \"\" }] } }", "c.conf:1:25: user must not be empty");
    for flag in ["user", "pass", "auth"] {
        let refused = load("", &["--user", "a", &format!("--{flag}=")]);
        assert_eq!(refused.map(drop), Err(format!("--{flag} must not be empty")));
    }
}

#[test]
fn port_zero_is_no_monitoring_and_no_cluster() {
    for text in
        ["http: 0", "http: \"0.0.0.0:0\"", "http_port: 0", "cluster { listen: \"0.0.0.0:0\" }", "port: 0"]
    {
        let config = load(text, &[]).unwrap();
        assert_eq!(config, Config { file: config.file.clone(), ..Config::default() }, "{text}");
    }
    assert_eq!(load("http: 8222", &["-m", "0"]).unwrap().http, None);
    assert_eq!(load("http: \"127.0.0.1:-1\"", &[]).unwrap().http.unwrap().port, 0);
}

#[test]
fn a_time_of_zero_is_the_default() {
    let config = load("ping_interval: 0, write_deadline: \"0s\", authorization { timeout: 0 }", &[]).unwrap();

    let Config { ping_interval, write_deadline, auth_timeout, .. } = Config::default();
    assert_eq!(
        (config.ping_interval, config.write_deadline, config.auth_timeout),
        (ping_interval, write_deadline, auth_timeout)
    );
}

#[test]
fn a_file_without_options_is_a_warning() {
    let config = load("# only a comment", &[]).unwrap();

    assert_eq!(config.warnings, ["c.conf: config has no values or is empty"]);
}

#[test]
fn tracing_more_is_tracing() {
    for (key, notes) in [("trace_verbose", 1), ("trace_headers", 0)] {
        let config = load(&format!("{key}: true"), &[]).unwrap();
        assert!(config.log.trace && config.notes.len() == notes, "{:?}", config.notes);
        assert!(!load(&format!("{key}: false"), &[]).unwrap().log.trace);
    }
}

#[test]
fn trace_lines_show_no_more_of_a_message_than_they_are_to() {
    let message: &[u8] = b"NATS/1.0\r\nA: b\r\n\r\nbody";
    let check = |text: &str, flags: &[&str], expected: (&[u8], bool)| {
        let traced = load(text, flags).unwrap().log.traced;
        assert_eq!(traced.part(message, 18), Some(expected), "{text} {flags:?}");
    };

    check("trace: true", &[], (message, false));
    check("max_traced_msg_len: 22", &[], (message, false));
    check("max_traced_msg_len: 4", &[], (b"NATS", true));
    check("max_traced_msg_len: 0", &["--max_traced_msg_len", "4"], (b"NATS", true));
    check("trace_headers: true", &[], (b"NATS/1.0\r\nA: b", false));
    let headers_only = Traced { headers_only: true, bytes_max: None };
    assert_eq!(headers_only.part(b"body", 0), None);
}

#[test]
fn the_log_is_rotated_and_slow_clients_are_kept_if_asked_to() {
    let config = load("log_size_limit: 1MB, logfile_max_num: 5, write_timeout: retry", &[]).unwrap();

    assert_eq!((config.log.file_bytes_max, config.log.files_max), (Some(1 << 20), Some(5)));
    assert!(config.keeps_slow_clients);
    assert_eq!(load("", &["--log_size_limit", "9"]).unwrap().log.file_bytes_max, Some(9));
}

#[test]
fn options_that_change_nothing_are_accepted_with_a_note() {
    let config = load("disable_sublist_cache: true\ncluster { pool_size: 5 }", &[]).unwrap();

    assert_eq!(config.notes.len(), 2);
    assert!(config.notes[1].contains("cluster.pool_size changes nothing here"));
    let closed = load("max_closed_clients: 5", &[]).unwrap();
    assert!(closed.notes[0].contains("the last 10,000 closed connections"), "{:?}", closed.notes);
}

#[test]
fn a_whole_number_is_seconds_with_a_warning() {
    let config = load("ping_interval: 10", &[]).unwrap();

    assert_eq!(config.ping_interval, Duration::from_secs(10));
    assert_eq!(
        config.warnings,
        [
            "c.conf:1:0: invalid use of field \"ping_interval\": ping_interval should be converted to a duration"
        ]
    );
}

#[test]
fn a_missing_file_is_reported_without_a_position() {
    assert_eq!(
        load("", &["-c", "nope.conf"]).unwrap_err(),
        "nope.conf: can not read the configuration file: open nope.conf: no such file or directory"
    );
}

#[test]
fn a_size_is_accepted_wherever_its_meaning_is_clear() {
    let max_memory = |size: &str| {
        load(&format!("jetstream {{ max_mem: {size} }}"), &[])
            .map(|config| config.jetstream.unwrap().max_memory)
    };

    for size in ["2GB", "'2GB'", "'2 GiB'", "'2gb'", "'2G'", "2.0GB", "'2147483648'"] {
        assert_eq!(max_memory(size), Ok(Some(2 << 30)), "{size}");
    }
    for size in ["'1.5G'", "'2g'", "'15X'", "1.000MB", "'99999999999T'"] {
        assert!(max_memory(size).unwrap_err().contains("max_mem: expected a size such as"), "{size}");
    }
    assert_eq!(load("max_payload: '2MB'", &[]).unwrap().max_payload, 2 << 20);
}

#[test]
fn server_metadata_takes_numbers_as_they_are_written() {
    let config = load("N: 3\nserver_metadata { a: 007, b: 1.10, c: 4k, d: yes, e: $N }", &[]).unwrap();

    assert_eq!(
        Vec::from_iter(config.server_metadata.iter().map(|(_, value)| value.as_str())),
        ["007", "1.10", "4k", "yes", "3"]
    );
}

#[test]
fn a_key_in_the_wrong_block_is_refused_with_its_place() {
    refuses("console: off", "c.conf:1:0: console belongs in the levee block: write levee { console ... }");
    refuses(
        "tiering { x: 1 }",
        "c.conf:1:0: tiering belongs in the levee block: write levee { tiering ... }",
    );
    refuses(
        "levee { cluster {} }",
        "c.conf:1:8: cluster belongs at the top level: move it out of the levee block",
    );
}

#[test]
fn wrong_types_and_ranges_are_rejected_with_their_position() {
    refuses("port: abc", "c.conf:1:0: port must be an integer, but it is a string");
    refuses("port: 70000", "c.conf:1:0: port 70000 is not between 1 and 65535 (-1: any free)");
    refuses("listen: foo", "c.conf:1:0: could not parse address string \"foo\"");
    refuses(
        "server_name: 123",
        "c.conf:1:0: server_name must be a string, but it is an integer; write it in quotes",
    );
    refuses("max_payload: 10g", "c.conf:1:0: max_payload value is too big");
    refuses("max_payload: -1", "c.conf:1:0: max_payload must be at least 1");
    refuses(
        "ping_interval: \"abc\"",
        "c.conf:1:0: error parsing ping_interval: time: invalid duration \"abc\"; write one such as 90s, 12h or 2d",
    );
    refuses(
        "lame_duck_duration: 10s",
        "c.conf:1:0: invalid lame_duck_duration of 10s, minimum is 30 seconds",
    );
    refuses("jetstream: maybe", "c.conf:1:0: Expected 'enabled' or 'disabled' for string value, got 'maybe'");
    refuses("authorization { token: x, user: y }", "c.conf:1:0: Cannot have a user/pass and token");
    refuses(
        "cluster { routes: [\"nats://u:secret@h:x\"] }",
        "c.conf:1:19: error parsing route url [\"[REDACTED]@h:x\"]",
    );
    refuses(
        "cluster { authorization { token: x } }",
        "c.conf:1:26: Cluster authorization does not support tokens",
    );
    refuses(
        "cluster { authorization { user: a, permissions: { import: x } } }",
        "c.conf:1:35: \"cluster.authorization.permissions\" is not supported yet",
    );
    refuses("cluster { authorization { password: x } }", "c.conf:1:10: a password needs a user");
}

#[test]
fn nodes_have_users_and_passwords_for_each_other() {
    let text = r#"cluster {
        port: 6222
        authorization { user: node, password: "s3cret", timeout: 0.5 }
        routes: ["nats://other:s3cr%40t@b", "nats-route://a:1", "x:y@c:7"]
    }"#;
    let login = |user: &str, password: &str| Some(Login::unrestricted(user.into(), password.into()));

    let config = load(text, &[]).unwrap();
    assert!(!format!("{config:?}").contains("s3cr"));
    assert_eq!((config.warnings, config.notes), (Vec::new(), Vec::new()));
    let cluster = config.cluster.unwrap();
    assert_eq!(cluster.authorization, login("node", "s3cret"));
    assert_eq!(cluster.auth_timeout, Duration::from_millis(500));
    let routes: Vec<_> =
        cluster.routes.iter().map(|route| (route.to_string(), route.login.clone())).collect();
    let expected = [("b:6222", login("other", "s3cr@t")), ("a:1", None), ("c:7", login("x", "y"))];
    assert_eq!(routes, expected.map(|(address, login)| (address.to_owned(), login)));

    // Overriding the address keeps the required credentials.
    let asked = |flag: &str| load(text, &["--cluster", flag]).unwrap().cluster.unwrap().authorization;
    assert_eq!(asked("nats://127.0.0.1:6333"), login("node", "s3cret"));
    assert_eq!(asked("nats://flag:p@127.0.0.1:6333"), login("flag", "p"));
}

#[test]
fn options_that_do_not_fit_together_are_refused() {
    refuses("max_payload: 100MB", "max_payload (104857600) cannot be higher than max_pending (67108864)");
    refuses(
        "max_payload: 129MB, max_pending: 1GB",
        "max_payload (135266304) cannot be higher than 134217728, the most that servers exchange",
    );
    assert!(load("max_payload: 128MB, max_pending: 1GB", &[]).is_ok());
    refuses(
        "lame_duck_duration: 31s, lame_duck_grace_period: 40s",
        "lame duck grace period (40s) should be strictly lower than lame duck duration (31s)",
    );
    refuses("jetstream { domain: \"a.b\" }", "invalid domain name: may not contain ., * or >");
    refuses(
        "cluster { routes: [\"nats://a:1\"] }",
        "solicited routes require cluster capabilities, e.g. --cluster or cluster.listen",
    );
    let cluster = "jetstream: true, cluster { listen: 127.0.0.1:6222";
    for (rest, requires) in [
        ("}", "jetstream cluster requires `server_name` to be set"),
        ("}, server_name: a", "jetstream cluster requires `cluster.name` to be set"),
        (
            ", name: c }, server_name: a",
            "JetStream cluster requires configured routes: name the other servers in `cluster.routes`",
        ),
    ] {
        let expected = format!("{requires}; to run without streams, write `jetstream: disabled`");
        refuses(&format!("{cluster}{rest}"), &expected);
    }
    refuses("port: 8222, http: 8222", "clients and monitoring can not both listen on 0.0.0.0:8222");
}

#[test]
fn a_cluster_with_a_name_alone_is_none() {
    assert_eq!(load("cluster { name: x }", &[]).unwrap().cluster, None);
}

#[test]
fn flags_win_over_the_file_in_all_of_gos_spellings() {
    let file = "port: 1, server_name: file, debug: true, authorization { user: u, password: p }";
    for arguments in [
        &["-p", "4333", "-n", "flag"][..],
        &["--port", "4333", "--name", "flag"],
        &["-port=4333", "--server_name=flag"],
    ] {
        let config = load(file, arguments).unwrap();
        assert_eq!(config.listen.port, 4333);
        assert_eq!(config.server_name.as_deref(), Some("flag"));
    }
    let config = load(file, &["-D=false", "--pass", "q"]).unwrap();
    assert!(!config.log.debug);
    assert_eq!(config.authorization, login("u", "q"));
}

#[test]
fn all_flags_of_this_release_are_read() {
    let config = load(
        "",
        &[
            "-a",
            "127.0.0.1",
            "-p",
            "-1",
            "-m",
            "8333",
            "-l",
            "/l",
            "-P",
            "/p",
            "-js",
            "-sd",
            "/s",
            "-n",
            "x",
            "--auth",
            "t",
            "-DV",
            "--ports_file_dir",
            "/d",
            "--cluster_name",
            "C",
            "--cluster_listen",
            "nats://127.0.0.1:6333",
            "--routes",
            "nats://a:1, nats://b:2",
        ],
    )
    .unwrap();

    assert_eq!(config.listen, Listen { host: "127.0.0.1".into(), port: 0 });
    assert_eq!(config.http.unwrap().to_string(), "127.0.0.1:8333");
    assert_eq!(config.jetstream.unwrap().store_dir, Some("/s".into()));
    assert_eq!(config.authorization, Authorization::Token("t".into()));
    assert!(config.log.debug && config.log.trace);
    let cluster = config.cluster.unwrap();
    assert_eq!(cluster.listen.to_string(), "127.0.0.1:6333");
    assert_eq!(cluster.routes.len(), 2);
}

#[test]
fn a_store_directory_in_the_file_is_used_when_a_flag_turns_streams_on() {
    let config = load("store_dir: /s", &["-js"]).unwrap();

    assert_eq!(config.jetstream.unwrap().store_dir, Some("/s".into()));
    assert_eq!(load("store_dir: /s", &[]).unwrap().jetstream, None);
}

#[test]
fn levee_serve_enables_jetstream_by_default_only_without_a_file() {
    let store_dir = |text: &str, arguments: &[&str]| {
        let config = load_over(Config::levee_defaults(), text, arguments).unwrap();
        config.jetstream.map(|jetstream| jetstream.store_dir)
    };

    assert_eq!(store_dir("", &[]), Some(None));
    assert_eq!(store_dir("port: 4000", &[]), None);
    assert_eq!(store_dir("port: 4000", &["-js"]), Some(None));
    assert_eq!(store_dir("jetstream { max_mem: 1G }", &[]), Some(None));
    assert_eq!(store_dir("jetstream { store_dir: /x }", &[]), Some(Some("/x".into())));
    assert_eq!(store_dir("jetstream { store_dir: /x }", &["-sd", "/y"]), Some(Some("/y".into())));
    assert_eq!(store_dir("jetstream: disabled", &[]), None);
    assert_eq!(store_dir("", &["-js=false"]), None);
}

#[test]
fn wrong_flags_are_refused_in_gos_words() {
    let refuses = |arguments: &[&str], expected: &str| {
        assert_eq!(load("", arguments).map(drop), Err(expected.to_owned()));
    };

    refuses(&["-x"], "flag provided but not defined: -x");
    refuses(&["--port"], "flag needs an argument: -port");
    refuses(&["-p", "abc"], "invalid value \"abc\" for flag -p: parse error");
    refuses(&["stray"], "unrecognized command: \"stray\"");
    refuses(&["-js", "false"], "unrecognized command: \"false\"");
    refuses(&["--help_tls"], "flag -help_tls is not supported yet");
    refuses(&["-sl", "dance"], "unknown signal \"dance\"");
}

#[test]
fn signals_are_read_with_and_without_a_process() {
    let signal = |text: &str| Flags::parse(["-sl".to_owned(), text.to_owned()]).unwrap().signal.unwrap();

    assert_eq!(
        signal("ldm=/run/p.pid"),
        SignalTarget { signal: Signal::LameDuck, process: Some("/run/p.pid".into()) }
    );
    assert_eq!(signal("stop"), SignalTarget { signal: Signal::Stop, process: None });
}

#[test]
fn the_digest_is_that_of_the_meaning_and_the_one_nats_server_computes() {
    let digest = |text: &str| load(text, &[]).unwrap().file.unwrap().digest;

    assert_eq!(digest("port: 4"), "sha256:c20215432530556cf1fb2c4a2eb26e78e23b9c0daf9ae2032460d5e9cb7be2c7");
    assert_eq!(digest("{ port = 4 } # same"), digest("port: 4"));
    assert_eq!(digest("debug: on\nport: 4"), digest("port: 4, debug: true"));
}

#[test]
fn the_example_configurations_are_read() {
    struct Examples;
    impl Source for Examples {
        fn read(&self, path: &str) -> Result<Vec<u8>, String> {
            let path = format!("{}/../../../deploy/config/{path}", env!("CARGO_MANIFEST_DIR"));
            std::fs::read(&path).map_err(|error| format!("{path}: {error}"))
        }

        fn variable(&self, name: &str) -> Option<String> {
            match name {
                "NODE_NAME" => Some("n1".to_owned()),
                "NODE_HOST" => Some("10.0.0.1".to_owned()),
                "STORE_DIR" => Some("/var/lib/levee".to_owned()),
                _ => None,
            }
        }
    }
    let load = |path: &str| {
        let flags = Flags::parse(["-c".to_owned(), path.to_owned()]).unwrap();
        Config::load(Config::default(), &flags, &Examples).unwrap()
    };

    let single = load("single.conf");
    assert_eq!(single.listen.to_string(), "127.0.0.1:4222");
    assert!(single.jetstream.is_some() && single.warnings.is_empty() && single.notes.is_empty());

    let cluster = load("cluster.conf");
    assert_eq!(cluster.listen.to_string(), "10.0.0.1:4222");
    assert_eq!(cluster.http.unwrap().to_string(), "10.0.0.1:8222");
    assert_eq!(cluster.cluster.unwrap().routes.len(), 3);
    assert_eq!(cluster.lame_duck_duration, Duration::from_secs(60));
}

#[test]
fn batches_have_bounds_of_their_own() {
    let batches = |limits: &str| {
        let config = load(&format!("jetstream {{ limits {{ {limits} }} }}"), &[]);
        config.map(|config| config.jetstream.unwrap().batches)
    };
    let default = BatchLimits::DEFAULT;

    assert_eq!(batches(""), Ok(default));
    assert_eq!(batches("batch { max_msgs: 0 }"), Ok(default));
    let set = "batch { max_inflight_per_stream: 2, max_inflight_total: 3, max_msgs: 4, timeout: \"5s\" }";
    let expected = BatchLimits {
        atomic_per_stream_max: 2,
        fast_per_stream_max: 2,
        atomic_on_node_max: 3,
        fast_on_node_max: 3,
        messages_max: 4,
        idle_max: Duration::from_secs(5),
    };
    assert_eq!(batches(set), Ok(expected));
    for (text, expected) in [
        ("jetstream { limits: 5 }", "expected a block to define jetstream.limits"),
        ("jetstream { limits { batch { nope: 1 } } }", "unknown field \"nope\""),
    ] {
        let refused = load(text, &[]).unwrap_err();
        assert!(refused.contains(expected), "{refused}");
    }
}

#[test]
fn requests_have_bounds_from_the_configuration() {
    let text = "jetstream { limits { max_request_batch: 100, max_ack_pending: 7, duplicate_window: \"1m\", \
                default_max_consumers: -1 } }";
    let limits = load(text, &[]).unwrap().jetstream.unwrap().limits;

    assert_eq!((limits.max_request_batch, limits.max_ack_pending), (100, 7));
    assert_eq!(limits.default_max_consumers, -1);
    assert_eq!(limits.duplicate_window_max, levee_protocol::time::Nanos::from_secs(60));
}

#[test]
fn accounts_have_users_and_what_their_streams_may_use() {
    let config = load(
        r#"
        accounts {
          A {
            users [{ user: a, password: p }, { username: b }]
            jetstream { max_mem: 1M, max_store: "10G", max_streams: 3, max_bytes_required: true, cluster_traffic: owner }
          }
          B: { jetstream: enabled }
          OPS { users = [{ user: ops, pass: "$2a$04$hash" }] }
        }
        authorization { users: [{ user: g, password: q }] }
        system_account: OPS
        no_auth_user: g
        "#,
        &[],
    )
    .unwrap();

    let logins: Vec<_> =
        config.logins().map(|(login, account)| (login.user.as_str(), account.to_string())).collect();
    let expected = [("g", "$G"), ("a", "A"), ("b", "A"), ("ops", "OPS")];
    assert_eq!(logins, expected.map(|(user, account)| (user, account.to_owned())));
    let limits = config.accounts[0].jetstream.unwrap();
    assert_eq!((limits.max_memory, limits.max_storage, limits.max_streams), (1_000_000, 10 << 30, 3));
    assert_eq!((limits.max_consumers, limits.max_bytes_required), (-1, true));
    assert_eq!(config.accounts[1].jetstream, Some(levee_protocol::api::AccountLimits::default()));
    assert_eq!(config.accounts[2].jetstream, None);
    assert_eq!(config.system_account().as_str(), "OPS");
    assert!(!config.has_global_account_only());
    assert_eq!(config.notes.len(), 1, "{:?}", config.notes);

    let short = load("accounts: [A, B]", &[]).unwrap();
    assert_eq!(short.accounts.len(), 2);
    let operators_only = load("accounts { $SYS { users: [{ user: s, password: s }] } }", &[]).unwrap();
    assert!(operators_only.has_global_account_only());
}

#[test]
fn an_authorization_block_rejects_anonymous_clients_with_only_a_system_account() {
    let operators = "accounts { OPS { users: [{ user: o, password: o }] } }, system_account: OPS\n";
    let lets_in = |text: &str| load(text, &[]).unwrap().lets_strangers_in();

    assert!(lets_in(operators));
    assert!(!lets_in(&format!("{operators}authorization {{ timeout: 2 }}")));
    assert!(!lets_in(&format!("{operators}authorization {{ }}")));
}

#[test]
fn variables_may_be_defined_among_accounts() {
    let config = load("accounts { PASS: s3cret, A { users: [{ user: a, password: $PASS }] } }", &[]).unwrap();

    assert_eq!(config.accounts.len(), 1);
    assert_eq!(config.accounts[0].users, [Login::unrestricted("a".to_owned(), "s3cret".to_owned())]);
    refuses("accounts { PASS: s3cret }", "c.conf:1:11: Expected map entries for accounts");
}

#[test]
fn accounts_that_do_not_fit_together_are_refused() {
    let a = "accounts { A { users: [{ user: a, password: a }] } }\n";

    refuses(
        &format!("{a}authorization {{ user: x, password: y }}"),
        "Can not have a single user/pass and accounts",
    );
    refuses(&format!("{a}authorization {{ token: t }}"), "Can not have a token and accounts");
    refuses(&format!("{a}authorization {{ users: [{{ user: a }}] }}"), "Duplicate user \"a\" detected");
    refuses(
        &format!("{a}no_auth_user: z"),
        "no_auth_user: \"z\" not present as user or nkey in authorization block or account configuration",
    );
    refuses(&format!("{a}system_account: S"), "system_account \"S\" is not one of the accounts");
    refuses("accounts { $G { } }", "c.conf:1:11: \"$G\" is a Reserved Account");
    refuses("accounts: [A, A]", "c.conf:1:0: Duplicate Account Entry: A");
    refuses("accounts { A: 5 }", "c.conf:1:11: Expected map entries for accounts");
    refuses("accounts { A { users: [{ password: x }] } }", "c.conf:1:23: User entry requires a user");
    refuses(
        "accounts { A { users: 7 } }",
        "c.conf:1:15: Expected users field to be an array, got an integer",
    );
    refuses("accounts { A { jetstream { R1: {} } } }", "c.conf:1:27: unknown field \"R1\"");
    refuses(
        "accounts { S { jetstream: enabled } }, system_account: S",
        "system account \"S\" can not have JetStream: give it to another account",
    );
    refuses(
        "authorization { users: [{ user: a }], user: b }",
        "c.conf:1:0: Can not have a single user/pass and a users array",
    );
    // A variable may have a name that is an option, too.
    let config = load("authorization { PASS: secret, users: [{ user: a, password: $PASS }] }", &[]).unwrap();
    assert_eq!(
        config.authorization,
        Authorization::Users(vec![Login::unrestricted("a".into(), "secret".into())])
    );
}

/// A user's permissions, formatted.
fn granted(config: &Config, user: &str) -> Option<String> {
    let (login, _) = config.logins().find(|(login, _)| login.user == user).unwrap();
    let grant = login.permissions.as_ref()?;
    let list = |texts: Vec<String>| texts.join(",");
    let (publish, subscribe) = (&grant.publish, &grant.subscribe);
    Some(format!(
        "+{} -{} <{} !{} {}",
        list(publish.allow.iter().map(ToString::to_string).collect()),
        list(publish.deny.iter().map(ToString::to_string).collect()),
        list(subscribe.allow.iter().map(ToString::to_string).collect()),
        list(subscribe.deny.iter().map(ToString::to_string).collect()),
        grant.responses.map_or_else(|| "none".to_owned(), |some| format!("{}/{}", some.max, some.expires.0)),
    ))
}

#[test]
fn permissions_are_written_in_many_ways() {
    let config = load(
        r#"
        authorization {
          users [
            { user: one, permissions: { publish: a, subscribe: "b.> q" } }
            { user: lists, permission { pub: [a, "b.*"], sub: ["c", " d   q.* "] } }
            { user: both, authorization { import: { allow: a, deny: [b, c] }, export { deny: "d" } } }
            { user: answers, permissions { allow_responses: true } }
            { user: some, permissions { publish: [], publish_allow_responses { max_msgs: 5, ttl: "3s" } } }
            { user: many, permissions { allow_responses { max: -1, expires: "-1s" } } }
            { user: zero, permissions { allow_responses { max: 0, expires: 0s } } }
            { user: never, permissions { allow_responses: false } }
            { user: all, permissions: { } }
            { user: other }
          ]
          default_permissions { publish: "default" }
        }
        accounts {
          A { users: [{ user: a }, { user: b, permissions { sub: own } }], default_permissions { sub: "its" } }
          B { users: [{ user: c }] }
        }
        "#,
        &[],
    )
    .unwrap();

    for (user, expected) in [
        ("one", Some("+a - <b.> q ! none")),
        ("lists", Some("+a,b.* - <c,d q.* ! none")),
        ("both", Some("+a -b,c < !d none")),
        ("answers", Some("+ - < ! 1/120000000000")),
        ("some", Some("+ - < ! 5/3000000000")),
        ("many", Some("+ - < ! -1/-1000000000")),
        ("zero", Some("+ - < ! 1/120000000000")),
        ("never", Some("+ - < ! none")),
        ("all", Some("+ - < ! none")),
        ("other", Some("+default - < ! none")),
        ("a", Some("+ - <its ! none")),
        ("b", Some("+ - <own ! none")),
        ("c", None),
    ] {
        assert_eq!(granted(&config, user).as_deref(), expected, "{user}");
    }
    assert!(config.notes.is_empty() && config.warnings.is_empty());
}

#[test]
fn invalid_permissions_are_rejected_with_their_position() {
    let refuses_at = |permissions: &str, expected: &str| {
        refuses(&format!("authorization {{ users: [{{ user: a\npermissions: {permissions} }}] }}"), expected);
    };

    refuses_at(
        "5",
        "c.conf:2:1: permissions must be a block with publish and subscribe, but it is an integer",
    );
    refuses_at(
        "{ publish: 5 }",
        "c.conf:2:16: publish must be a subject or a list of subjects, but it is an integer",
    );
    refuses_at(
        "{ publish: [a, 5 ] }",
        "c.conf:2:29: a subject in permissions must be a string, but it is an integer",
    );
    refuses_at("{ pub: \"a..b\" }", "c.conf:2:16: subject \"a..b\" is not a valid subject");
    refuses_at("{ pub: [a,\n\"a q\" ] }", "c.conf:3:1: subject \"a q\" is not a valid subject");
    refuses_at("{ sub: \"a q r\" }", "c.conf:2:16: subject \"a q r\" is not a valid subject");
    refuses_at("{ sub: \" a\" }", "c.conf:2:16: subject \" a\" is not a valid subject");
    refuses_at("{ sub: \"\" }", "c.conf:2:16: subject \"\" is not a valid subject");
    refuses_at("{ sub: \"a.. q\" }", "c.conf:2:16: subject \"a..\" is not a valid subject");
    refuses_at("{ sub: { deny: \"a q..r\" } }", "c.conf:2:23: queue \"q..r\" is not a valid queue");
    refuses_at("{ pub: { alow: a } }", "c.conf:2:23: unknown field \"alow\"; did you mean \"allow\"?");
    refuses_at("{ pubb: a }", "c.conf:2:16: unknown field \"pubb\"; did you mean \"pub\"?");
    refuses_at(
        "{ allow_responses: 5 }",
        "c.conf:2:16: allow_responses must be true, false or a block with max and expires, but it is an integer",
    );
    refuses_at("{ allow_responses { max: x } }", "c.conf:2:34: max must be an integer, but it is a string");
    refuses_at(
        "{ allow_responses { expires: 5 } }",
        "c.conf:2:34: expires must be a string, but it is an integer; write it in quotes",
    );
    refuses_at(
        "{ allow_responses { expires: \"5x\" } }",
        "c.conf:2:34: error parsing expires: time: invalid duration \"5x\"; write one such as 90s, 12h or 2d",
    );
    refuses_at(
        "{ allow_responses { maxx: 5 } }",
        "c.conf:2:34: unknown field \"maxx\"; did you mean \"max\"?",
    );
    refuses(
        "accounts { A { default_permissions { pub: \"x..y\" } } }",
        "c.conf:1:37: subject \"x..y\" is not a valid subject",
    );
    refuses("accounts { A { permissions { pub: x } } }", "c.conf:1:15: unknown field \"permissions\"");
    refuses(
        "cluster { permissions { import: x } }",
        "c.conf:1:10: \"cluster.permissions\" is not supported yet",
    );
}

#[test]
fn accounts_limit_their_clients() {
    let text = "accounts { A { limits { max_conn: 5, max_subscriptions: 0, max_payload: 1k, max_leafs: 3 } }
        B { limits { max_connections: -1, max_subs: 7 } } }";
    let config = load(text, &[]).unwrap();

    let limits = |account: usize| {
        let limits = config.accounts[account].limits;
        (limits.max_connections, limits.max_subscriptions, limits.max_payload)
    };
    assert_eq!(limits(0), (Some(5), Some(0), Some(1000)));
    assert_eq!(limits(1), (None, Some(7), None));
    assert_eq!(config.accounts[0].limits.max_leafnodes, Some(3));
    refuses(
        "accounts { A { limits: 5 } }",
        "c.conf:1:15: expected a block to define accounts.limits, but it is an integer",
    );
    refuses(
        "accounts { A { limits { max_conns: 5 } } }",
        "c.conf:1:24: unknown field \"max_conns\"; did you mean \"max_conn\"?",
    );
    refuses(
        "accounts { A { limits { max_conn: \"5\" } } }",
        "c.conf:1:24: max_conn must be an integer, but it is a string",
    );
}

#[test]
fn a_websocket_block_with_every_option_is_read() {
    let config = load(
        r#"
        authorization { users: [{ user: web, password: w }] }
        ws {
          listen: "127.0.0.1:8443", no_tls: true, advertise: "ws.example.com", compression: true, same_origin: true
          allowed_origins: ["https://example.com", "http://localhost:3000"], handshake_timeout: "1s"
          authorization { timeout: 0.5 }, no_auth_user: web, headers { X-Served-By: n1 }, ping_interval: "20s"
          user_cookie: u, pass_cookie: p, token_cookie: t
        }
        "#,
        &[],
    )
    .unwrap();

    let expected = WebSocket {
        listen: Listen { host: "127.0.0.1".into(), port: 8443 },
        advertise: Some("ws.example.com".into()),
        tls: None,
        same_origin: true,
        allowed_origins: ["https://example.com", "http://localhost:3000"]
            .map(|origin| Origin::parse(origin).unwrap())
            .into(),
        handshake_timeout: Duration::from_secs(1),
        compression: true,
        authorization: Authorization::Open,
        auth_timeout: Some(Duration::from_millis(500)),
        no_auth_user: Some("web".into()),
        headers: vec![("X-Served-By".into(), "n1".into())],
        user_cookie: Some("u".into()),
        pass_cookie: Some("p".into()),
        token_cookie: Some("t".into()),
        jwt_cookie: None,
        ping_interval: Some(Duration::from_secs(20)),
    };
    assert_eq!(config.websocket, Some(expected));
    assert_eq!((config.warnings, config.notes), (Vec::new(), Vec::new()));

    let short = load("websocket { port: -1, no_tls: true, authorization { token: t } }", &[]).unwrap();
    let short = short.websocket.unwrap();
    assert_eq!(short.listen.to_string(), "0.0.0.0:0");
    assert_eq!(short.authorization, Authorization::Token("t".into()));
    assert_eq!(load("websocket { no_tls: true }", &[]).unwrap().websocket, None);
}

#[test]
fn an_invalid_websocket_block_is_rejected() {
    let check = |inner: &str, expected: &str| {
        let refused = load(&format!("websocket {{ port: 1, no_tls: true, {inner} }}"), &[]).unwrap_err();
        assert!(refused.contains(expected), "{inner}: {refused}");
    };

    check("jwt_cookie: j", "websocket.jwt_cookie needs an `operator`");
    check("nope: 1", "c.conf:1:35: unknown field \"nope\"");
    check("allowed_origins: [example.com]", "unable to parse allowed origin \"example.com\"");
    check("headers { Upgrade: x }", "websocket: invalid header \"Upgrade\" not allowed");
    check("headers { \"a b\": x }", "is not the name or the value of a header");
    check("authorization { password: p }", "a password needs a user");
    check("no_auth_user: nobody", "no_auth_user: \"nobody\" not present");
    let users = "authorization { token: t } }, authorization { users: [{ user: a, password: a }]";
    check(users, "not compatible with presence of users");
    refuses(
        "websocket { port: 1 }",
        "c.conf:1:0: websocket requires TLS configuration; write `no_tls: true` if a proxy encrypts, or TLS is not needed",
    );
}

#[test]
fn a_gateway_names_its_cluster_and_the_others() {
    let text = r#"cluster { port: 6222 }
        gateway { name: east, listen: "127.0.0.1:7222", authorization { user: gw, password: pw }, reject_unknown: true
          gateways: [{ name: east, url: "nats://e1:7222" }, { name: west, urls: ["gw://ann:p%40ss@w1", "[::1]:7000/"] }] }"#;

    let config = load(text, &[]).unwrap();

    assert_eq!(config.cluster.unwrap().name.as_deref(), Some("east"));
    let gateway = config.cluster_gateway.unwrap();
    assert_eq!((gateway.remotes().count(), gateway.rejects_unknown), (1, true));
    let urls = &gateway.remote("west").unwrap().urls;
    assert_eq!(urls.iter().map(ToString::to_string).collect::<Vec<_>>(), ["w1:7222", "[::1]:7000"]);
    assert_eq!(urls[0].login.as_ref().unwrap().password, "p@ss");
    for off in ["gateway {}", "gateway: false", "gateway { gateways: [] }"] {
        assert_eq!(load(off, &[]).unwrap().cluster_gateway, None, "{off}");
    }
}

#[test]
fn an_incomplete_or_contradictory_gateway_is_refused() {
    for (text, cause) in [
        ("gateway { port: 7222 }", "gateway has no name"),
        ("gateway { name: a }", "has no port specified"),
        ("gateway { name: \"a b\", port: 7222 }", "cannot contain spaces"),
        ("gateway { name: a, port: 4222 }", "needs a port of its own"),
        ("gateway { name: a, port: 7222 }\ncluster { name: b }", "cluster name conflicts"),
        ("gateway { name: a, port: 7222, gateways: [{ name: b }] }", "\"b\" has no URL"),
        (
            "gateway { name: a, port: 7222, gateways: [{ name: b, url: \"nats://u:secret@b:0\" }] }",
            "url \"b:0\"",
        ),
        ("gateway { name: a, port: 7222, authorization { token: t } }", "does not support tokens"),
    ] {
        let error = load(text, &[]).unwrap_err();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn account_hashes_are_replaced_and_unknown_functions_are_refused() {
    let text = r#"accounts {
      A { exports: [{ stream: "s.{{account-hash()}}.*" }], mappings { "m.*": "{{account-hash()}}.{{wildcard(1)}}" } }
      B { imports: [{ stream: { account: A, subject: "s.{{account-hash-import()}}.*" }, to: "{{account-hash()}}.$1" }] }
    }
    leafnodes { remotes: [{ url: "nats://127.0.0.1", deny_exports: "d.{{account-hash-leaf-remote()}}" }] }"#;
    let config = load(text, &[]).unwrap();

    let (a, b) = (&config.accounts[0].sharing, &config.accounts[1].sharing);
    assert_eq!(a.exports[0].subject.as_str(), "s.NUmM6cRx.*");
    assert_eq!(a.mappings[0].destinations().next().unwrap().subject, "NUmM6cRx.{{wildcard(1)}}");
    assert_eq!(b.imports[0].subjects.to_local(b"s.NUmM6cRx.x"), b"b2oh2L6w.x");
    for (at, _) in text.match_indices("{{account") {
        let mistyped = format!("{}{{{{acount{}", &text[..at], &text[at + "{{account".len()..]);
        let error = load(&mistyped, &[]).map(drop).unwrap_err();
        assert!(error.contains("function"), "{error}");
    }
}
