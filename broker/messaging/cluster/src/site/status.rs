//! The state of the links for operators, and the periodic task that measures it and shares it with cluster peers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use levee_protocol::api::site::LinkStatus;
use levee_protocol::time::Nanos;
use levee_runtime::clock;
use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use tokio::time::Instant;

use super::bandwidth::{self, UNLIMITED_DEMAND};
use super::relay::{Advert, SiteAdvert};
use super::remote::Remote;
use super::{Links, Service};
use crate::calls::Call;
use crate::rpc::{Json, Rpc};

const UP: &str = "levee_link_up";
const CONNECTIONS: &str = "levee_link_connections";
const RTT: &str = "levee_link_rtt_seconds";
const SENT: &str = "levee_link_sent_bytes_total";
const RECEIVED: &str = "levee_link_received_bytes_total";
pub(super) const REFUSED: &str = "levee_link_refused_total";
pub(super) const RECONNECTS: &str = "levee_link_reconnects_total";

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Rates are averages over this many intervals.
const RATE_INTERVALS: usize = 8;
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

impl Links {
    /// This server's view of each remote. A site that it reaches through a cluster peer is connected, with no connections.
    #[must_use]
    pub fn status(&self) -> Vec<LinkStatus> {
        self.all_remotes().iter().map(|remote| self.status_of(remote)).collect()
    }

    /// The views of the reachable servers of this cluster, merged.
    pub async fn cluster_status(&self) -> Vec<LinkStatus> {
        let mut merged = self.status();
        let peers = self.relay.jetstream_peers().into_iter();
        let calls = peers.map(|node| self.peers.call(node, LinkStatusRpc, (), PEER_TIMEOUT));
        for Json(response) in join_all(calls).await.into_iter().flatten() {
            for other in response {
                match merged.iter_mut().find(|status| status.site == other.site) {
                    Some(status) => merge(status, &other),
                    None => merged.push(other),
                }
            }
        }
        merged.sort_by(|a, b| a.site.cmp(&b.site));
        merged
    }

    /// The shortest round trip that this server's connections to a site have seen; zero if it has none.
    #[must_use]
    pub fn distance(&self, site: &str) -> Nanos {
        let Some(remote) = self.remotes.read().get(site).cloned() else { return Nanos::ZERO };
        let connections = remote.connections();
        let rtt = connections.iter().map(|connection| connection.quic.min_rtt()).min().unwrap_or_default();
        Nanos(i64::try_from(rtt.as_nanos()).unwrap_or(i64::MAX))
    }

    fn status_of(&self, remote: &Remote) -> LinkStatus {
        let connections = remote.connections();
        let connected = Service::ALL.into_iter().all(|service| {
            connections.iter().any(|connection| connection.service == service)
                || self.relay.route(&remote.site, service, None).is_some()
        });
        let rtt = connections.iter().map(|connection| connection.quic.rtt()).min().unwrap_or_default();
        let (send_rate, receive_rate) = remote.meter.lock().rates(RATE_INTERVALS);
        LinkStatus {
            site: remote.site.clone(),
            connected,
            connections: connections.len() as u64,
            rtt: Nanos(i64::try_from(rtt.as_nanos()).unwrap_or(i64::MAX)),
            sent_bytes: remote.traffic.sent.load(Ordering::Relaxed),
            received_bytes: remote.traffic.received.load(Ordering::Relaxed),
            send_rate,
            receive_rate,
            error: if connected { String::new() } else { remote.last_error() },
        }
    }
}

fn merge(status: &mut LinkStatus, other: &LinkStatus) {
    if other.connections > 0 && (status.connections == 0 || other.rtt < status.rtt) {
        status.rtt = other.rtt;
    }
    status.connected |= other.connected;
    status.connections += other.connections;
    status.sent_bytes += other.sent_bytes;
    status.received_bytes += other.received_bytes;
    status.send_rate += other.send_rate;
    status.receive_rate += other.receive_rate;
    if status.connected {
        status.error.clear();
    }
}

/// Recent readings of a remote's byte counters.
#[derive(Debug, Default)]
pub(super) struct Meter {
    samples: VecDeque<Sample>,
    /// The bytes per second that this server asks of the site's bandwidth limit.
    demand: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    sent: u64,
    received: u64,
}

impl Meter {
    /// Bytes per second sent and received over the last `intervals`.
    fn rates(&self, intervals: usize) -> (u64, u64) {
        let first = self.samples.get(self.samples.len().saturating_sub(intervals + 1));
        let Some((first, last)) = first.zip(self.samples.back()) else { return (0, 0) };
        let seconds = (last.at - first.at).max(SAMPLE_INTERVAL).as_secs_f64();
        let rate = |bytes: u64| (bytes as f64 / seconds) as u64;
        (rate(last.sent - first.sent), rate(last.received - first.received))
    }
}

/// Fetches a peer's view of each remote.
struct LinkStatusRpc;

impl Rpc for LinkStatusRpc {
    const CALL: Call = Call::LinkStatus;
    type Request = ();
    type Response = Json<Vec<LinkStatus>>;
}

pub(super) fn answer_peers(links: &Arc<Links>) {
    let weak = Arc::downgrade(links);
    links.peers.on_call(LinkStatusRpc, move |_, ()| {
        std::future::ready(Json(weak.upgrade().map(|links| links.status()).unwrap_or_default()))
    });
}

/// Samples the links at intervals, and publishes their state then and whenever a connection opens or closes.
pub(super) async fn maintain(links: &Links) {
    let mut next = clock::monotonic();
    loop {
        let is_due = tokio::time::timeout_at(next, links.changed.notified()).await.is_err();
        let remotes = links.all_remotes();
        if is_due {
            let now = clock::monotonic();
            next = now + SAMPLE_INTERVAL;
            links.relay.expire_peers();
            remotes.iter().for_each(|remote| sample(links, remote, now));
        }
        // Under the lock, so that a reload cannot clear the gauges of a removed site in between.
        links.remotes.read().values().for_each(|remote| publish_gauges(&links.status_of(remote)));
        let advert: Advert = remotes.iter().map(|remote| (remote.site.clone(), advert(remote))).collect();
        links.relay.advertise(&advert);
    }
}

fn sample(links: &Links, remote: &Remote, now: Instant) {
    remote.connections().iter().for_each(|connection| connection.sample(now));
    let (site, traffic) = (&remote.site, &remote.traffic);
    let limit = remote.max_bandwidth();
    traffic.pacer.set_rate(limit.map(|limit| bandwidth::share(limit, links.relay.demands(site))));
    let has_delayed = traffic.pacer.take_has_delayed(now);
    let (sent, received) = (traffic.sent.load(Ordering::Relaxed), traffic.received.load(Ordering::Relaxed));

    let mut meter = remote.meter.lock();
    let before = meter.samples.back().map_or((0, 0), |last| (last.sent, last.received));
    counter!(SENT, "site" => site.clone()).increment(sent - before.0);
    counter!(RECEIVED, "site" => site.clone()).increment(received - before.1);
    counter!(RECONNECTS, "site" => site.clone()).increment(0);
    meter.samples.push_back(Sample { at: now, sent, received });
    if meter.samples.len() > RATE_INTERVALS + 1 {
        meter.samples.pop_front();
    }
    meter.demand = if has_delayed { UNLIMITED_DEMAND } else { meter.rates(2).0 };
}

fn advert(remote: &Remote) -> SiteAdvert {
    let servers = remote.connections().into_iter().map(|one| (one.service, one.server.clone())).collect();
    SiteAdvert { servers, demand: remote.meter.lock().demand }
}

fn publish_gauges(status: &LinkStatus) {
    gauge!(UP, "site" => status.site.clone()).set(f64::from(u8::from(status.connected)));
    gauge!(CONNECTIONS, "site" => status.site.clone()).set(status.connections as f64);
    gauge!(RTT, "site" => status.site.clone()).set(status.rtt.0 as f64 / 1e9);
}

/// The recorder cannot drop a series, so the gauges of a removed site stay at zero.
pub(super) fn clear_metrics(site: &str) {
    for name in [UP, CONNECTIONS, RTT] {
        gauge!(name, "site" => site.to_owned()).set(0.0);
    }
}

pub(super) fn describe_metrics() {
    describe_gauge!(UP, "Whether this server reaches the site, directly or through a cluster peer");
    describe_gauge!(CONNECTIONS, "QUIC connections between this server and the site");
    describe_gauge!(RTT, Unit::Seconds, "Lowest smoothed round-trip time of the connections to the site");
    describe_counter!(SENT, Unit::Bytes, "Bytes of channels sent to the site");
    describe_counter!(RECEIVED, Unit::Bytes, "Bytes of channels received from the site");
    describe_counter!(REFUSED, "Connections, channels and frames that this server refused");
    describe_counter!(RECONNECTS, "Connections to the site that this server dialed again after losing them");
}
