//! The transactional clients, and the network between them and the servers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    OffsetFetchRequest, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::StrBytes;
use levee_kafka_groups::{Request, Response};
use levee_protocol::ids::Seq;
use levee_protocol::topic::ProducerBatch;
use tokio::time::{sleep, timeout};

use super::checks::Record;
use super::port::{Batch, Failure};
use super::{INPUT, OUTPUTS, Pipeline};
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::rng::Rng;

pub(super) const FEEDER: Job = Job { name: "feeder", bumps: true };
pub(super) const PROCESSORS: [Job; 2] =
    [Job { name: "kip-98", bumps: false }, Job { name: "kip-890", bumps: true }];
/// Longer than the coordinator delays a response.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2500);

/// An application, of which one instance is meant to run at a time.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) struct Job {
    /// Its transactional id and its group.
    pub(super) name: &'static str,
    /// Whether each transaction has an epoch of its own (KIP-890).
    bumps: bool,
}

struct Instance {
    pipeline: Arc<Pipeline>,
    job: Job,
    rng: Rng,
    /// It stays in a site until a request fails there.
    site: Site,
    id: i64,
    epoch: i16,
    /// The number of the next record for each topic.
    sequences: BTreeMap<&'static str, u32>,
    /// A request for the coordinator may still arrive. Under KIP-98 it would act on the next transaction.
    has_stray_request: bool,
}

#[derive(Clone, Debug)]
enum Message {
    /// With its version.
    Coordinator(Box<Request>, i16),
    Produce(Batch),
}

impl Pipeline {
    /// Starts a new instance whenever one ends, or seems to have hung. Half of the latter go on as zombies.
    pub(super) async fn supervise(self: Arc<Self>, job: Job) {
        let mut rng = self.rng();
        loop {
            let instance = Instance {
                pipeline: Arc::clone(&self),
                job,
                rng: self.rng(),
                site: self.active(),
                id: -1,
                epoch: -1,
                sequences: BTreeMap::new(),
                has_stray_request: false,
            };
            let mut instance = tokio::spawn(instance.run());
            let patience =
                if self.world.is_closing() { Duration::from_secs(3600) } else { rng.millis(500, 8000) };
            if timeout(patience, &mut instance).await.is_ok() {
                sleep(rng.millis(10, 100)).await;
            } else if rng.percent(50) {
                instance.abort();
                sleep(rng.millis(0, if job == FEEDER { 500 } else { 3000 })).await;
            } else {
                self.world.trace.count("zombies");
            }
        }
    }

    /// One copy of a request, on its way to a site.
    async fn carry(
        self: Arc<Self>,
        site: Site,
        message: Message,
        is_late: bool,
    ) -> Result<Option<Response>, Failure> {
        let mut rng = self.rng();
        let mut delays = [if is_late { rng.millis(100, 4000) } else { rng.millis(0, 5) }, Duration::ZERO];
        if matches!(message, Message::Produce(_)) && rng.percent(50) {
            delays.reverse();
        }
        sleep(delays[0]).await;
        match message {
            Message::Produce(batch) => self.produce(site, batch, delays[1]).await.map(|()| None),
            Message::Coordinator(request, version) => {
                let response = self.coordinate(site, *request, version).await.ok_or(Failure::Retriable)?;
                match error_code(&response) {
                    0 => Ok(Some(response)),
                    code => Err(Failure::of(code)),
                }
            }
        }
    }
}

impl Instance {
    /// Works until it is fenced, or must renew its epoch.
    async fn run(mut self) -> Option<()> {
        let losses = self.pipeline.history.lock().losses.len();
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(text(self.job.name)))
            .with_transaction_timeout_ms(self.rng.pick(&[1500, 6000, 6000]));
        let Response::InitProducerId(init) = self.call(Request::InitProducerId(request), 4).await? else {
            return None;
        };
        (self.id, self.epoch) = (init.producer_id.0, init.producer_epoch);
        let (pipeline, job) = (Arc::clone(&self.pipeline), self.job);
        let mut offset = if job == FEEDER { 0 } else { self.committed_offset().await? };
        while job.bumps || !self.has_stray_request {
            sleep(self.rng.millis(10, if job == FEEDER { 300 } else { 100 })).await;
            if job == FEEDER {
                let is_needed = pipeline.history.lock().needs_input;
                if pipeline.world.is_closing() && !is_needed {
                    continue;
                }
                let items = (0..self.rng.between(1, 3)).map(|_| pipeline.world.next_id()).collect();
                if self.transact(&[INPUT], items, None).await? && is_needed {
                    pipeline.history.lock().needs_input = false;
                }
            } else if let Some(fetched) = pipeline.fetch(self.site, INPUT, Seq(offset + 1)).await {
                // Its offset may be beyond the new end, where it would never learn that it is fenced.
                if fetched.records.is_empty() && pipeline.history.lock().losses.len() > losses {
                    break;
                }
                let records = &fetched.records[..fetched.records.len().min(self.rng.pick(&[2, 6, 12]))];
                let read =
                    records.iter().filter_map(|(_, payload)| pipeline.observe(job.name, INPUT, payload));
                let items: Vec<u64> = read.map(|record| record.item).collect();
                if let Some((last, _)) = records.last()
                    && self.transact(&OUTPUTS, items, Some(last.0)).await?
                {
                    offset = last.0;
                }
            } else {
                self.site = pipeline.active();
            }
        }
        None
    }

    /// Writes the items to each topic. Returns whether the transaction has committed.
    async fn transact(
        &mut self,
        topics: &[&'static str],
        items: Vec<u64>,
        offset: Option<u64>,
    ) -> Option<bool> {
        let (pipeline, Job { name, bumps }) = (Arc::clone(&self.pipeline), self.job);
        let transaction = pipeline.begin(name, self.site, topics, &items);
        if !bumps {
            let added = topics.iter().map(|topic| {
                AddPartitionsToTxnTopic::default().with_name(text(topic)).with_partitions(vec![0])
            });
            let request = AddPartitionsToTxnRequest::default()
                .with_v3_and_below_transactional_id(text(name))
                .with_v3_and_below_producer_id(self.id.into())
                .with_v3_and_below_producer_epoch(self.epoch)
                .with_v3_and_below_topics(added.collect());
            self.call(Request::AddPartitionsToTxn(request), 3).await?;
        }
        for items in items.chunks(self.rng.pick(&[1, 4, 4])) {
            for &topic in topics {
                let payloads = items.iter().map(|&item| Record { transaction, item }.to_string()).collect();
                let sequence = self.sequences.get(topic).copied().unwrap_or(0);
                let producer = ProducerBatch {
                    id: self.id.cast_unsigned(),
                    epoch: self.epoch.unsigned_abs().into(),
                    sequence,
                };
                self.send(Message::Produce(Batch { name, topic, producer, payloads, adds: bumps })).await?;
                self.sequences.insert(topic, sequence + items.len() as u32);
            }
        }
        if let Some(offset) =
            offset.filter(|_| pipeline.world.plan.injected_bug != InjectedBug::OffsetsAreNotSent)
        {
            self.send_offset(offset).await?;
        }

        let commits = pipeline.world.is_closing() || self.rng.percent(75);
        if commits {
            pipeline.request_commit(transaction);
        }
        let request = EndTxnRequest::default()
            .with_transactional_id(text(name))
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(commits);
        let Response::EndTxn(ended) = self.call(Request::EndTxn(request), if bumps { 5 } else { 3 }).await?
        else {
            return None;
        };
        pipeline.acknowledge(transaction, commits);
        if bumps {
            (self.id, self.epoch) = (ended.producer_id.0, ended.producer_epoch);
            self.sequences.clear();
        }
        Some(commits)
    }

    async fn send_offset(&mut self, offset: u64) -> Option<Response> {
        let Job { name, bumps } = self.job;
        if !bumps {
            let request = AddOffsetsToTxnRequest::default()
                .with_transactional_id(text(name))
                .with_producer_id(self.id.into())
                .with_producer_epoch(self.epoch)
                .with_group_id(text(name));
            self.call(Request::AddOffsetsToTxn(request), 3).await?;
        }
        let partition =
            TxnOffsetCommitRequestPartition::default().with_committed_offset(offset.cast_signed());
        let topic =
            TxnOffsetCommitRequestTopic::default().with_name(text(INPUT)).with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text(name))
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text(name))
            .with_topics(vec![topic]);
        self.call(Request::TxnOffsetCommit(request), if bumps { 5 } else { 3 }).await
    }

    async fn committed_offset(&mut self) -> Option<u64> {
        let topic = OffsetFetchRequestTopic::default().with_name(text(INPUT)).with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(text(self.job.name))
            .with_topics(Some(vec![topic]))
            .with_require_stable(true);
        let Response::OffsetFetch(fetched) = self.call(Request::OffsetFetch(request), 7).await? else {
            return None;
        };
        Some(u64::try_from(fetched.topics[0].partitions[0].committed_offset).unwrap_or(0))
    }

    async fn call(&mut self, request: Request, version: i16) -> Option<Response> {
        self.send(Message::Coordinator(Box::new(request), version)).await?
    }

    /// Repeats a request until it succeeds. `None` after a fatal error.
    async fn send(&mut self, message: Message) -> Option<Option<Response>> {
        let world = Arc::clone(&self.pipeline.world);
        let is_for_coordinator = matches!(message, Message::Coordinator(..));
        loop {
            let (pipeline, site) = (&self.pipeline, self.site);
            let carry = |is_late| tokio::spawn(Arc::clone(pipeline).carry(site, message.clone(), is_late));
            if !world.is_closing() && self.rng.percent(6) && (self.job.bumps || !is_for_coordinator) {
                world.trace.count("repeated requests");
                drop(carry(true));
            }
            let is_late = !world.is_closing() && self.rng.percent(1);
            if is_late {
                world.trace.count("late requests");
            }
            let outcome = timeout(REQUEST_TIMEOUT, carry(is_late)).await.ok().and_then(Result::ok);
            let result = outcome.as_ref().map(|outcome| outcome.as_ref().map(drop));
            world.trace.note(format_args!(
                "{} {}/{} in the {}: {}: {result:?}",
                self.job.name,
                self.id,
                self.epoch,
                site.name(),
                summary(&message)
            ));
            match outcome {
                Some(Ok(response)) => return Some(response),
                Some(Err(Failure::Fatal)) => return None,
                Some(Err(Failure::Retriable)) => {}
                None => self.has_stray_request |= is_for_coordinator,
            }
            sleep(self.rng.millis(20, 200)).await;
            self.site = self.pipeline.active();
        }
    }
}

fn summary(message: &Message) -> String {
    match message {
        Message::Produce(Batch { topic, payloads, .. }) => format!("{payloads:?} to {topic}"),
        Message::Coordinator(request, _) => {
            format!("{request:?}").chars().take_while(|c| *c != '(').collect()
        }
    }
}

/// The first error in a response, or 0.
fn error_code(response: &Response) -> i16 {
    match response {
        Response::InitProducerId(response) => response.error_code,
        Response::AddOffsetsToTxn(response) => response.error_code,
        Response::EndTxn(response) => response.error_code,
        Response::TxnOffsetCommit(response) => response.topics[0].partitions[0].error_code,
        Response::OffsetFetch(response) if response.error_code != 0 => response.error_code,
        Response::OffsetFetch(response) => response.topics[0].partitions[0].error_code,
        Response::AddPartitionsToTxn(response) => {
            let results = response.results_by_topic_v3_and_below.iter();
            let mut codes = results.map(|topic| topic.results_by_partition[0].partition_error_code);
            codes.find(|code| *code != 0).unwrap_or(0)
        }
        other => panic!("no client has asked for {other:?}"),
    }
}

fn text<T: From<StrBytes>>(text: &'static str) -> T {
    StrBytes::from_static_str(text).into()
}
