//! `/keys`: the keys of a key-value bucket. Their history, puts and deletes are ordinary messages.

use axum::Json;
use levee_gateway::Problem;
use levee_protocol::ids::StreamName;
use levee_protocol::record::Record;
use levee_protocol::subject::{has_wildcard, is_valid_filter};
use levee_protocol::wire::headers::HeaderBlock;
use serde::{Deserialize, Serialize};

use super::message::{Message, PREVIEW_BYTES};
use super::subjects::{Named, Names, Subjects};
use crate::access::User;
use crate::input::{Paging, Params, Search};

#[derive(Deserialize)]
pub(crate) struct Bucket {
    pub(super) bucket: StreamName,
}

#[derive(Serialize)]
pub(crate) struct Key {
    key: String,
    revisions: u64,
    operation: Operation,
    message: Message,
}

/// What a revision does to its key.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Operation {
    Put,
    Del,
    Purge,
}

pub(crate) async fn list(
    User(client): User,
    Params(Bucket { bucket }): Params<Bucket>,
    Params(paging): Params<Paging>,
) -> Result<Json<Names<Key>>, Problem> {
    // The stream applies a filter itself, so that one reaches every key of a large bucket.
    let is_filter = is_valid_filter(paging.search.as_bytes()) && has_wildcard(paging.search.as_bytes());
    let (filter, search) =
        if is_filter { (paging.search.as_str(), "") } else { (">", paging.search.as_str()) };
    let subjects = Subjects {
        stream: format!("KV_{bucket}"),
        // A mirror keeps the subjects of its origin's bucket.
        filter: format!("$KV.*.{filter}"),
        search: Search::new(search),
        name_of: |subject| subject.splitn(3, '.').nth(2).map(str::to_owned),
    };
    subjects.list(&client, &paging, |named, newest| Some(Key::of(named, newest))).await.map(Json)
}

impl Operation {
    pub(crate) fn of(revision: &Record) -> Self {
        let headers = HeaderBlock(&revision.header);
        match (headers.get_str("KV-Operation"), headers.get_str("Nats-Marker-Reason")) {
            (Some("DEL"), _) | (None, Some("Remove")) => Self::Del,
            (Some("PURGE"), _) | (None, Some(_)) => Self::Purge,
            _ => Self::Put,
        }
    }
}

impl Key {
    fn of(named: Named, newest: &Record) -> Self {
        Self {
            key: named.name,
            revisions: named.messages,
            operation: Operation::of(newest),
            message: Message::of(newest, PREVIEW_BYTES),
        }
    }
}
