use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::thread::{self, ThreadId};

use levee_protocol::api::ConsumerInfo;
use levee_router::outbound::TrafficCount;

use super::*;

#[derive(Default)]
struct Fixed {
    lets_clients_in: bool,
    base_path: String,
    /// Whether a request needed more than totals.
    has_listed: AtomicBool,
    /// The thread that listed the subscriptions.
    asked_by: Arc<OnceLock<ThreadId>>,
}

impl MonitoringSource for Fixed {
    fn server(&self) -> ServerFacts {
        ServerFacts {
            id: "NABC".to_owned(),
            name: "n1".to_owned(),
            config: Arc::new(Config { http_base_path: self.base_path.clone(), ..Config::levee_defaults() }),
            configured: Timestamp(1_700_000_030_000_000_000),
            listen: Listen { host: "127.0.0.1".to_owned(), port: 4222 },
            http: Some(Listen { host: "127.0.0.1".to_owned(), port: 8222 }),
            https: None,
            certificate_not_after: None,
            websocket: None,
            websocket_not_after: None,
            cluster: None,
            connect_urls: Vec::new(),
            websocket_urls: Vec::new(),
            start: Timestamp(1_700_000_000_000_000_000),
            now: Timestamp(1_700_000_061_000_000_000),
        }
    }

    fn traffic(&self) -> TrafficFacts {
        TrafficFacts { in_msgs: 7, total_connections: 2, ..TrafficFacts::default() }
    }

    fn account_traffic(&self) -> BTreeMap<AccountName, Totals> {
        let traffic = Totals {
            connections: 2,
            subscriptions: 2,
            received: TrafficCount { msgs: 2, bytes: 0 },
            sent: TrafficCount { msgs: 30, bytes: 0 },
            ..Totals::default()
        };
        BTreeMap::from([(AccountName::global(), traffic)])
    }

    fn closed_connections(&self) -> Vec<ConnectionFacts> {
        let mut closed = self.connections();
        for (connection, (cid, seconds)) in closed.iter_mut().zip([(3, 30), (4, 40)]) {
            connection.cid = cid;
            connection.last_activity = Timestamp(1_700_000_020_000_000_000);
            connection.stop =
                Some((Timestamp(connection.start.0 + seconds * 1_000_000_000), "Client Closed"));
        }
        closed
    }

    fn connections(&self) -> Vec<ConnectionFacts> {
        self.has_listed.store(true, Ordering::Relaxed);
        [(2, 10), (1, 20)]
            .map(|(cid, out_msgs)| ConnectionFacts {
                is_leaf: false,
                cid,
                ip: "127.0.0.1".to_owned(),
                port: 5000,
                start: Timestamp(1_700_000_000_000_000_000),
                last_activity: Timestamp(1_700_000_060_000_000_000),
                stop: None,
                stalls: 0,
                rtt: Some(Duration::from_micros(150)),
                pending_bytes: 0,
                in_msgs: 1,
                out_msgs,
                in_bytes: 2,
                out_bytes: 3,
                subscriptions: 1,
                name: String::new(),
                lang: "rust".to_owned(),
                version: "1".to_owned(),
                user: "ann".to_owned(),
                account: "$G".to_owned(),
                encryption: None,
                kind: if cid == 2 { ConnectionKind::WebSocket } else { ConnectionKind::Nats },
            })
            .to_vec()
    }

    fn routes(&self) -> Vec<RouteFacts> {
        Vec::new()
    }

    fn subscriptions(&self) -> Vec<SubscriptionView> {
        self.has_listed.store(true, Ordering::Relaxed);
        let _ = self.asked_by.set(thread::current().id());
        [("a.*", ""), ("b", "q")]
            .map(|(subject, queue)| SubscriptionView {
                account: AccountName::global(),
                subject: subject.to_owned(),
                queue: queue.to_owned(),
                sid: "1".to_owned(),
                msgs: 0,
                max: 0,
                cid: 1,
            })
            .to_vec()
    }

    fn jetstream(&self, detail: StreamDetail) -> Option<JetStreamFacts> {
        self.has_listed.fetch_or(detail > StreamDetail::Sums, Ordering::Relaxed);
        let report = json!({
            "name": "ORDERS",
            "config": { "storage": "file" },
            "mirror": { "name": "ORIGIN", "lag": 5 },
            "sources": [{ "name": "OTHER" }],
            "cluster": { "leader": "n1", "raft_group": "S-R3-16" },
            "consumer_detail": [{ "name": "c", "config": {}, "num_pending": 0 }],
        });
        let stream = StreamFacts {
            account: "$G".to_owned(),
            messages: 3,
            bytes: 90,
            consumer_count: 1,
            leading: true,
            detail: Some(levee_reports::decode(report).unwrap()),
            ..StreamFacts::default()
        };
        let meta = MetaFacts { leader: Some("other".to_owned()), size: 3, ..MetaFacts::default() };
        let calls = ApiCalls { total: 4, errors: 1 };
        Some(JetStreamFacts {
            storage: 90,
            api_total: 9,
            api_of_accounts: BTreeMap::from([(AccountName::global(), calls)]),
            meta: Some(meta),
            streams: vec![stream],
            ..JetStreamFacts::default()
        })
    }

    fn groups(&self) -> Vec<GroupFacts> {
        Vec::new()
    }

    fn queues(&self) -> Vec<QueueFacts> {
        [("idle", 0), ("busy", 2)]
            .map(|(name, pending)| QueueFacts { name: name.to_owned(), pending, in_progress: 0 })
            .to_vec()
    }

    fn accepts_clients(&self) -> bool {
        self.lets_clients_in
    }

    fn health(&self, query: &HealthQuery) -> Vec<HealthProblem> {
        if query.only_enabled {
            return Vec::new();
        }
        if let Some(stream) = &query.stream {
            return vec![HealthProblem::missing("STREAM", format!("no {stream}"))];
        }
        let error = "JetStream has not established contact with a meta leader".to_owned();
        vec![HealthProblem::new("JETSTREAM", error)]
    }

    fn metrics(&self, _varz: &Value) -> String {
        "levee_up 1\n".to_owned()
    }
}

async fn ask(path: &str) -> (u16, String, String) {
    ask_of(Fixed { lets_clients_in: true, ..Fixed::default() }, path).await
}

/// A request over a real socket: status line, headers, body.
async fn ask_of(source: Fixed, path: &str) -> (u16, String, String) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = levee_runtime::net::tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = serve(listener, None, Monitoring::new(Arc::new(source)), async {
        stopped.await.ok();
    });
    let client = async {
        let mut stream = levee_runtime::net::tcp::TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        drop(stop);
        answer
    };
    let (served, answer) = tokio::join!(server, client);
    served.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), head.to_ascii_lowercase(), body.to_owned())
}

async fn document(path: &str) -> Value {
    let (status, head, body) = ask(path).await;
    assert_eq!(status, 200, "{body}");
    assert!(
        head.contains("content-type: application/json") && head.contains("access-control-allow-origin: *")
    );
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn varz_has_the_field_names_of_nats_server_and_says_what_we_are() {
    let varz = document("/varz").await;

    assert_eq!(varz["server_id"], "NABC");
    assert_eq!(varz["version"], "2.15.1");
    assert_eq!(varz["levee"], levee_config::LEVEE_VERSION);
    assert_eq!(varz["uptime"], "1m1s");
    assert_ne!(varz["config_load_time"], varz["start"]);
    assert_eq!(varz["in_msgs"], 7);
    assert_eq!(varz["connections"], 2);
    assert_eq!(varz["ping_interval"], 120_000_000_000_u64);
    assert_eq!(varz["jetstream"]["stats"]["storage"], 90);
    assert_eq!(
        varz["jetstream"]["config"]["store_dir"],
        levee_config::JetStream::default().data_dir().to_str().unwrap()
    );
    assert_eq!(varz["http_req_stats"]["/varz"], 1);
    assert!(varz["mem"].as_u64().unwrap() > 0 && varz["cpu"].is_number());
    assert!(varz.get("go").is_none(), "no Go here");
}

#[test]
fn sums_are_shown_without_listing_what_they_are_of() {
    let source = Fixed::default();
    let account = Parameters::from(HashMap::from([("acc".to_owned(), "$G".to_owned())]));
    let accounts = Parameters::from(HashMap::from([("accounts".to_owned(), "true".to_owned())]));

    let varz = varz::document(&source, &process::Process::default(), BTreeMap::new());
    let accountz = accountz::document(&source, &account).unwrap();
    let jsz = jsz::document(&source, &accounts).unwrap();
    let subsz = subsz::document(&source, &Parameters::default()).unwrap();

    let account = accountz.account_detail.unwrap();
    assert_eq!((varz.connections, varz.subscriptions), (2, 2));
    assert_eq!((account.client_connections, account.subscriptions), (2, 2));
    assert_eq!((jsz.consumers, jsz.account_details.unwrap()[0].stats.storage), (1, 90));
    assert_eq!((subsz.num_subscriptions, subsz.total), (2, 0));
    assert!(!source.has_listed.load(Ordering::Relaxed));
}

#[tokio::test]
async fn subscriptions_are_listed_on_a_thread_of_their_own() {
    for path in ["/subsz?subs=1", "/connz?subs=1"] {
        let source = Fixed::default();
        let asked_by = Arc::clone(&source.asked_by);

        ask_of(source, path).await;

        // All other tasks are on this thread.
        assert!(asked_by.get().is_some_and(|by| *by != thread::current().id()), "{path}");
    }
}

#[tokio::test]
async fn connz_sorts_pages_and_shows_credentials_only_when_asked() {
    let plain = document("/connz").await;
    assert_eq!(plain["connections"][0]["cid"], 1);
    assert_eq!(plain["connections"][0]["rtt"], "150\u{b5}s");
    assert_eq!(plain["connections"][0]["idle"], "1s");
    assert_eq!(
        (&plain["connections"][0]["type"], &plain["connections"][1]["type"]),
        (&json!("nats"), &json!("websocket"))
    );
    assert!(plain["connections"][0].get("account").is_none());

    let page = document("/connz?sort=msgs_to&limit=1&offset=1&auth=true").await;
    assert_eq!(page["num_connections"], 1);
    assert_eq!(page["total"], 2);
    assert_eq!(page["connections"][0]["cid"], 2);
    assert_eq!(page["connections"][0]["authorized_user"], "ann");

    let subs = document("/connz?cid=1&subs=1").await;
    assert_eq!(subs["connections"][0]["subscriptions_list"], json!(["a.*", "b"]));
    let subs = document("/connz?cid=1&subs=detail").await;
    assert_eq!(subs["connections"][0]["subscriptions_list_detail"][1]["qgroup"], "q");
}

#[tokio::test]
async fn connz_shows_why_connections_ended() {
    let closed = document("/connz?state=closed&sort=reason").await;
    assert_eq!(closed["total"], 2);
    assert_eq!(closed["connections"][0]["reason"], "Client Closed");
    assert_eq!(closed["connections"][0]["uptime"], "30s");
    assert_eq!(closed["connections"][0]["idle"], "10s", "it has not been idle since it ended");

    assert_eq!(document("/connz?state=all").await["total"], 4);
    assert_eq!(document("/connz?cid=3").await["connections"][0]["cid"], 3);
    assert_eq!(ask("/connz?sort=stop").await.2, "sort by stop only valid on closed connections");
}

#[tokio::test]
async fn connz_shows_the_latest_ends_and_the_shortest_lives_first() {
    for (query, expected) in
        [("state=closed&sort=stop", &[4, 3][..]), ("state=all&sort=uptime", &[3, 4, 2, 1][..])]
    {
        let page = document(&format!("/connz?{query}")).await;
        let shown = page["connections"].as_array().unwrap().iter();
        let cids: Vec<u64> = shown.filter_map(|connection| connection["cid"].as_u64()).collect();
        assert_eq!(cids, expected, "{query}");
    }
}

#[tokio::test]
async fn bad_parameters_are_a_400_with_a_text() {
    for path in
        ["/connz?auth=maybe", "/connz?sort=color", "/connz?limit=x", "/subsz?test=a.*", "/jsz?config=2"]
    {
        let (status, _, body) = ask(path).await;
        assert_eq!(status, 400, "{path}");
        assert!(!body.is_empty());
    }
    assert_eq!(ask("/nothing").await.0, 404);
}

#[tokio::test]
async fn empty_parameters_and_non_positive_counts_are_ignored() {
    for query in
        ["cid=", "cid=0", "limit=", "limit=0", "limit=-1", "offset=-1", "acc=&user=&state=&sort=&subs="]
    {
        let page = document(&format!("/connz?{query}")).await;
        assert_eq!((&page["total"], &page["limit"]), (&json!(2), &json!(1024)), "{query}");
    }
    assert_eq!(document("/subsz?subs=1&test=&acc=&limit=-1").await["total"], 2);
    assert!(document("/accountz?acc=").await["accounts"].is_array());

    assert!(document("/jsz?acc=").await.get("account_details").is_none());
    for limit in ["", "0", "-1"] {
        let accounts = document(&format!("/jsz?accounts=1&limit={limit}")).await;
        assert_eq!(accounts["account_details"].as_array().map(Vec::len), Some(1), "{limit}");
    }
}

#[tokio::test]
async fn paths_with_repeated_slashes_lead_to_those_without() {
    for (path, location) in
        [("//varz", "/varz"), ("///jsz?acc=$G&streams=1", "/jsz?acc=$G&streams=1"), ("//", "/")]
    {
        let (status, head, _) = ask(path).await;
        assert_eq!(status, 307, "{path}");
        assert!(head.lines().any(|line| line == format!("location: {location}").to_lowercase()), "{head}");
    }
    assert_eq!(ask("/varz/").await.0, 404);
}

#[tokio::test]
async fn subsz_lists_and_tests_subjects() {
    assert_eq!(document("/subsz").await["num_subscriptions"], 2);
    assert_eq!(document("/subsz?test=a.x").await["total"], 0, "nothing is listed unasked");
    let matching = document("/subscriptionsz?test=a.x&subs=1").await;
    assert_eq!(matching["total"], 1);
    assert_eq!(matching["subscriptions_list"][0]["subject"], "a.*");
}

#[tokio::test]
async fn jsz_counts_and_details_on_request() {
    let plain = document("/jsz").await;
    assert_eq!(
        (&plain["streams"], &plain["messages"], &plain["consumers"]),
        (&json!(1), &json!(3), &json!(1))
    );
    assert!(plain.get("account_details").is_none());

    let detail = document("/jsz?consumers=true").await;
    let stream = &detail["account_details"][0]["stream_detail"][0];
    assert_eq!(stream["name"], "ORDERS");
    let without_config = ConsumerInfo { name: "c".to_owned(), config: None, ..ConsumerInfo::default() };
    assert_eq!(stream["consumer_detail"][0], json!(without_config));
    assert_eq!((&stream["mirror"]["lag"], &stream["sources"][0]["name"]), (&json!(5), &json!("OTHER")));
    assert!(stream.get("stream_raft_group").is_none());

    let grouped = document("/jsz?streams=true&raft=true").await;
    assert_eq!(grouped["account_details"][0]["stream_detail"][0]["stream_raft_group"], "S-R3-16");
}

#[tokio::test]
async fn healthz_is_a_503_with_the_first_problem_or_all() {
    assert_eq!(document("/healthz?js-enabled-only=true").await, json!({ "status": "ok" }));

    let (status, _, body) = ask("/healthz").await;
    assert_eq!(status, 503);
    assert!(body.contains("\"error\": \"JetStream has not established contact with a meta leader\""));
    let (_, _, body) = ask("/healthz?details=1").await;
    assert!(body.contains("\"type\": \"JETSTREAM\""));
}

#[tokio::test]
async fn healthz_is_a_500_while_clients_can_not_connect_whatever_is_asked() {
    for query in ["", "?js-enabled-only=true", "?js-server-only=true", "?details=true"] {
        let (status, _, body) = ask_of(Fixed::default(), &format!("/healthz{query}")).await;
        assert_eq!(status, 500, "{query}");
        assert!(body.contains("\"status\": \"error\""), "{body}");
    }
}

#[tokio::test]
async fn healthz_distinguishes_missing_from_unhealthy() {
    let (status, _, body) = ask("/healthz?account=A&stream=S").await;
    assert_eq!((status, body.contains("\"no S\"")), (404, true), "{body}");

    for (path, lacks) in
        [("stream=S", "account"), ("account=A&consumer=c", "stream"), ("consumer=c", "stream")]
    {
        let (status, _, body) = ask(&format!("/healthz?{path}")).await;
        assert_eq!(status, 400, "{path}");
        assert!(body.contains(&format!("\\\"{lacks}\\\" must not be empty")), "{body}");
    }
}

#[tokio::test]
async fn accounts_are_shown_with_their_own_counts() {
    let accounts = document("/accstatz").await;
    assert_eq!(accounts["account_statz"].as_array().map(Vec::len), Some(1), "$SYS has no clients");
    assert_eq!(accounts["account_statz"][0]["sent"]["msgs"], 30);
    assert_eq!(document("/accstatz?unused=1").await["account_statz"].as_array().map(Vec::len), Some(2));

    let streams = document("/jsz?acc=$G").await;
    assert_eq!(
        (&streams["api"]["total"], &streams["account_details"][0]["api"]["total"]),
        (&json!(9), &json!(4))
    );
}

#[tokio::test]
async fn what_is_not_there_is_shown_as_none() {
    assert_eq!(document("/leafz").await["leafs"], json!([]));
    assert_eq!(document("/gatewayz").await["outbound_gateways"], json!({}));
}

#[tokio::test]
async fn ipqueuesz_lists_empty_queues_only_on_request() {
    assert_eq!(document("/ipqueuesz").await, json!({ "busy": { "pending": 2 } }));
    assert_eq!(document("/ipqueuesz?all=1&queues=id").await, json!({ "idle": { "pending": 0 } }));
}

#[tokio::test]
async fn jsz_can_be_left_to_the_leader() {
    let (status, _, body) = ask("/jsz?leader-only=1").await;

    assert_eq!((status, body.as_str()), (400, "filtered response: not leader"));
}

#[tokio::test]
async fn the_index_metrics_and_callbacks_are_served() {
    assert!(ask("/").await.2.contains("<a href=\"/varz\">"));
    assert_eq!(ask("/metrics").await.2, "levee_up 1\n");
    assert!(ask("/routez?callback=show").await.2.starts_with("show({"));
    assert!(ask("/routez?callback=alert(1)//").await.2.starts_with('{'));
}

#[tokio::test]
async fn below_a_base_path_the_index_leads_to_what_is_there() {
    for base_path in ["/nats", "nats/"] {
        let ask_below =
            |path: &'static str| ask_of(Fixed { base_path: base_path.to_owned(), ..Fixed::default() }, path);

        assert!(ask_below("/nats").await.2.contains("<a href=\"/nats/varz\">"), "{base_path}");
        assert_eq!(ask_below("/nats/varz").await.0, 200, "{base_path}");
    }
}

#[test]
fn uptimes_leave_out_what_is_zero_at_the_front() {
    let check =
        |seconds: i64, text: &str| assert_eq!(uptime(Timestamp(0), Timestamp(seconds * 1_000_000_000)), text);
    check(0, "0s");
    check(1180, "19m40s");
    check(90_061, "1d1h1m1s");
    check(366 * 86400, "1y1d0h0m0s");
}
