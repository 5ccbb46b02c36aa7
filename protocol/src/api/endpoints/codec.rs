//! The bodies of carried endpoints, which travel on the subject of another (broker/design/structure.md).
//!
//! These bytes are released, and so is the error for each malformed body. Some bodies are read as NATS reads its own, in any case and
//! without nulls, and the others as plain JSON. A body that selects no carried endpoint belongs to the carrier.

#[cfg(test)]
mod tests;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Endpoint, Request};
use crate::api::call::json as to_json;
use crate::api::consumer_return::{Original, ReturnCheckRequest, ReturnRequest};
use crate::api::dry_run::DryRun;
use crate::api::envelope::{RequestBody, Strictness, parse_request};
use crate::api::erasure::ListRequest;
use crate::api::site::clients::{ClientsQuery, MoveRequest};
use crate::api::site::gap::GapRequest;
use crate::api::site::inventory::InventoryRequest;
use crate::api::site::protection::{
    DeletionRequest, LaterAccountsRequest, NameRecordRequest, Notice, OriginLossRequest, Policy, PruneRequest,
};
use crate::api::site::terms::{LATEST, PAGE_KEY, TermPageRequest, TermRequest};
use crate::api::site::witnesses::{LeaseRequest, WitnessRequest};
use crate::api::site::{CheckRequest, PromoteRequest, RefreshRequest};
use crate::api::{ApiError, ConsumerResetRequest, ResetPosition};
use crate::ids::GroupId;

/// In place of a stream's name, so that moving the clients needs the permissions of a failover of all streams.
pub(crate) const CLIENTS: &str = "$CLIENTS";

/// The request of a carried endpoint.
pub trait Carried: Sized {
    /// That endpoint.
    const ENDPOINT: Endpoint;

    /// A body that selects it.
    fn encode(&self) -> Vec<u8>;

    /// Reads a body that has selected it.
    fn decode(body: &[u8]) -> Result<Self, ApiError>;
}

impl Request<'_> {
    /// The same request with the endpoint that its body selects.
    #[must_use]
    pub fn identify(self, body: &[u8]) -> Self {
        let carried = match self.endpoint {
            Endpoint::ConsumerReset => on_reset(body),
            Endpoint::SiteInfo => on_info(body),
            Endpoint::SiteProtect => on_protect(body),
            Endpoint::SiteRefresh => on_refresh(body),
            Endpoint::SiteCheck => {
                plain(body).is_ok_and(|DryRun { declare }| !declare.is_empty()).then_some(Endpoint::DryRun)
            }
            Endpoint::SiteStatus => is_about_clients(body).then_some(Endpoint::ClientsStatus),
            Endpoint::SitePromote => {
                (self.stream == CLIENTS && is_about_clients(body)).then_some(Endpoint::ClientsMove)
            }
            Endpoint::SiteReclaim => (leaves_gap(body) == Ok(true)).then_some(Endpoint::SiteGap),
            Endpoint::SiteAccounts => if_decodes::<LaterAccountsRequest>(body),
            Endpoint::StreamDelete => if_decodes::<PruneRequest>(body),
            _ => None,
        };
        debug_assert!(carried.is_none_or(|carried| carried.carrier() == self.endpoint));
        Self { endpoint: carried.unwrap_or(self.endpoint), ..self }
    }
}

fn on_reset(body: &[u8]) -> Option<Endpoint> {
    if_decodes::<ReturnRequest>(body)
        .or_else(|| if_decodes::<ReturnCheckRequest>(body))
        .or_else(|| term_page(body).filter(|end| *end != LATEST).map(|_| Endpoint::ConsumerTerms))
}

fn on_info(body: &[u8]) -> Option<Endpoint> {
    let document: Value = lenient(body).ok()?;
    if !document["inventory"].is_null() {
        Some(Endpoint::SiteInventory)
    } else if document["terms"] == true {
        Some(Endpoint::SiteTerms)
    } else if document["deletion"] == true {
        Some(Endpoint::SiteDeletion)
    } else if document["erasures"] == true {
        Some(Endpoint::Erasures)
    } else if document["witnesses_around"].is_u64() {
        Some(Endpoint::SiteWitnesses)
    } else {
        document["lease_of"].is_object().then_some(Endpoint::SiteLease)
    }
}

fn on_protect(body: &[u8]) -> Option<Endpoint> {
    if_decodes::<Policy>(body).or_else(|| if_decodes::<Notice>(body))
}

fn on_refresh(body: &[u8]) -> Option<Endpoint> {
    if_decodes::<NameRecordRequest>(body).or_else(|| if_decodes::<OriginLossRequest>(body))
}

fn is_about_clients(body: &[u8]) -> bool {
    plain::<Value>(body).is_ok_and(|document| document["clients"].is_string())
}

fn if_decodes<T: Carried>(body: &[u8]) -> Option<Endpoint> {
    T::decode(body).ok().map(|_| T::ENDPOINT)
}

/// Requests whose own fields are the body, with the function that reads it.
macro_rules! documents {
    ($($request:ident $endpoint:ident $read:ident;)*) => {$(
        impl Carried for $request {
            const ENDPOINT: Endpoint = Endpoint::$endpoint;

            fn encode(&self) -> Vec<u8> {
                to_json(self)
            }

            fn decode(body: &[u8]) -> Result<Self, ApiError> {
                $read(body)
            }
        }
    )*};
}

documents! {
    ClientsQuery ClientsStatus plain;
    MoveRequest ClientsMove plain;
    LaterAccountsRequest SiteLaterAccounts plain;
    PruneRequest SitePrune plain;
    WitnessRequest SiteWitnesses lenient;
    LeaseRequest SiteLease lenient;
}

/// Requests without parameters, with the key that selects each.
macro_rules! flags {
    ($($request:ident $endpoint:ident $key:literal;)*) => {$(
        impl Carried for $request {
            const ENDPOINT: Endpoint = Endpoint::$endpoint;

            fn encode(&self) -> Vec<u8> {
                to_json(&json!({ $key: true }))
            }

            fn decode(_body: &[u8]) -> Result<Self, ApiError> {
                Ok(Self)
            }
        }
    )*};
}

flags! {
    GapRequest SiteGap "leave_gap";
    DeletionRequest SiteDeletion "deletion";
    TermRequest SiteTerms "terms";
    ListRequest Erasures "erasures";
}

/// Its carrier changes nothing on any release.
impl Carried for DryRun {
    const ENDPOINT: Endpoint = Endpoint::DryRun;

    fn encode(&self) -> Vec<u8> {
        to_json(self)
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        plain::<CheckRequest>(body).and_then(|_| plain(body))
    }
}

/// Reads the body of [`Endpoint::SiteCheck`]. It refuses a malformed dry run, which would otherwise pass as a check of nothing.
pub fn decode_check(body: &[u8]) -> Result<CheckRequest, ApiError> {
    let request = plain(body)?;
    plain::<DryRun>(body).map(|_| request)
}

/// Checks the body of [`Endpoint::SiteReclaim`]. A malformed request for a gap must not let a fenced stream accept writes.
pub fn decode_reclaim(body: &[u8]) -> Result<(), ApiError> {
    leaves_gap(body).map(drop)
}

/// The body of a promotion that leaves a gap. The key is the one that [`leaves_gap`] also reads in a reclaim.
pub(crate) fn encode_promotion_with_gap(request: &PromoteRequest) -> Vec<u8> {
    let mut body = json!(request);
    body["leave_gap"] = true.into();
    to_json(&body)
}

/// Whether the body of a promotion asks for a gap.
pub fn leaves_gap(body: &[u8]) -> Result<bool, ApiError> {
    #[derive(Deserialize)]
    struct Body {
        #[serde(default)]
        leave_gap: bool,
    }
    lenient(body).map(|Body { leave_gap }| leave_gap)
}

/// The `seq` of a return is an object, so a server that knows only resets refuses it. It would ignore another field, and reset the
/// whole consumer.
#[derive(Deserialize, Serialize)]
struct InSeq<T> {
    seq: T,
}

/// Nests the message once more, so that a server which knows only returns refuses the check.
#[derive(Deserialize, Serialize)]
struct InCheck {
    check: Original,
}

impl Carried for ReturnRequest {
    const ENDPOINT: Endpoint = Endpoint::ConsumerReturn;

    fn encode(&self) -> Vec<u8> {
        to_json(&InSeq { seq: self.0 })
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        plain(body).map(|InSeq { seq }| Self(seq))
    }
}

impl Carried for ReturnCheckRequest {
    const ENDPOINT: Endpoint = Endpoint::ConsumerReturnCheck;

    fn encode(&self) -> Vec<u8> {
        to_json(&InSeq { seq: InCheck { check: self.0 } })
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        plain(body).map(|InSeq { seq: InCheck { check } }| Self(check))
    }
}

/// nats-server ignores the field.
impl Carried for TermPageRequest {
    const ENDPOINT: Endpoint = Endpoint::ConsumerTerms;

    fn encode(&self) -> Vec<u8> {
        debug_assert_ne!(self.end, LATEST, "that would reset the consumer");
        to_json(&json!({ PAGE_KEY: self.end }))
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_reset(body)?;
        term_page(body).map(|end| Self { end }).ok_or_else(ApiError::bad_request)
    }
}

/// The body of a reset to the ack floor whose response has the stream's latest terms.
pub(crate) fn encode_reset_with_terms() -> Vec<u8> {
    to_json(&json!({ PAGE_KEY: LATEST }))
}

/// Reads the body of [`Endpoint::ConsumerReset`], and the page of terms that its response is to have.
pub fn decode_reset(body: &[u8]) -> Result<(ConsumerResetRequest, Option<u64>), ApiError> {
    Ok((parse_request(body, Strictness::Lenient)?, term_page(body)))
}

/// The `seq` is an object for the same reason as that of a return.
pub(crate) fn encode_reset_position(position: ResetPosition) -> Vec<u8> {
    to_json(&json!({ "seq": { "to": position } }))
}

/// The position in the body of [`Endpoint::ConsumerReset`]. A body without one is for [`decode_reset`].
pub fn decode_reset_position(body: &[u8]) -> Result<Option<ResetPosition>, ApiError> {
    let document: Value = plain(body).unwrap_or_default();
    document["seq"].get("to").map(ResetPosition::deserialize).transpose().map_err(ApiError::invalid_json)
}

fn term_page(body: &[u8]) -> Option<u64> {
    plain::<Value>(body).ok()?[PAGE_KEY].as_u64()
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct InventoryBody {
    inventory: Vec<u64>,
    after_seq: u64,
}

impl Carried for InventoryRequest {
    const ENDPOINT: Endpoint = Endpoint::SiteInventory;

    fn encode(&self) -> Vec<u8> {
        to_json(&InventoryBody { inventory: self.ends.clone(), after_seq: self.after_seq })
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        lenient(body).map(|InventoryBody { inventory, after_seq }| Self { ends: inventory, after_seq })
    }
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum ProtectBody {
    Policy(Policy),
    Notice(Notice),
}

impl Carried for Policy {
    const ENDPOINT: Endpoint = Endpoint::SitePolicy;

    fn encode(&self) -> Vec<u8> {
        to_json(&ProtectBody::Policy(self.clone()))
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let ProtectBody::Policy(policy) = plain(body)? else { return Err(ApiError::bad_request()) };
        Ok(policy)
    }
}

impl Carried for Notice {
    const ENDPOINT: Endpoint = Endpoint::SiteNotice;

    fn encode(&self) -> Vec<u8> {
        to_json(&ProtectBody::Notice(self.clone()))
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let ProtectBody::Notice(notice) = plain(body)? else { return Err(ApiError::bad_request()) };
        Ok(notice)
    }
}

/// Either value selects the request.
#[derive(Deserialize, Serialize)]
struct NameRecordBody {
    record: bool,
}

impl Carried for NameRecordRequest {
    const ENDPOINT: Endpoint = Endpoint::SiteNameRecord;

    fn encode(&self) -> Vec<u8> {
        to_json(&NameRecordBody { record: true })
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        plain::<NameRecordBody>(body).map(|_| Self)
    }
}

impl Carried for OriginLossRequest {
    const ENDPOINT: Endpoint = Endpoint::SiteOriginLoss;

    fn encode(&self) -> Vec<u8> {
        to_json(&RefreshRequest { group: Some(self.group.0), origin_loss: self.origin_loss })
    }

    fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let RefreshRequest { group, origin_loss } = lenient(body)?;
        Ok(Self { group: GroupId(group.ok_or_else(ApiError::bad_request)?), origin_loss })
    }
}

/// Checks the body of [`Endpoint::SiteRefresh`], which has no parameters. A malformed report of a loss must not pass as one.
pub fn decode_refresh(body: &[u8]) -> Result<(), ApiError> {
    lenient::<RefreshRequest>(body).map(drop)
}

fn plain<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(ApiError::invalid_json)
}

/// Reads a body as NATS does. Unknown fields are ignored, because the other site may run a later release.
fn lenient<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    struct Body<T>(T);

    impl<T: DeserializeOwned> RequestBody for Body<T> {
        fn read(document: Value, _unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
            serde_json::from_value(document).map(Self)
        }
    }
    parse_request(body, Strictness::Lenient).map(|Body(request)| request)
}
