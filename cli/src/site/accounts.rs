//! The accounts that a command acts on: that of its user, or with `--all-accounts` all that concern the other site.

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_client::Client;
use levee_protocol::api::call;
use levee_protocol::api::site::{ACCOUNTS_PAGE, AccountLinks, StatusRequest};
use levee_protocol::ids::AccountName;
use serde::Serialize;

use crate::connection::Connection;
use crate::site::api::{Api, Snapshot};

/// Accounts that are worked on at a time.
pub(super) const CONCURRENCY: usize = 16;
/// Accounts that a note names.
const NAMED_MAX: usize = 20;

pub(super) struct Accounts {
    /// This site's state in each. Never empty.
    pub(super) snapshots: Vec<Snapshot>,
    /// Names the accounts that were left out.
    pub(super) notes: Vec<String>,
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
    pub(super) async fn connect(
        connection: &Connection,
        all_accounts: bool,
        from: Option<&str>,
    ) -> Result<Self> {
        ensure!(!all_accounts || connection.account.is_none(), "pass either --account or --all-accounts");
        let client = connection.client("levee site").await?;
        let read = async |account: &str| {
            Snapshot::read(Api::new(client.clone(), connection.timeout(), account)).await
        };
        if !all_accounts {
            return Ok(Self { snapshots: vec![read("").await?], notes: Vec::new() });
        }
        let all = list(&client).await?;
        // On a server without accounts, the only one is the user's own. The system account has no status.
        if matches!(&all[..], [only] if only.account == AccountName::global().as_str())
            && client.call(call::site_status(&StatusRequest::default())).await.is_ok()
        {
            return Ok(Self { snapshots: vec![read("").await?], notes: Vec::new() });
        }
        let concerns_site = |links: &AccountLinks| {
            links.linked.iter().chain(&links.follows).any(|site| from.is_none_or(|from| from == site))
        };
        let (listed, others): (Vec<_>, Vec<_>) = all.into_iter().partition(concerns_site);
        let link = from.map_or_else(|| "any link".to_owned(), |from| format!("a link to {from}"));
        ensure!(!listed.is_empty(), "no account with JetStream is listed in {link}");
        let snapshots = futures::stream::iter(&listed)
            .map(async |links| {
                read(&links.account).await.with_context(|| format!("account {}", links.account))
            })
            .buffered(CONCURRENCY)
            .try_collect()
            .await?;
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
        Ok(Self { snapshots, notes: (!others.is_empty()).then_some(note).into_iter().collect() })
    }
}

async fn list(client: &Client) -> Result<Vec<AccountLinks>> {
    let (mut accounts, mut offset) = (Vec::new(), 0);
    loop {
        let page = client
            .call(call::site_accounts(&StatusRequest { offset, ..StatusRequest::default() }))
            .await
            .context("list the accounts")?;
        accounts.extend(page.accounts);
        offset += ACCOUNTS_PAGE;
        if offset >= page.total {
            return Ok(accounts);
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
