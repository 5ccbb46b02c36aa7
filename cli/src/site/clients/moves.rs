//! The clients' part in a failover. No site admits them while the streams change their roles, so they meet no fence.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_failover::promote::follows;
use levee_protocol::api::site::Role;
use levee_protocol::api::site::clients::{Detail, Home, HomeState};

use super::{read, request, require_level, send};
use crate::site::api::Snapshot;
use crate::site::report::Report;
use crate::site::{Options, accounts};

/// Streams that a warning names.
const NAMED_MAX: usize = 50;

/// The accounts whose clients `--move-clients` brings to this site. Without the flag there are none.
pub(in crate::site) struct Moves<'a> {
    from: &'a str,
    /// Each with its home before the command.
    accounts: Vec<(&'a Snapshot, Option<Home>)>,
}

impl<'a> Moves<'a> {
    pub(in crate::site) async fn new(sites: Vec<&'a Snapshot>, from: &'a str) -> Result<Self> {
        let with_home = async |here: &'a Snapshot| {
            require_level(here)?;
            anyhow::Ok((here, read(here, Detail::Home).await?.home))
        };
        let accounts = futures::stream::iter(sites).map(with_home).buffered(accounts::CONCURRENCY);
        Ok(Self { from, accounts: accounts.try_collect().await? })
    }

    /// Keeps the accounts that the command concerns, and those whose clients an interrupted one has left without a site.
    pub(in crate::site) fn retain(&mut self, is_concerned: impl Fn(&Snapshot) -> bool) {
        self.accounts.retain(|(here, home)| {
            is_concerned(here) || home.as_ref().is_some_and(|home| home.state == HomeState::Moving)
        });
    }

    /// Drops the other accounts, whose clients then stay as they are.
    pub(in crate::site) fn limit_to(&mut self, accounts: &BTreeSet<&str>) {
        self.accounts.retain(|(here, _)| accounts.contains(here.account()));
    }

    /// Whether an interrupted command has begun to bring the account's clients to this site.
    pub(in crate::site) fn is_under_way(&self, account: &str) -> bool {
        self.accounts.iter().any(|(here, home)| {
            here.account() == account
                && home
                    .as_ref()
                    .is_some_and(|home| home.state == HomeState::Moving && home.site == here.name())
        })
    }

    pub(in crate::site) fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// The plan's sentences on the clients.
    pub(in crate::site) fn describe(&self) -> String {
        let Some((here, _)) = self.accounts.first() else { return String::new() };
        let (from, site) = (self.from, here.name());
        format!(
            "{from} will send the NATS, Kafka and MQTT clients away, and only {site} will admit them.\n\
             Leaf nodes, HTTP clients and other accounts' clients stay in {from}.\n"
        )
    }

    /// Has both sites send the clients away, unless they are here already. With `confirm`, the other site must have done so.
    pub(in crate::site) async fn begin(&self, confirm: bool) -> Result<()> {
        let leaving = self.accounts.iter().filter(|(here, home)| {
            home.as_ref().is_none_or(|home| {
                home.state != HomeState::Moved || home.site != here.name() || !home.names(self.from)
            })
        });
        let requests =
            leaving.map(|(here, _)| (*here, request(HomeState::Moving, (self.from, here.name()), confirm)));
        match send(requests.collect()).await?.first() {
            Some(unconfirmed) => bail!("{unconfirmed}"),
            None => Ok(()),
        }
    }

    /// Admits the clients of the accounts that have arrived. Those of the others go back to where they were.
    pub(in crate::site) async fn end(
        &self,
        has_arrived: impl Fn(&Snapshot) -> bool,
        report: &mut Report,
    ) -> Result<()> {
        let (from, mut requests, mut notes) = (self.from, Vec::new(), Vec::new());
        for (here, before) in &self.accounts {
            let site = here.name();
            let (state, is_here) = match before {
                _ if has_arrived(here) => (HomeState::Moved, true),
                // An earlier run was interrupted, and the streams are still in the other site.
                Some(home) if home.state == HomeState::Moving => (HomeState::Moved, false),
                Some(home) => (home.state, home.site == site),
                None => (HomeState::Anywhere, false),
            };
            let (from, to) = if is_here { (from, site) } else { (site, from) };
            requests.push((*here, request(state, (from, to), false)));
            if state == HomeState::Moved {
                let note = format!("{to} admits the clients, and {from} turns them away.");
                notes.push(accounts::note(here.account(), &note));
            }
        }
        send(requests).await.map_err(|error| error.context(UNFINISHED))?;
        report.notes.extend(notes);
        Ok(())
    }

    /// For a command that finds the streams here already.
    pub(in crate::site) async fn without_streams(
        &self,
        report: &mut Report,
        options: &Options,
    ) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        options.confirm(&self.describe(), "Move the clients?")?;
        if options.dry_run { Ok(()) } else { self.end(|_| true, report).await }
    }
}

/// What to say when a command ends between [`Moves::begin`] and [`Moves::end`].
pub(in crate::site) const UNFINISHED: &str = "Both sites may turn the clients away until this command is run again, or `levee site clients` gives them a site";

/// After a failover without the flag: a site that has an account back no longer turns its clients away.
pub(in crate::site) async fn readmit(sites: Vec<&Snapshot>, report: &mut Report, options: &Options) {
    let from = options.from.as_str();
    let readmit = async |here: &Snapshot| {
        let site = here.name();
        if read(here, Detail::Home).await?.home.is_none_or(|home| home.refusal(site).is_none()) {
            return Ok(None);
        }
        if !options.selects_all()
            && left_behind(&Snapshot::read(here.api.clone()).await?, (from, site), |_| false).is_some()
        {
            return Ok(Some(format!(
                "{site} still turns the clients away; `levee site clients --anywhere` ends that."
            )));
        }
        send(vec![(here, request(HomeState::Anywhere, (from, site), false))]).await?;
        anyhow::Ok(Some(format!("{site} admits clients again, and so does {from}.")))
    };
    for here in sites.into_iter().filter(|_| !options.dry_run) {
        let failed = |error| Some(format!("{} may still turn the clients away: {error:#}", here.name()));
        report.note(here.account(), readmit(here).await.unwrap_or_else(failed));
    }
}

/// Warns of the streams that stay in the site `from`, as far as `view`, which is either site, knows them.
pub(in crate::site) fn left_behind(
    view: &Snapshot,
    (from, to): (&str, &str),
    moves: impl Fn(&str) -> bool,
) -> Option<String> {
    let staying = view.streams.values().filter(|stream| {
        if view.name() == from {
            matches!(stream.role, Role::Origin | Role::Mirror)
        } else {
            follows(stream, from) && stream.origin_loss.is_none()
        }
    });
    let unprotected = view.status.unprotected.iter().filter(|stream| stream.site == from);
    let names = staying.map(|stream| &stream.stream).chain(unprotected.map(|stream| &stream.stream));
    let names: BTreeSet<&str> = names.filter(|name| !moves(name)).map(|name| view.whole_name(name)).collect();
    let mut list = names.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if names.len() > NAMED_MAX {
        list += &format!(" and {} more", names.len() - NAMED_MAX);
    }
    (!names.is_empty()).then(|| {
        format!("Warning: the clients that move to {to} leave these streams behind in {from}: {list}.")
    })
}
