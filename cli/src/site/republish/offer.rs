//! The last step of a rejoin: publishes this site's diverged messages in the site that took over.
//!
//! The rejoin has succeeded by then. So messages that cannot be published again get a note, and only an error fails the command.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};

use super::transfer::{Route, Transfer};
use super::{Plan, Republish, describe};
use crate::connection::Connection;
use crate::migrate::side::Side;
use crate::site::Options;
use crate::site::api::Snapshot;
use crate::site::clients::moves::listed;
use crate::site::report::{ALL_STREAMS, Report, Row};
use crate::{progress, table};

/// `before` is this site before the rejoin.
pub(in crate::site) async fn offer(before: &Snapshot, options: &Options, report: &mut Report) {
    let command = Republish { force: false, options: options.clone() };
    if let Err(error) = command.offer(before, report).await {
        report.streams.push(Row::failed(ALL_STREAMS, &error.context("publish the diverged messages again")));
    }
}

impl Republish {
    async fn offer(&self, before: &Snapshot, report: &mut Report) -> Result<()> {
        let (options, from, site) = (&self.options, self.options.from.as_str(), before.name());
        let here = Snapshot::read(before.api.clone()).await?;
        let local = Side::connect("rejoined site", (*options.connection).clone()).await?;
        let mut found = BTreeMap::new();
        self.find(&here, &local, &mut found).await?;
        if found.is_empty() {
            return Ok(());
        }
        let (there, mut plans, mut kept) = (here.of_remote(from).await?, Vec::new(), Vec::new());
        for (name, sources) in found {
            let names: Vec<String> = sources.iter().map(|source| source.info.config.name.clone()).collect();
            match Plan::new(&there, name, sources).await {
                Ok(plan) => plans.push(plan),
                Err(_) => kept.extend(names),
            }
        }
        let names_of = |plan: &Plan<'_>| -> Vec<String> {
            plan.sources.iter().map(|source| source.info.config.name.clone()).collect()
        };
        if plans.is_empty() || !self.is_wanted(&plans)? {
            kept.extend(plans.drain(..).flat_map(|plan| names_of(&plan)));
        } else {
            let across = Connection { js_domain: Some(from.to_owned()), ..(*options.connection).clone() };
            let remote = Side::connect("other site", across).await?;
            let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
            for plan in &plans {
                let mut transfer = Transfer::new(self, &there, &remote, plan, Route::Link);
                let result = transfer.run(&mut signals).await;
                report.notes.push(format!(
                    "Diverged messages of {}: {}.",
                    plan.target.config.name,
                    transfer.summary()
                ));
                result?;
                if transfer.kept > 0 {
                    kept.extend(names_of(plan));
                }
            }
        }
        report.notes.extend(listed(kept.iter().map(String::as_str)).map(|names| {
            format!(
                "{site} keeps diverged messages in {names}. `levee site republish` in {from} publishes them, or says why not. \
                 Delete those streams when you no longer need them."
            )
        }));
        Ok(())
    }

    /// Without a terminal, only `--yes` accepts the offer.
    fn is_wanted(&self, plans: &[Plan<'_>]) -> Result<bool> {
        let Options { json, yes, from, .. } = &self.options;
        if !json {
            table::print(&(describe(plans) + "\n"));
        } else if !yes {
            eprintln!("{}", describe(plans));
        }
        let question = format!("Move the messages that {from} lacks from this site to {from}?");
        Ok(*yes || (std::io::stdin().is_terminal() && progress::ask(&question)?))
    }
}
