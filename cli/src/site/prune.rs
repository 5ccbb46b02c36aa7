//! `levee site prune`: deletes the standbys of streams that the other site has deleted.

use anyhow::{Context as _, Result};
use indicatif::HumanBytes;
use levee_protocol::api::site::OriginLoss;
use levee_protocol::api::{call, code};

use crate::site::Options;
use crate::site::api::Snapshot;
use crate::site::orphans::{is_on_record, loss};
use crate::site::report::{Outcome, Report, Row};
use crate::{api_error, table};

#[derive(Debug, clap::Args)]
pub(crate) struct Prune {
    #[command(flatten)]
    options: Options,
}

impl Prune {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (accounts, mut report) = self.options.connect().await?;
        // Each account has its own question.
        for here in &accounts.snapshots {
            report.absorb(here.account(), self.in_account(here).await)?;
        }
        if report.streams.is_empty() {
            report.notes.push(format!("No standby here has lost its origin in {}.", self.options.from));
        }
        report.finish(&self.options)
    }

    async fn in_account(&self, here: &Snapshot) -> Result<Report> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let there = here.of_remote(from).await;
        let there = there.with_context(|| format!("nothing was deleted, because {from} must confirm it"))?;
        let mut report = Report::new(here.name(), options);
        report.streams = self.plan(here, &there).await;
        if options.dry_run || !report.has(Outcome::Planned) {
            return Ok(report);
        }
        let planned: Vec<Row> = report.streams.extract_if(.., |row| row.result == Outcome::Planned).collect();
        let rows =
            planned.iter().map(|row| [here.account().to_owned(), row.stream.clone(), row.detail.clone()]);
        let count = table::count(planned.len() as u64, "standby");
        let question = format!("Delete {count}, and with that the last copy of these messages?");
        options.confirm(&table::render(["ACCOUNT", "STREAM", "TO DELETE"], rows), &question)?;
        let delete = async |row: Row| match here.api.call(call::site_prune(&row.stream, from)).await {
            // A request that was retried finds its work done.
            Err(error) if !api_error::has_code(&error, code::STREAM_NOT_FOUND) => row.failed_later(&error),
            Ok(()) | Err(_) => row.carried_out(),
        };
        report.streams.extend(options.for_each("Deleting", planned, delete).await);
        Ok(report)
    }

    async fn plan(&self, here: &Snapshot, there: &Snapshot) -> Vec<Row> {
        let (from, is_all) = (there.name(), self.options.selects_all());
        let orphans = here.streams.values().filter(|stream| loss(stream, there).is_some());
        let mut rows = Vec::new();
        for name in self.options.selected().among(orphans, &[&**here]) {
            let Some(loss) = here.streams.get(name).and_then(|stream| loss(stream, there)) else {
                let reason = format!("it is not the standby of a stream that {from} has deleted");
                rows.push(Row::not_applicable(name, reason, &self.options));
                continue;
            };
            let found =
                futures::future::try_join(here.api.call(call::stream_info(name)), is_on_record(here, name));
            // A standby that has never reached its origin is unknown there, and has nothing to lose.
            let has_followed = here.streams.get(name).is_some_and(|stream| stream.lineage.is_some());
            let (state, is_in_doubt) = match found.await {
                Ok((info, is_recorded)) => (info.state, has_followed && !is_recorded),
                Err(error) => {
                    rows.push(Row::failed(name, &error));
                    continue;
                }
            };
            let (messages, bytes) = (table::count(state.messages, "message"), HumanBytes(state.bytes));
            let detail = format!("{messages}, {bytes}; {}", loss.describe(from));
            let skipped =
                |doubt| Row::new(name, Outcome::Skipped, format!("{detail}, {doubt}; --stream deletes it"));
            rows.push(match loss {
                OriginLoss::Recreated if is_all => skipped("or was restored"),
                OriginLoss::Deleted if is_all && is_in_doubt => {
                    skipped("which has no record of that and may have lost its disks")
                }
                OriginLoss::Deleted | OriginLoss::Recreated => {
                    Row::new(name, Outcome::Planned, detail.as_str())
                }
            });
        }
        rows
    }
}
