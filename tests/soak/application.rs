//! The application's streams, consumers, buses and triggers, and what each promises. A seed deals them to the two accounts.

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::checker::{Feed, Mechanism, Retention, Rule};
use crate::history::Name;
use crate::route::{Route, Session};

/// The accounts that fail over. Both have `ORDERS` and `AUDIT`, so that a mix-up of accounts shows.
pub(crate) const ACCOUNTS: [&str; 2] = ["SHOP", "PLANT"];
/// The account of the streams that stay in east.
pub(crate) const LOCAL: &str = "LOCAL";
pub(crate) const TOPIC: Name = Name { account: ACCOUNTS[1], stream: "CLICKS" };
pub(crate) const PARTITIONS: [Name; 2] =
    [Name { stream: "CLICKS~0", ..TOPIC }, Name { stream: "CLICKS~1", ..TOPIC }];
pub(crate) const TOPIC_SUBJECT: &str = "clicks";
/// A partitioned stream that grows, with a consumer that spans its partitions.
pub(crate) const VISITS: Name = Name { account: ACCOUNTS[0], stream: "VISITS" };
/// The partitions that it may get, each with a subject that it stores at every count that includes it.
pub(crate) const VISIT_PARTITIONS: [(&str, &str); 8] = [
    ("VISITS~0", "visits.248"),
    ("VISITS~1", "visits.12"),
    ("VISITS~2", "visits.493"),
    ("VISITS~3", "visits.1823"),
    ("VISITS~4", "visits.44"),
    ("VISITS~5", "visits.692"),
    ("VISITS~6", "visits.239"),
    ("VISITS~7", "visits.1210"),
];
pub(crate) const WORKER: &str = "worker";
pub(crate) const WEBHOOK_SECRET: &str = "secret-of-the-trigger";
/// More than a stream gets in one round, so that the checker sees each message before the limit removes it.
pub(crate) const MESSAGES_MAX: u64 = 250;
const PARTITIONS_KEY: &str = "levee.partitions";
const SECOND_NS: u64 = 1_000_000_000;
/// Longer than a client retries.
const DUPLICATE_WINDOW_NS: u64 = 300 * SECOND_NS;

#[derive(Clone)]
pub(crate) struct Application {
    pub(crate) rules: Vec<Rule>,
    /// The configurations of the streams that the application creates itself.
    configs: Vec<(Name, Value)>,
}

impl Application {
    pub(crate) fn new(random: &mut StdRng) -> Self {
        let mut this = Self { rules: Vec::new(), configs: Vec::new() };
        for account in ACCOUNTS {
            this.add_orders(account);
        }
        let [jobs, events, ledger, keys, objects, hits, timers, bus, mqtt] =
            std::array::from_fn(|_| ACCOUNTS[random.random_range(0..ACCOUNTS.len())]);
        this.add_jobs(jobs);
        let storage = if random.random_bool(0.7) { "memory" } else { "file" };
        let config = json!({ "subjects": ["events.>"], "retention": "interest", "storage": storage });
        consume(this.add(events, "EVENTS", Retention::Queue, config), WORKER).is_in_memory =
            storage == "memory";
        let config = json!({ "subjects": ["ledger.>"], "allow_atomic": true, "metadata": tiered() });
        this.add(ledger, "LEDGER", Retention::Limits, config);
        let history = random.random_range(1..=3);
        let config = json!({
            "subjects": ["$KV.settings.>"], "max_msgs_per_subject": history, "discard": "new", "allow_direct": true,
            "allow_rollup_hdrs": true, "deny_delete": true,
        });
        this.add(keys, "KV_settings", Retention::PerSubject(history), config);
        let config = json!({
            "subjects": ["$O.files.C.>", "$O.files.M.>"], "discard": "new", "allow_direct": true, "allow_rollup_hdrs": true,
            "compression": "s2",
        });
        this.add(objects, "OBJ_files", Retention::Objects, config);
        this.add(
            hits,
            "HITS",
            Retention::Counter,
            json!({ "subjects": ["hits"], "allow_msg_counter": true }),
        );
        let config = json!({ "subjects": ["timers.>"], "allow_msg_schedules": true });
        feed(
            this.add(timers, "TIMERS", Retention::Schedules, config),
            Mechanism::Schedule,
            "TIMERS",
            "timers.fired",
        );

        consume(this.expect(bus, "BUS_shop", Retention::Limits), "trigger:shop:billing");
        feed(
            this.expect(bus, "DEAD_shop", Retention::Limits),
            Mechanism::DeadLetter,
            "BUS_shop",
            "dead.shop.billing",
        );
        this.expect(bus, "BUS_derived", Retention::Limits);
        this.expect(mqtt, "$MQTT_messages", Retention::Queue).is_consumed = true;
        this.expect(mqtt, "$MQTT_sessions", Retention::Internal);
        this.expect(mqtt, "$MQTT_retained", Retention::Internal);
        this
    }

    fn add_orders(&mut self, account: &'static str) {
        let config = json!({ "subjects": ["audit.>"], "compression": "s2" });
        feed(self.add(account, "AUDIT", Retention::Limits, config), Mechanism::Republish, "ORDERS", "audit.");
        let config =
            json!({ "subjects": ["orders.>"], "republish": { "src": "orders.>", "dest": "audit.>" } });
        consume(self.add(account, "ORDERS", Retention::Limits, config), WORKER);
    }

    fn add_jobs(&mut self, account: &'static str) {
        let config = json!({ "subjects": ["failed"] });
        feed(self.add(account, "DEAD", Retention::Limits, config), Mechanism::DeadLetter, "JOBS", "failed");
        let config = json!({ "subjects": ["jobs.>"], "retention": "workqueue" });
        consume(self.add(account, "JOBS", Retention::Queue, config), WORKER);
        let config = json!({ "sources": [{ "name": "JOBS" }, { "name": "ORDERS" }], "metadata": tiered() });
        let archive = self.add(account, "ARCHIVE", Retention::Limits, config);
        feed(archive, Mechanism::Source, "JOBS", "jobs.");
        feed(archive, Mechanism::Source, "ORDERS", "orders.");
    }

    fn add(
        &mut self,
        account: &'static str,
        stream: &'static str,
        retention: Retention,
        mut config: Value,
    ) -> &mut Rule {
        config["name"] = stream.into();
        config["num_replicas"] = 3.into();
        self.configs.push((Name { account, stream }, config));
        self.expect(account, stream, retention)
    }

    /// Adds a rule alone, for a stream that the server creates.
    fn expect(&mut self, account: &'static str, stream: &'static str, retention: Retention) -> &mut Rule {
        let grows = matches!(retention, Retention::Limits | Retention::Counter | Retention::Schedules);
        let at = self.rules.len();
        self.rules.push(Rule {
            max_msgs: grows.then_some(MESSAGES_MAX),
            ..Rule::new(Name { account, stream }, retention)
        });
        &mut self.rules[at]
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = Name> {
        self.rules.iter().map(|rule| rule.name)
    }

    /// Finds the account of a stream.
    pub(crate) fn name(&self, stream: &str) -> Name {
        self.streams().find(|name| name.stream == stream).expect("a stream of the application")
    }

    /// Creates everything in the active site. Nothing is ever created in the other.
    pub(crate) async fn deploy(&self, route: &Route, webhook: &str) -> Result<()> {
        let mut session = Session::new(route);
        for (name, config) in &self.configs {
            session.request(name.account, &format!("STREAM.CREATE.{}", name.stream), config).await?;
        }
        for rule in self.rules.iter().filter(|rule| rule.consumers == [WORKER]) {
            create_worker(&mut session, rule.name).await?;
        }
        self.put(route, "shop", json!({ "replicas": 3 })).await?;
        self.put(route, "derived", json!({ "replicas": 3 })).await?;
        // A trigger that holds its events keeps a poison event until valid ones follow it, so a round that ends with one would
        // never settle.
        let mut delivery = patient_delivery();
        delivery["onOutage"] = "deadLetter".into();
        let trigger = json!({ "sink": webhook, "auth": { "bearer": WEBHOOK_SECRET }, "delivery": delivery });
        self.put(route, "shop/triggers/billing", trigger).await?;
        crate::load::subscribe(route, self.name("$MQTT_messages")).await?;
        for rule in self.rules.iter().filter(|rule| rule.retention != Retention::Internal) {
            let limit = |config: &mut Value| {
                config["duplicate_window"] = DUPLICATE_WINDOW_NS.into();
                config["max_msgs"] = rule.max_msgs.map_or_else(|| json!(-1), Value::from);
            };
            session.update(rule.name, limit).await?;
        }
        // The queue keeps jobs for the source only once the source has its consumer.
        session.wait_for(self.name("JOBS"), |info| info["state"]["consumer_count"] == 2).await.map(drop)
    }

    /// Turns on compression and unconfirmed republishing, and adds triggers and the topic, while the clients work. Call it between
    /// two rounds.
    pub(crate) async fn extend(&mut self, route: &Route) -> Result<()> {
        for stream in ["LEDGER", "JOBS", "KV_settings"] {
            let compress = |config: &mut Value| config["metadata"]["levee.compression"] = "zstd".into();
            Session::new(route).update(self.name(stream), compress).await?;
        }
        // The other account keeps the default, in which a PubAck needs its copy.
        let relax = |config: &mut Value| config["metadata"]["levee.republish"] = "unconfirmed".into();
        Session::new(route).update(Name { account: ACCOUNTS[0], stream: "ORDERS" }, relax).await?;
        // Both derived events keep the id of their cause.
        for (kind, subject) in [("invoice", "bus.derived.invoice"), ("receipt", "bus.derived.receipt")] {
            let transform = format!(".type = {kind:?}");
            let trigger =
                json!({ "sink": "bus:derived", "transform": transform, "delivery": patient_delivery() });
            self.put(route, &format!("shop/triggers/{kind}"), trigger).await?;
            for rule in self.rules.iter_mut().filter(|rule| rule.name.stream == "BUS_derived") {
                feed(rule, Mechanism::Trigger, "BUS_shop", subject);
            }
        }
        for rule in self.rules.iter_mut().filter(|rule| rule.name.stream == "BUS_shop") {
            rule.consumers.extend(["trigger:shop:invoice", "trigger:shop:receipt"]);
        }
        self.add_topic(route).await
    }

    async fn add_topic(&mut self, route: &Route) -> Result<()> {
        let mut metadata = tiered();
        metadata[PARTITIONS_KEY] = PARTITIONS.len().to_string().into();
        let config = json!({
            "name": TOPIC.stream, "subjects": [TOPIC_SUBJECT], "num_replicas": 3, "max_msgs": MESSAGES_MAX,
            "compression": "s2", "metadata": metadata,
        });
        Session::new(route)
            .request(TOPIC.account, &format!("STREAM.CREATE.{}", TOPIC.stream), &config)
            .await?;
        for Name { account, stream } in PARTITIONS {
            self.expect(account, stream, Retention::Limits).is_consumed = true;
        }
        self.expect(TOPIC.account, "$KAFKA_groups", Retention::Internal);
        crate::load::find_coordinator(route).await
    }

    /// Creates [`VISITS`] with two partitions.
    pub(crate) async fn add_visits(&mut self, route: &Route) -> Result<()> {
        let config = json!({
            "name": VISITS.stream, "subjects": ["visits.*"], "num_replicas": 3, "max_msgs": MESSAGES_MAX,
            "duplicate_window": DUPLICATE_WINDOW_NS, "metadata": { PARTITIONS_KEY: "2" },
        });
        let mut session = Session::new(route);
        session.request(VISITS.account, &format!("STREAM.CREATE.{}", VISITS.stream), &config).await?;
        create_worker(&mut session, VISITS).await?;
        self.expect_visits(route, 2);
        Ok(())
    }

    /// Adds a partition to [`VISITS`] in the active site, unless it has them all.
    pub(crate) async fn grow_visits(&mut self, route: &Route) -> Result<()> {
        let count = route.balancer().visit_partitions;
        self.expect_visits(route, VISIT_PARTITIONS.len().min(count + 1));
        deploy_visits(route).await
    }

    fn expect_visits(&mut self, route: &Route, count: usize) {
        let before = std::mem::replace(&mut route.balancer().visit_partitions, count);
        for &(stream, _) in &VISIT_PARTITIONS[before..count] {
            consume(self.expect(VISITS.account, stream, Retention::Limits), WORKER);
        }
    }

    async fn put(&self, route: &Route, resource: &str, body: Value) -> Result<()> {
        let (account, target) = (self.name("BUS_shop").account, format!("PUT /v1/buses/{resource}"));
        route.http(account, &target, "Content-Type: application/json\r\n", &body.to_string()).await.map(drop)
    }
}

/// The number of partitions that [`VISITS`] has in the active site, and its configuration.
pub(crate) async fn describe_visits(route: &Route) -> Result<(usize, Value)> {
    let endpoint = format!("STREAM.INFO.{}", VISITS.stream);
    let config = Session::new(route).request(VISITS.account, &endpoint, &Value::Null).await?["config"].take();
    Ok((config["metadata"][PARTITIONS_KEY].as_str().unwrap_or_default().parse()?, config))
}

/// Gives [`VISITS`] the count that the application expects. A promotion or a restore may have undone a growth.
pub(crate) async fn deploy_visits(route: &Route) -> Result<()> {
    let wanted = route.balancer().visit_partitions;
    let (count, mut config) = describe_visits(route).await?;
    if count != wanted {
        config["metadata"][PARTITIONS_KEY] = wanted.to_string().into();
        Session::new(route)
            .request(VISITS.account, &format!("STREAM.UPDATE.{}", VISITS.stream), &config)
            .await?;
    }
    Ok(())
}

async fn create_worker(session: &mut Session, Name { account, stream }: Name) -> Result<()> {
    let mut config = json!({ "durable_name": WORKER, "ack_policy": "explicit", "ack_wait": 3 * SECOND_NS });
    if stream == "JOBS" {
        config["metadata"] = json!({ "levee.dead_letter": "failed" });
    }
    let consumer = json!({ "stream_name": stream, "config": config });
    session.request(account, &format!("CONSUMER.CREATE.{stream}.{WORKER}"), &consumer).await.map(drop)
}

fn consume<'a>(rule: &'a mut Rule, consumer: &'static str) -> &'a mut Rule {
    rule.is_consumed = true;
    rule.consumers.push(consumer);
    rule
}

fn feed(rule: &mut Rule, by: Mechanism, stream: &'static str, subject: &'static str) {
    rule.feeds.push(Feed { by, from: Name { stream, ..rule.name }, subject });
}

fn tiered() -> Value {
    json!({ "levee.local_retention": "4s" })
}

/// No fault lasts long enough to use up these retries.
fn patient_delivery() -> Value {
    json!({ "retry": 100, "backoffPolicy": "linear", "backoffDelay": "200ms" })
}
