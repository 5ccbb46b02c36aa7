//! `levee site republish`: publishes diverged messages again, in the site that takes their stream's writes. See
//! broker/design/sites.md.

mod offer;
mod rules;
mod transfer;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use levee_protocol::api::site::{DIVERGED_FROM_KEY, Replication, Role, diverged_name};
use levee_protocol::api::{RetentionPolicy, StreamInfo, call};
use levee_protocol::topic::PartitionName;
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::offer::offer;
use self::transfer::{Route, Transfer};
use crate::migrate::side::Side;
use crate::site::Options;
use crate::site::api::Snapshot;
use crate::site::report::{ALL_STREAMS, Outcome, Report, Row};
use crate::table;

/// The diverged messages of one stream. Their ids are kept in memory.
const MESSAGES_MAX: u64 = 5_000_000;

#[derive(Debug, clap::Args)]
#[command(mut_arg("all_accounts", |flag| flag.hide(true)))]
pub(crate) struct Republish {
    /// Also publish the messages that are in doubt. That overwrites newer values of their keys, and takes atomic batches apart.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    options: Options,
}

/// A stream that holds diverged messages.
struct Diverged<'a> {
    site: &'a Snapshot,
    side: &'a Side,
    info: StreamInfo,
    /// The stream or partition that had them.
    former: &'a str,
    /// The epoch in which it had them.
    epoch: u64,
}

/// The stream that gets the messages, and the streams that hold them, oldest first.
struct Plan<'a> {
    target: StreamInfo,
    sources: Vec<Diverged<'a>>,
}

impl Republish {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (accounts, mut report) = self.options.connect().await?;
        let (options, from) = (&self.options, self.options.from.as_str());
        ensure!(
            !options.all_accounts,
            "the system account cannot read messages; run this as a user of each account"
        );
        let here = &accounts.snapshots[0];
        let local = Side::connect("stream's site", (*options.connection).clone()).await?;
        let mut remote = Side::connect("other site", (*options.connection).clone()).await?;
        remote.client = remote.client.with_prefix(call::domain_prefix(from));
        // What a promotion has set aside here does not have to wait for a lost site.
        let there =
            here.of_remote(from).await.with_context(|| format!("find the diverged messages in {from}"));
        report.streams.extend(there.as_ref().err().map(|error| Row::failed(ALL_STREAMS, error)));
        let mut found = BTreeMap::new();
        self.find(here, &local, &mut found).await?;
        if let Ok(there) = &there {
            self.find(there, &remote, &mut found).await?;
        }
        let mut plans = Vec::new();
        for (name, sources) in found {
            match Plan::new(here, name, sources).await {
                Ok(plan) => plans.push(plan),
                Err(error) => report.streams.push(Row::failed(name, &error)),
            }
        }
        if !plans.is_empty() {
            self.carry_out(&plans, here, &local, &mut report).await?;
        } else if report.streams.is_empty() {
            report.notes.push(
                "No diverged messages were found. A fenced stream sets them aside when it rejoins."
                    .to_owned(),
            );
        }
        report.finish(options)
    }

    /// Adds a site's selected diverged streams, under the names of the whole streams that had their messages.
    async fn find<'a>(
        &self,
        site: &'a Snapshot,
        side: &'a Side,
        found: &mut BTreeMap<&'a str, Vec<Diverged<'a>>>,
    ) -> Result<()> {
        for name in site.streams.keys() {
            let Some((former, epoch)) = name.rsplit_once("_DIVERGED_") else { continue };
            let Some(epoch) =
                epoch.parse::<u64>().ok().filter(|epoch| diverged_name(former, *epoch) == *name)
            else {
                continue;
            };
            let is_plain = site.streams.contains_key(former) && site.partition_of(former).is_none();
            let whole = if is_plain { former } else { PartitionName::stream_of(former) };
            let is_named = |named: &String| [whole, former, name.as_str()].contains(&named.as_str());
            if !self.options.selects_all() && !self.options.streams.iter().any(is_named) {
                continue;
            }
            let info =
                site.api.call(call::stream_info(name)).await.with_context(|| format!("stream {name}"))?;
            if info.config.metadata.contains_key(DIVERGED_FROM_KEY) {
                found.entry(whole).or_default().push(Diverged { site, side, info, former, epoch });
            }
        }
        Ok(())
    }

    async fn carry_out(
        &self,
        plans: &[Plan<'_>],
        here: &Snapshot,
        side: &Side,
        report: &mut Report,
    ) -> Result<()> {
        let question =
            format!("Publish those that {} lacks, and remove them from the diverged streams?", here.name());
        self.options.confirm(&describe(plans), &question)?;
        let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        for plan in plans {
            let mut transfer = Transfer::new(self, here, side, plan, Route::Direct);
            let result = transfer.run(&mut signals).await;
            let outcome = if self.options.dry_run { Outcome::Planned } else { Outcome::Done };
            let row = Row::new(&plan.target.config.name, outcome, transfer.summary());
            report.streams.push(match result {
                Ok(()) if transfer.kept == 0 || self.options.dry_run => row,
                Ok(()) => row.failed_because("delete the diverged stream once you have dealt with those"),
                Err(error) => row.failed_later(&error),
            });
            if transfer.is_interrupted {
                break;
            }
        }
        Ok(())
    }
}

fn describe(plans: &[Plan<'_>]) -> String {
    table::render(
        ["STREAM", "DIVERGED STREAM", "SITE", "MESSAGES", "NOTE"],
        plans.iter().flat_map(Plan::rows),
    )
}

impl<'a> Plan<'a> {
    async fn new(here: &Snapshot, name: &str, mut sources: Vec<Diverged<'a>>) -> Result<Self> {
        let is_elsewhere = |stream: &&Replication| matches!(stream.role, Role::Standby | Role::Fenced);
        if let Some(stream) =
            here.streams.get(name).into_iter().chain(here.partitions(name)).find(is_elsewhere)
        {
            anyhow::bail!("it takes no writes here; run this command in {}", stream.site);
        }
        let target = here.api.call(call::stream_info(name)).await?;
        rules::check_stream(&target.config)?;
        for Diverged { site, info, former, .. } in &sources {
            let is_seed =
                site.streams.get(*former).is_some_and(|stream| stream.seeding || !stream.error.is_empty());
            ensure!(
                !is_seed && info.config.mirror.is_none(),
                "{} is still setting its messages aside",
                site.name()
            );
        }
        let messages: u64 = sources.iter().map(|source| source.info.state.messages).sum();
        ensure!(
            messages <= MESSAGES_MAX,
            "more than {MESSAGES_MAX} messages have diverged; purge those that you do not need"
        );
        sources.sort_by_key(|source| source.epoch);
        Ok(Self { target, sources })
    }

    fn rows(&self) -> Vec<[String; 5]> {
        let config = &self.target.config;
        let note = if config.retention == RetentionPolicy::Limits {
            ""
        } else {
            "repeats what was retried and consumed before the duplicate window"
        };
        let row = |Diverged { site, info, .. }: &Diverged<'_>| {
            let messages = info.state.messages.to_string();
            [config.name.as_str(), info.config.name.as_str(), site.name(), messages.as_str(), note]
                .map(str::to_owned)
        };
        self.sources.iter().map(row).collect()
    }
}
