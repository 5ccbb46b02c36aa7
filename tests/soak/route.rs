//! How clients find a server, and retry.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::{Client, ConnectOptions};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use levee_tests::client::{api, api_ok, http_request};
use levee_tests::sites::Side;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::history::{Moment, Name};

/// An operation that fails for this long is a failure of the servers.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(90);
/// How long a client waits for a response before it tries again.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(5);
pub(crate) const NATS_PORT: u16 = 4222;
pub(crate) const GATEWAY_PORT: u16 = 8080;
pub(crate) const MQTT_PORT: u16 = 1883;
pub(crate) const KAFKA_PORT: u16 = 9092;

/// A client's view of the load balancer, which the operator controls.
#[derive(Clone)]
pub(crate) struct Route {
    balancer: Arc<Mutex<Balancer>>,
    began: Instant,
    choice: Choice,
}

pub(crate) struct Balancer {
    /// The members of each site, whether or not they are up.
    pub(crate) servers: [Vec<IpAddr>; 2],
    pub(crate) active: Side,
    /// The operator has stopped the application.
    pub(crate) is_closed: bool,
    /// Whether the other site refuses what only the active one may serve.
    pub(crate) has_fallback: bool,
    /// Whether the topic exists.
    pub(crate) has_kafka: bool,
    /// How many partitions the growing stream is meant to have. None until it exists.
    pub(crate) visit_partitions: usize,
}

#[derive(Clone, Copy)]
enum Choice {
    Active,
    Either,
    Only(Side),
}

impl Route {
    /// A route to the active site.
    pub(crate) fn new() -> Self {
        let balancer = Balancer {
            servers: Default::default(),
            active: Side::East,
            is_closed: false,
            has_fallback: false,
            has_kafka: false,
            visit_partitions: 0,
        };
        Self { balancer: Arc::new(Mutex::new(balancer)), began: Instant::now(), choice: Choice::Active }
    }

    /// A client that fails in the active site tries the other, so both get requests at every step of a failover.
    pub(crate) fn with_fallback(&self) -> Self {
        Self { choice: Choice::Either, ..self.clone() }
    }

    pub(crate) fn to(&self, side: Side) -> Self {
        Self { choice: Choice::Only(side), ..self.clone() }
    }

    pub(crate) fn balancer(&self) -> MutexGuard<'_, Balancer> {
        self.balancer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn active(&self) -> Side {
        self.balancer().active
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn moment(&self, site: Side) -> Moment {
        Moment { site, at: self.now() }
    }

    pub(crate) fn any_server(&self, side: Side, port: u16) -> SocketAddr {
        let servers = &self.balancer().servers[side as usize];
        (servers[rand::random_range(0..servers.len())], port).into()
    }

    /// Repeats an idempotent operation until it succeeds, for at most [`STALL_MAX`].
    pub(crate) async fn retry<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut(Side) -> Result<T>,
    ) -> Result<(Moment, T)> {
        let (mut began, mut failures, mut errors) = (Instant::now(), 0, [String::new(), String::new()]);
        while began.elapsed() < STALL_MAX {
            match self.side(failures) {
                None => began = Instant::now(),
                Some(side) => match timeout(ATTEMPT, attempt(side)).await.context("no response").flatten() {
                    Ok(value) => return Ok((self.moment(side), value)),
                    Err(error) => errors[side as usize] = format!("{error:#}"),
                },
            }
            failures += 1;
            sleep(Duration::from_millis(30) * failures.min(25)).await;
        }
        bail!("{what} failed for {STALL_MAX:?}\n  in east: {}\n  in west: {}", errors[0], errors[1])
    }

    fn side(&self, failures: u32) -> Option<Side> {
        let Balancer { active, is_closed, has_fallback, .. } = *self.balancer();
        match self.choice {
            Choice::Only(side) => Some(side),
            Choice::Either if is_closed => None,
            Choice::Either if has_fallback && failures % 2 == 1 => Some(active.other()),
            Choice::Either | Choice::Active => Some(active),
        }
    }

    /// Repeats a request to the gateway until its status is 2xx, and returns the body.
    pub(crate) async fn http(
        &self,
        account: &str,
        target: &str,
        headers: &str,
        body: &str,
    ) -> Result<(Moment, String)> {
        let headers =
            format!("Authorization: Basic {}\r\n{headers}", STANDARD.encode(format!("{account}:{account}")));
        let attempt = async |side| {
            let (status, body) =
                http_request(self.any_server(side, GATEWAY_PORT), target, &headers, body).await?;
            ensure!(status / 100 == 2, "{status} {body}");
            Ok(body)
        };
        self.retry(target, attempt).await
    }

    pub(crate) async fn connect(&self, side: Side, account: &str) -> Result<Client> {
        connect_to(self.any_server(side, NATS_PORT), account).await
    }
}

/// The connection ends with its server. One that came back would send requests that were given up long ago.
pub(crate) async fn connect_to(server: SocketAddr, account: &str) -> Result<Client> {
    let options = ConnectOptions::with_user_and_password(account.to_owned(), account.to_owned());
    Ok(options.ignore_discovered_servers().max_reconnects(1).connect(server.to_string()).await?)
}

/// The NATS connections of one client. Each is kept until a request fails on it.
pub(crate) struct Session {
    route: Route,
    clients: BTreeMap<(usize, &'static str), Client>,
}

impl Session {
    pub(crate) fn new(route: &Route) -> Self {
        Self { route: route.clone(), clients: BTreeMap::new() }
    }

    pub(crate) async fn attempt<T>(
        &mut self,
        side: Side,
        account: &'static str,
        work: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = match self.clients.remove(&(side as usize, account)) {
            Some(client) => client,
            None => self.route.connect(side, account).await?,
        };
        let value = timeout(ATTEMPT, work(&client)).await.context("no response")??;
        self.clients.insert((side as usize, account), client);
        Ok(value)
    }

    pub(crate) async fn retry<T>(
        &mut self,
        account: &'static str,
        what: &str,
        work: impl AsyncFn(&Client) -> Result<T>,
    ) -> Result<(Moment, T)> {
        let route = self.route.clone();
        route.retry(what, async |side| self.attempt(side, account, &work).await).await
    }

    /// Repeats an idempotent API request until it succeeds.
    pub(crate) async fn request(
        &mut self,
        account: &'static str,
        endpoint: &str,
        body: &Value,
    ) -> Result<Value> {
        Ok(self.retry(account, endpoint, async |client| api_ok(client, endpoint, body).await).await?.1)
    }

    /// Repeats the deletion of a stream or a consumer until it is gone.
    pub(crate) async fn delete(&mut self, account: &'static str, endpoint: &str) -> Result<()> {
        let delete = async |client: &Client| {
            let response = api(client, endpoint, &Value::Null).await?;
            ensure!(response["success"] == true || response["error"]["code"] == 404, "{response}");
            Ok(())
        };
        self.retry(account, endpoint, delete).await.map(drop)
    }

    /// Returns the info of a stream once it meets a condition.
    pub(crate) async fn wait_for(&mut self, name: Name, condition: impl Fn(&Value) -> bool) -> Result<Value> {
        let poll = async |client: &Client| {
            let info = api_ok(client, &format!("STREAM.INFO.{}", name.stream), &Value::Null).await?;
            ensure!(info["cluster"]["leader"].is_string() && condition(&info), "{info}");
            Ok(info)
        };
        Ok(self.retry(name.account, &format!("waiting for {name}"), poll).await?.1)
    }

    pub(crate) async fn update(&mut self, name: Name, change: impl FnOnce(&mut Value)) -> Result<()> {
        let mut config = self.wait_for(name, |_| true).await?["config"].take();
        change(&mut config);
        self.request(name.account, &format!("STREAM.UPDATE.{}", name.stream), &config).await.map(drop)
    }
}
