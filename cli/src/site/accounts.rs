//! The accounts that a command acts on: that of its user, or for the system account all that concern the other site.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_client::Client;
use levee_protocol::api::site::{ACCOUNTS_PAGE, AccountLinks, IMPORT_SITE, Role, StatusRequest};
use levee_protocol::api::{call, code};
use levee_protocol::ids::AccountName;
use serde::Serialize;

use crate::api_error;
use crate::connection::Connection;
use crate::exit::Exit;
use crate::site::api::{Api, NO_REMOTES, Snapshot};

/// Accounts that are worked on at a time.
pub(super) const CONCURRENCY: usize = 16;
/// Accounts that a note names.
const NAMED_MAX: usize = 20;
/// How long a server has to name its site. A hung one must not hold up a promotion for long.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Accounts {
    /// This site's state in each. Never empty.
    pub(super) snapshots: Vec<Snapshot>,
    /// The accounts that have only clients to move.
    pub(super) without_jetstream: Vec<Snapshot>,
    /// Names the accounts that were left out.
    pub(super) notes: Vec<String>,
    /// The links of each of `snapshots`, in their order. Empty for the user's own account.
    links: Vec<AccountLinks>,
}

/// Which accounts a command acts on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Scope {
    Own,
    All,
    /// All for a user of the system account, and otherwise the user's own.
    Managed,
}

impl Scope {
    pub(super) const fn of(all_accounts: bool, is_bare: bool) -> Self {
        match (all_accounts, is_bare) {
            (true, _) => Self::All,
            (false, true) => Self::Managed,
            (false, false) => Self::Own,
        }
    }
}

/// An entry of the output. It names its account if the command acts on all.
#[derive(Clone, Debug, Serialize)]
pub(super) struct InAccount<T> {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) account: String,
    #[serde(flatten)]
    pub(super) item: T,
}

impl Accounts {
    /// `from` is the other site, or `None` for any.
    pub(super) async fn connect(connection: &Connection, scope: Scope, from: Option<&str>) -> Result<Self> {
        let client = connection.client("levee site").await?;
        let read = async |account: &str| {
            Snapshot::read(Api::new(client.clone(), connection.timeout(), account)).await
        };
        let only = |own| Self {
            snapshots: vec![own],
            without_jetstream: Vec::new(),
            notes: Vec::new(),
            links: Vec::new(),
        };
        let (all, without_jetstream) = match scope {
            Scope::Own => return read("").await.map(only),
            Scope::All => list(&client).await?,
            Scope::Managed => match read("").await {
                // The system account has no JetStream, and no other such account may list the accounts.
                Err(error) if api_error::has_code(&error, code::NOT_ENABLED_FOR_ACCOUNT) => {
                    list(&client).await.map_err(|_| error)?
                }
                own => return own.map(only),
            },
        };
        // On a server without accounts, the only one is the user's own. The system account has no status.
        if matches!(&all[..], [only] if only.account == AccountName::global().as_str())
            && client.call(call::site_status(&StatusRequest::default())).await.is_ok()
        {
            return read("").await.map(only);
        }
        let concerns_site = |links: &AccountLinks| concerns(links, from);
        let (listed, others): (Vec<_>, Vec<_>) = all.into_iter().partition(concerns_site);
        let link = from.map_or_else(|| "any link".to_owned(), |from| format!("a link to {from}"));
        ensure!(!listed.is_empty(), "no account with JetStream is listed in {link}");
        let snapshots: Vec<Snapshot> = futures::stream::iter(&listed)
            .map(async |links| {
                read(&links.account).await.with_context(|| format!("account {}", links.account))
            })
            .buffered(CONCURRENCY)
            .try_collect()
            .await?;
        let without_jetstream = without_jetstream.into_iter().filter(concerns_site).map(|links| {
            snapshots[0].without_streams(Api::new(client.clone(), connection.timeout(), &links.account))
        });
        let without_jetstream = without_jetstream.collect();
        let names: Vec<&str> = others.iter().take(NAMED_MAX).map(|links| links.account.as_str()).collect();
        let more = if others.len() > NAMED_MAX {
            format!(" and {} more", others.len() - NAMED_MAX)
        } else {
            String::new()
        };
        let note = format!(
            "Accounts that are not listed in {link}, and so are not replicated: {}{more}.",
            names.join(", ")
        );
        let notes = (!others.is_empty()).then_some(note).into_iter().collect();
        Ok(Self { snapshots, without_jetstream, notes, links: listed })
    }

    /// Those that [`Self::connect`] would have chosen for this other site.
    pub(super) fn concerning(&self, from: &str) -> Vec<&Snapshot> {
        let is_concerned =
            |index: usize| self.links.get(index).is_none_or(|links| concerns(links, Some(from)));
        self.snapshots
            .iter()
            .enumerate()
            .filter(|(index, _)| is_concerned(*index))
            .map(|(_, here)| here)
            .collect()
    }

    /// Whether they are those of a user of the system account.
    pub(super) fn are_all(&self) -> bool {
        !self.snapshots[0].account().is_empty()
    }

    /// The site that `--from` names, or else the only other one.
    pub(super) fn other_site(&self, named: Option<&str>) -> Result<String> {
        if let Some(named) = named {
            return Ok(named.to_owned());
        }
        let here = &self.snapshots[0];
        let mut sites: BTreeSet<&str> = here.status.links.iter().map(|link| link.site.as_str()).collect();
        // A site that is lost for good may have been removed from the configuration.
        let streams = self.snapshots.iter().flat_map(|here| here.streams.values());
        let following = streams.filter(|stream| stream.role == Role::Standby && stream.site != IMPORT_SITE);
        sites.extend(following.map(|stream| stream.site.as_str()));
        match Vec::from_iter(sites)[..] {
            [only] => Ok(only.to_owned()),
            [] => bail!(NO_REMOTES),
            ref several => {
                bail!(
                    "site {} has several others, so name one with --from: {}",
                    here.name(),
                    several.join(", ")
                )
            }
        }
    }
}

/// Fails if the given servers are in several sites, as those of an application are, and `from` does not name the other one. Chance
/// would then decide in which site a command acts.
pub(super) async fn ensure_one_site(connection: &Connection, from: Option<&str>) -> Result<()> {
    let servers = connection.servers()?;
    if from.is_some() || servers.len() == 1 || connection.api_prefix()? != call::DEFAULT_PREFIX {
        return Ok(());
    }
    let attempts = servers.into_iter().map(|server| {
        tokio::time::timeout(GREETING_TIMEOUT, connection.connect_to(vec![server], "levee site"))
    });
    // The command's own connection reports the error if no server can be reached.
    let clients: Vec<Client> = join_all(attempts).await.into_iter().flatten().flatten().collect();
    let sites: BTreeSet<String> =
        clients.iter().filter_map(|client| client.nats().server_info().domain).collect();
    let sites = Vec::from_iter(sites);
    Exit::Invalid.ensure(
        sites.len() <= 1,
        format!(
            "the servers are in several sites ({}); give only those of the site to act on in --server or NATS_URL",
            sites.join(", ")
        ),
    )
}

fn concerns(links: &AccountLinks, from: Option<&str>) -> bool {
    links.linked.iter().chain(&links.follows).any(|site| from.is_none_or(|from| from == site))
}

/// The accounts with JetStream, and those without.
async fn list(client: &Client) -> Result<(Vec<AccountLinks>, Vec<AccountLinks>)> {
    let (mut accounts, mut others, mut offset) = (Vec::new(), Vec::new(), 0);
    loop {
        let list = client
            .call(call::site_accounts(&StatusRequest { offset, ..StatusRequest::default() }))
            .await
            .context("list the accounts")?;
        accounts.extend(list.accounts);
        others.extend(list.without_jetstream);
        offset += ACCOUNTS_PAGE;
        if offset >= list.total {
            return Ok((accounts, others));
        }
    }
}

impl<T> InAccount<T> {
    pub(super) fn all(account: &str, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = Self> {
        items.into_iter().map(move |item| Self { account: account.to_owned(), item })
    }
}

/// A note that concerns one account.
pub(super) fn note(account: &str, text: &str) -> String {
    if account.is_empty() { text.to_owned() } else { format!("Account {account}: {text}") }
}

/// Where a command has looked, for its errors.
pub(super) const fn scope(all_accounts: bool) -> &'static str {
    if all_accounts { "any account" } else { "this account" }
}
