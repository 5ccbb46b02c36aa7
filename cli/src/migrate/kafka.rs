//! Kafka as the source. Each partition is copied into one standby, with a record's offset plus one as its sequence.
//!
//! | file | job |
//! |---|---|
//! | [`cluster`] | reads Kafka, on threads |
//! | [`survey`] | presents a partition as a stream |
//! | [`partition`] | brings one standby up to date |
//! | [`verify`] | compares both sides, and follows Kafka's compaction |
//! | [`commits`] | stores the groups' offsets at the cut-over |

mod cluster;
mod commits;
mod partition;
mod survey;
mod verify;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::time::Timestamp;
use tokio::time::{Instant, sleep};

use self::cluster::Cluster;
use self::partition::PartitionCopy;
use self::survey::Seen;
use super::Migrate;
use super::plan::{self, CONCURRENCY};
use super::report::Report;
use super::side::{Side, is_transient};
use super::source::Source;
use crate::progress::Unit;

/// How long the plan waits for a leader or coordinator of Kafka. A wrong address or login fails later, and is not retried.
const ELECTION_TIME: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

struct KafkaSides {
    source: Cluster,
    target: Side,
    /// Of the target.
    servers: usize,
    options: Migrate,
    /// The latest survey, by the names of the streams.
    partitions: RefCell<BTreeMap<String, Rc<Seen>>>,
}

pub(super) async fn migrate(options: Migrate, report: &mut Report) -> anyhow::Result<()> {
    let source = Cluster::new(&options)?;
    let target = Side::connect("target", (*options.target).clone()).await?;
    let status = plan::target_status(&target).await?;
    let sides =
        KafkaSides { source, target, servers: status.servers, options, partitions: RefCell::default() };
    let began = Instant::now();
    let names = loop {
        match sides.survey().await {
            Err(error) if is_transient(&error) && began.elapsed() < ELECTION_TIME => sleep(RETRY_PAUSE).await,
            names => break names?,
        }
    };
    sides.check(report).await?;
    sides.options.execute(&sides, &names, report).await
}

impl KafkaSides {
    /// Fills the report, and finds conflicts before anything is changed.
    async fn check(&self, report: &mut Report) -> anyhow::Result<()> {
        let Self { target, options, servers, .. } = self;
        let all: Vec<Rc<Seen>> = self.partitions.borrow().values().cloned().collect();
        if let Some(unknown) = options.topics.iter().find(|name| all.iter().all(|seen| seen.topic != **name))
        {
            bail!("the source has no topic {unknown:?} that this user may describe");
        }
        ensure!(!all.is_empty(), "the source has no topics that this user may describe");
        let on_target: BTreeSet<String> = target.stream_names(None).await?.into_iter().collect();
        if let Some(seen) = all.iter().find(|seen| on_target.contains(&seen.rival_name())) {
            bail!(
                "nothing was changed: the target's stream {} has the name of topic {}, and another number of partitions",
                seen.rival_name(),
                seen.topic
            );
        }
        let rows = futures::stream::iter(&all).map(async |seen| {
            let mut row = seen.row();
            plan::examine_target(target, *servers, options, &seen.info.config, &seen.lineage, &mut row)
                .await
                .map(|()| row)
        });
        report.streams = rows.buffered(CONCURRENCY).try_collect().await?;
        let (max_payload, topics) =
            (target.client.nats().max_payload(), all.iter().filter(|seen| seen.index == 0));
        report.warnings = topics.flat_map(|seen| seen.warnings(max_payload)).collect();
        if all.iter().all(|seen| seen.offsets.commits.is_empty()) {
            report
                .warnings
                .push("no group that this user may describe has an offset in these topics".to_owned());
        }
        plan::refuse_conflicts(report)
    }
}

impl Source for KafkaSides {
    const UNIT: Unit = Unit::Count("records");

    type Transfer<'a> = PartitionCopy<'a>;

    async fn survey(&self) -> anyhow::Result<Vec<String>> {
        let partitions = survey::take(&self.source).await?;
        let names = partitions.keys().cloned().collect();
        self.partitions.replace(partitions);
        Ok(names)
    }

    fn transfer(&self, stream: &str) -> PartitionCopy<'_> {
        PartitionCopy::new(self, stream)
    }
}

fn now() -> Timestamp {
    Timestamp(time::OffsetDateTime::now_utc().unix_timestamp_nanos() as i64)
}
