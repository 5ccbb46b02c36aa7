//! `levee site clients`: shows or sets which site admits an account's clients. [`moves`] does that within a failover, and [`ties`]
//! within `protect`.

pub(super) mod moves;
pub(super) mod ties;

use anyhow::{Result, ensure};
use futures::StreamExt as _;
use levee_protocol::api::call;
use levee_protocol::api::site::clients::{ClientsStatus, Detail, Home, HomeState, MoveRequest};
use serde_json::json;

use crate::connection::AccountConnection;
use crate::site::accounts::{self, Accounts, InAccount, Scope};
use crate::site::api::Snapshot;
use crate::site::site_name;
use crate::{progress, table};

#[derive(Debug, clap::Args)]
pub(crate) struct Clients {
    /// The site that is to send the clients away, and turn new ones away.
    #[arg(long, value_name = "SITE", value_parser = site_name, requires = "to")]
    from: Option<String>,
    /// The site that is to admit them.
    #[arg(long, value_name = "SITE", value_parser = site_name, requires = "from")]
    to: Option<String>,
    /// Let every site admit them again.
    #[arg(long, conflicts_with_all = ["from", "to"])]
    anywhere: bool,
    /// Act on every account that the link lists. Needs a user of the system account.
    #[arg(long, conflicts_with = "account")]
    all_accounts: bool,
    /// Show what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation. Required for a change without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Clients {
    pub(super) async fn run(&self) -> Result<()> {
        let mut sites = self.connect(None).await?;
        let site = sites[0].name().to_owned();
        if let Some((from, to)) = self.from.as_ref().zip(self.to.as_ref()) {
            ensure!(
                (*from == site) != (*to == site),
                "this is site {site}: name it with either --from or --to"
            );
            let other = if *to == site { from } else { to };
            sites = self.connect(Some(other)).await?;
        }
        let notes = self.change(&sites).await?;
        let mut statuses = Vec::new();
        for here in &sites {
            statuses.extend(InAccount::all(here.account(), [read(here, Detail::Census).await?]));
        }
        table::print(&if self.json {
            serde_json::to_string_pretty(&json!({ "site": site, "accounts": statuses, "notes": notes }))?
                + "\n"
        } else {
            let rows = statuses.into_iter().map(|InAccount { account, item }| {
                [account, admitted_in(item.home.as_ref()), item.census.connections.to_string()]
            });
            let notes: String = notes.iter().map(|note| table::printable(note) + "\n").collect();
            table::render(["ACCOUNT", "ADMITTED IN", "CONNECTIONS HERE"], rows) + &notes
        });
        Ok(())
    }

    /// An account without JetStream counts only if its clients were moved before.
    async fn connect(&self, other: Option<&str>) -> Result<Vec<Snapshot>> {
        let scope = Scope::of(self.all_accounts, true);
        let Accounts { mut snapshots, without_jetstream, .. } =
            Accounts::connect(&self.connection, scope, other).await?;
        for here in without_jetstream {
            if !matches!(read(&here, Detail::Home).await, Ok(ClientsStatus { home: None, .. })) {
                snapshots.push(here);
            }
        }
        Ok(snapshots)
    }

    /// Makes the change that the flags ask for, if any, and returns notes on it.
    async fn change(&self, sites: &[Snapshot]) -> Result<Vec<String>> {
        let (mut requests, mut plan) = (Vec::new(), Vec::new());
        for here in sites {
            let mut say = |text: String| plan.push(accounts::note(here.account(), &text));
            if let Some((from, to)) = self.from.as_ref().zip(self.to.as_ref()) {
                say(format!("{from} will send the clients away, and only {to} will admit them."));
                moves::left_behind(here, from, to, |_| false).into_iter().for_each(say);
                requests.push((here, request(HomeState::Moved, from, to, true)));
            } else if self.anywhere
                && let Some(home) = read(here, Detail::Home).await?.home
            {
                say("Every site will admit the clients.".to_owned());
                let other = home.sites().find(|site| *site != here.name()).unwrap_or_default();
                requests.push((here, request(HomeState::Anywhere, other, here.name(), true)));
            }
        }
        if self.dry_run {
            plan.push("This was a dry run: nothing was changed.".to_owned());
        }
        if self.dry_run || requests.is_empty() {
            return Ok(plan);
        }
        plan.iter().for_each(|line| eprintln!("{}", table::printable(line)));
        progress::confirm("Continue?", self.yes)?;
        let unconfirmed = send(requests).await?.into_iter().flatten();
        Ok(unconfirmed.map(|why| format!("{why}. That site follows as soon as it can.")).collect())
    }
}

fn admitted_in(home: Option<&Home>) -> String {
    match home.map(|home| (home.state, &home.site)) {
        Some((HomeState::Moved, site)) => site.clone(),
        Some((HomeState::Moving, site)) => {
            format!("no site, until the failover to {site} is finished or canceled")
        }
        Some((HomeState::Anywhere, _)) | None => "every site".to_owned(),
    }
}

/// What `levee site status` says about the clients.
pub(super) async fn status_notes(here: &Snapshot) -> Vec<String> {
    let ClientsStatus { home, census } = read(here, Detail::Census).await.unwrap_or_default();
    let home = home.and_then(|home| describe(&home, here));
    let misdirected = census.misdirected.iter().map(|(stream, count)| {
        let clients = table::count(*count, "client");
        format!("{stream} is fenced or a standby, and still gets writes from {clients}; see `levee site clients --help`.")
    });
    home.into_iter().chain(misdirected).map(|note| accounts::note(here.account(), &note)).collect()
}

/// Where the clients are admitted, as far as this site can know, and what to run if that may be nowhere.
fn describe(home: &Home, here: &Snapshot) -> Option<String> {
    let (site, to) = (here.name(), home.site.as_str());
    match home.state {
        HomeState::Anywhere => None,
        HomeState::Moved if to == site || !home.names(site) || here.is_connected_to(to) => {
            Some(format!("Clients are admitted in {to}."))
        }
        HomeState::Moved => Some(format!(
            "The clients belong to {to}, which is not reachable, so possibly no site admits them. If {to} is lost, run \
             `levee site promote` here. Otherwise see `levee site status` there."
        )),
        HomeState::Moving => {
            let unreachable = home.sites().find(|other| *other != site && !here.is_connected_to(other));
            let state = format!(
                "site admits the clients, because the failover to {to} is unfinished. `levee site switchover` in {to} finishes it."
            );
            Some(match unreachable {
                None => format!("No {state}"),
                // Only that site knows whether it has promoted a stream, and promoting it here too would give it two origins.
                Some(other) if other == to => format!(
                    "As far as this site knows, no {state} But {to} is not reachable. If it is lost, or its status says that \
                     the clients belong to {site}, run `levee site promote` here. Otherwise go on in {to}."
                ),
                Some(other) => format!(
                    "As far as this site knows, no {state} But {other} is not reachable. If it is lost, or its status does not \
                     say that it admits them, run `levee site promote` here."
                ),
            })
        }
    }
}

/// Whether only the site `other` admits the clients.
pub(super) async fn belong_to(other: &str, here: &Snapshot) -> Result<bool> {
    let home = read(here, Detail::Home).await?.home;
    Ok(home
        .is_some_and(|home| home.state == HomeState::Moved && home.site == other && home.names(here.name())))
}

pub(super) async fn read(site: &Snapshot, detail: Detail) -> Result<ClientsStatus> {
    site.api.call(call::site_clients(detail)).await
}

fn request(clients: HomeState, from: &str, to: &str, confirm: bool) -> MoveRequest {
    MoveRequest { clients, from: from.to_owned(), to: to.to_owned(), confirm }
}

/// Sends all requests, even if one fails. Returns for each why the other site has not confirmed it.
async fn send(requests: Vec<(&Snapshot, MoveRequest)>) -> Result<Vec<Option<String>>> {
    let send = async |(here, request): (&Snapshot, MoveRequest)| {
        let in_account = |text: &str| accounts::note(here.account(), text);
        match here.api.call(call::site_move_clients(&request)).await {
            Ok(moved) => Ok(moved
                .unconfirmed
                .map(|why| in_account(&format!("The other site has not confirmed: {why}")))),
            Err(error) => Err(error.context(in_account("move the clients"))),
        }
    };
    let results: Vec<Result<Option<String>>> =
        futures::stream::iter(requests).map(send).buffered(super::CONCURRENCY).collect().await;
    results.into_iter().collect()
}
