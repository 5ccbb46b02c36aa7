//! The author of a trigger, hook or schedule: the user that created it or took it over, and in whose name it works.

use std::sync::Arc;

use futures::FutureExt as _;
use http::StatusCode;
use levee_auth::{LoginRecord, Rejection, Standing};
use levee_protocol::ids::AccountName;

use super::{Access, CLIENTS_MAX, Client};
use crate::catalog::{Document, Entry};
use crate::problem::Problem;

/// An author that is still a user.
pub(crate) struct Author {
    pub(crate) standing: Standing,
    /// With its current permissions. `None` if they are unknown, because release 0.2 did not record its JWT.
    pub(crate) client: Option<Arc<Client>>,
}

impl Access {
    /// The author of a resource, or why it is no longer a user. Cancel safe.
    pub(crate) async fn author<T>(
        &self,
        account: &AccountName,
        resource: &Entry<T>,
    ) -> Result<Arc<Author>, Rejection> {
        let is_usable = |author: &&Arc<Author>| {
            self.users.holds(&author.standing)
                && author.client.as_ref().is_none_or(|client| !client.streams.is_closed())
        };
        let known = self.authors.read().get(&resource.revision).filter(is_usable).cloned();
        if let Some(author) = known {
            return Ok(author);
        }
        self.users.load(account).await?;
        let Document { user, login, .. } = &resource.document;
        let standing = self.users.check(account, user, login)?;
        let key = (account.clone(), Some(user.clone()));
        let client = standing.identity.clone().map(|identity| self.client(key, identity));
        let (author, mut authors) = (Arc::new(Author { standing, client }), self.authors.write());
        if authors.len() >= CLIENTS_MAX {
            authors.clear();
        }
        authors.insert(resource.revision, Arc::clone(&author));
        Ok(author)
    }

    /// The client with which a trigger or hook publishes.
    pub(crate) async fn on_behalf_of<T>(
        &self,
        account: &AccountName,
        resource: &Entry<T>,
    ) -> Result<Arc<Client>, Problem> {
        let client = match self.author(account, resource).await {
            Ok(author) => author.client.clone().ok_or_else(|| UNKNOWN_RIGHTS.to_owned()),
            Err(rejection) => Err(rejection.to_string()),
        };
        client.map_err(|cause| Problem::unavailable(suspension(&resource.document, &cause)))
    }

    /// Why [`Self::on_behalf_of`] would fail, if that is known without waiting for the account's JWT.
    pub(crate) fn known_suspension(&self, account: &AccountName, resource: &Document) -> Option<String> {
        let loaded = self.users.load(account).now_or_never()?;
        match loaded.and_then(|()| self.users.check(account, &resource.user, &resource.login)) {
            Ok(standing) => standing.identity.is_none().then(|| suspension(resource, UNKNOWN_RIGHTS)),
            Err(rejection) => Some(suspension(resource, &rejection.to_string())),
        }
    }

    /// The record of a caller's login. Fails if it could not be checked later, as for a request that came through an import.
    pub(crate) fn record(&self, client: &Client) -> Result<LoginRecord, Problem> {
        let record = LoginRecord::of(&client.identity);
        self.users.check(client.account(), &client.identity.user, &record).map_err(|rejection| {
            let detail =
                format!("this needs a user of the account that is logged in at this server: {rejection}");
            Problem::new(StatusCode::FORBIDDEN, detail)
        })?;
        Ok(record)
    }
}

/// Why a resource can not publish if [`Author::client`] is `None`.
pub(crate) const UNKNOWN_RIGHTS: &str = "release 0.2 did not record the user's permissions and expiry";

/// How the author is replaced.
pub(crate) const TAKE_OVER: &str =
    "a permitted user takes it over with `levee apply --take-over`, or a PUT with ?keep_author=false";

/// Explains why a resource does not work, and what to do.
pub(crate) fn suspension(resource: &Document, cause: &str) -> String {
    format!("its author {:?} has no access: {cause}; {TAKE_OVER}", resource.user)
}
