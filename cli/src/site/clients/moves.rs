//! The clients' part in a failover. No site admits them while the streams change their roles, so they meet no fence.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::StreamExt as _;
use levee_failover::promote::follows;
use levee_protocol::api::call;
use levee_protocol::api::site::clients::{Detail, Home, HomeState, MoveRequest};

use super::{read, request, send};
use crate::site::api::Snapshot;
use crate::site::report::Report;
use crate::site::{Options, accounts};
use crate::table;

/// Streams that a warning names.
const NAMED_MAX: usize = 50;
/// How long the other site may take to count its clients. It may have died a moment ago.
const CENSUS_WAIT: Duration = Duration::from_secs(2);

/// An account whose clients a failover may bring to this site.
pub(in crate::site) struct Candidate<'a> {
    pub(in crate::site) here: &'a Snapshot,
    /// Otherwise they move only if this site turns them away, and they would be stranded.
    pub(in crate::site) is_asked: bool,
    /// Whether this site gets streams of the account, or has got them.
    pub(in crate::site) takes_over: bool,
    /// See [`left_behind`].
    pub(in crate::site) left_behind: Option<String>,
}

/// The accounts whose clients a failover brings to this site.
pub(in crate::site) struct Moves<'a> {
    from: &'a str,
    /// Each with its home before the command.
    accounts: Vec<(&'a Snapshot, Option<Home>)>,
    /// The accounts whose clients do not move. This site only stops turning them away.
    readmitted: Vec<&'a Snapshot>,
    /// About clients that will not reach all their streams.
    pub(in crate::site) warnings: Vec<String>,
}

impl<'a> Moves<'a> {
    pub(in crate::site) async fn new(candidates: Vec<Candidate<'a>>, options: &'a Options) -> Result<Self> {
        let from = options.from.as_str();
        let survey = async |one: &Candidate<'a>| {
            let home = read(one.here, Detail::Home).await.map(|status| status.home);
            let is_refused = matches!(&home, Ok(Some(home)) if home.refusal(one.here.name()).is_some());
            // An account without streams here would stay with the site that is given up.
            let is_stranded =
                !one.is_asked && is_refused && (!one.takes_over || are_connected_to(from, one.here).await);
            (home, is_stranded)
        };
        let homes = futures::stream::iter(&candidates).map(survey);
        let homes: Vec<_> = homes.buffered(accounts::CONCURRENCY).collect().await;
        let mut moves = Self { from, accounts: Vec::new(), readmitted: Vec::new(), warnings: Vec::new() };
        for (Candidate { here, is_asked, takes_over, left_behind }, (home, is_stranded)) in
            candidates.into_iter().zip(homes)
        {
            let site = here.name();
            let warning = match home {
                home if is_asked => {
                    moves.accounts.push((here, home?));
                    left_behind
                }
                Err(error) => Some(format!("Warning: {site} may turn the clients away: {error:#}")),
                Ok(Some(home)) if home.refusal(site).is_some() => {
                    if !options.selects_all() && left_behind.is_some() {
                        Some(format!(
                            "Warning: {site} turns the clients away, so they will not reach these streams. Without --stream, \
                             the command moves all streams, and {site} admits the clients."
                        ))
                    } else if is_stranded && home.names(from) {
                        moves.accounts.push((here, Some(home)));
                        left_behind
                    } else {
                        moves.readmitted.extend(takes_over.then_some(here));
                        None
                    }
                }
                Ok(_) => None,
            };
            moves.warnings.extend(warning.map(|warning| accounts::note(here.account(), &warning)));
        }
        Ok(moves)
    }

    /// Whether this site turns any of them away now.
    pub(in crate::site) fn are_turned_away(&self) -> bool {
        self.accounts
            .iter()
            .any(|(here, home)| home.as_ref().is_some_and(|home| home.refusal(here.name()).is_some()))
    }

    /// Drops the other accounts, whose clients then stay as they are.
    pub(in crate::site) fn limit_to(&mut self, accounts: &BTreeSet<&str>) {
        self.accounts.retain(|(here, _)| accounts.contains(here.account()));
        self.readmitted.retain(|here| accounts.contains(here.account()));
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
        let readmitted = self.readmitted.first().map(|here| {
            let (from, site, whose) = (self.from, here.name(), of_accounts(self.readmitted.iter().copied()));
            format!("Both sites will admit the clients{whose}. With --move-clients, only {site} will, and {from} sends them away.")
        });
        let warnings: String =
            self.warnings.iter().chain(&readmitted).map(|line| table::printable(line) + "\n").collect();
        let Some((here, _)) = self.accounts.first() else { return warnings };
        let (from, site) = (self.from, here.name());
        let whose = of_accounts(self.accounts.iter().map(|(here, _)| *here));
        format!(
            "{warnings}{from} will send the NATS, Kafka and MQTT clients{whose} away, and only {site} will admit them.\n\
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
            leaving.map(|(here, _)| (*here, request(HomeState::Moving, self.from, here.name(), confirm)));
        match send(requests.collect()).await?.into_iter().flatten().next() {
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
        let (from, mut requests) = (self.from, Vec::new());
        for &here in self.readmitted.iter().filter(|here| has_arrived(here)) {
            let site = here.name();
            let note = match send(vec![(here, request(HomeState::Anywhere, from, site, false))]).await {
                Ok(_) => format!("{site} admits clients again, and so does {from}."),
                Err(error) => format!("{site} may still turn the clients away: {error:#}"),
            };
            report.note(here.account(), [note]);
        }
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
            // Only the other site can confirm that it admits them again.
            requests.push((*here, request(state, from, to, !is_here)));
        }
        let unconfirmed = send(requests.clone()).await.map_err(|error| error.context(UNFINISHED))?;
        for ((here, MoveRequest { clients, to, .. }), unconfirmed) in requests.into_iter().zip(unconfirmed) {
            let note = match (clients, unconfirmed) {
                (HomeState::Moved, Some(_)) => format!(
                    "Possibly no site admits the clients: they go back to {to}, which has not confirmed that. See \
                     `levee site status` there."
                ),
                (HomeState::Moved, None) => format!("{to} admits the clients."),
                (HomeState::Moving | HomeState::Anywhere, _) => continue,
            };
            report.note(here.account(), [note]);
        }
        Ok(())
    }

    /// For a command that finds the streams here already.
    pub(in crate::site) async fn without_streams(
        &self,
        report: &mut Report,
        options: &Options,
    ) -> Result<()> {
        if !self.is_empty() {
            options.confirm(&self.describe(), "Move the clients?")?;
        }
        if options.dry_run { Ok(()) } else { self.end(|_| true, report).await }
    }
}

/// Whether clients of the account are known to be connected to the linked site `other`.
async fn are_connected_to(other: &str, here: &Snapshot) -> bool {
    if !here.is_connected_to(other) {
        return false;
    }
    let api = here.api.at(other);
    let status = tokio::time::timeout(CENSUS_WAIT, api.call(call::site_clients(Detail::Census))).await;
    matches!(status, Ok(Ok(status)) if status.census.connections > 0)
}

/// What to say when a command ends between [`Moves::begin`] and [`Moves::end`].
pub(in crate::site) const UNFINISHED: &str = "Both sites may turn the clients away until this command is run again; `levee site status` says where they are admitted";

/// Warns of the streams that stay in the site `from`, as far as `view`, which is either site, knows them.
pub(in crate::site) fn left_behind(
    view: &Snapshot,
    from: &str,
    to: &str,
    moves: impl Fn(&str) -> bool,
) -> Option<String> {
    let standbys =
        view.streams.values().filter(|stream| follows(stream, from) && stream.origin_loss.is_none());
    let mut names: Vec<&str> = if view.name() == from {
        view.own_streams().collect()
    } else {
        standbys.map(|stream| stream.stream.as_str()).collect()
    };
    let unprotected = view.status.unprotected.iter().filter(|stream| stream.site == from);
    names.extend(unprotected.map(|stream| stream.stream.as_str()));
    let list = listed(names.into_iter().filter(|name| !moves(name)).map(|name| view.whole_name(name)))?;
    Some(format!("Warning: the clients that move to {to} leave these streams behind in {from}: {list}."))
}

/// Continues "the clients" with their accounts, if the command acts on all.
pub(in crate::site) fn of_accounts<'a>(sites: impl Iterator<Item = &'a Snapshot>) -> String {
    let names = listed(sites.map(Snapshot::account).filter(|account| !account.is_empty()));
    names.map(|names| format!(" of {names}")).unwrap_or_default()
}

/// The first of the names, each once. `None` if there are none.
pub(in crate::site) fn listed<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: BTreeSet<&str> = names.collect();
    let mut list = names.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if names.len() > NAMED_MAX {
        list += &format!(" and {} more", names.len() - NAMED_MAX);
    }
    (!names.is_empty()).then_some(list)
}
