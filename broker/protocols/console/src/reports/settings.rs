//! `/settings`: the options in effect for a consumer, and where their values come from, as in `levee option list`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_protocol::api::ConsumerLimits;
use levee_protocol::api::consumer_policy::ConsumerDefaults;
use serde::Serialize;

use super::Scope;
use super::consumers::{self, Name};
use super::inventory::{self, Detail};
use crate::console::Console;
use crate::input::Params;

#[derive(Serialize)]
pub(crate) struct Settings {
    /// By their keys in the metadata.
    options: BTreeMap<String, Setting>,
    /// The stream's, which fill the fields that a consumer omits. `None` if the viewer does not see the stream, whose defaults
    /// are then missing from `options`.
    consumer_limits: Option<ConsumerLimits>,
}

#[derive(Serialize)]
struct Setting {
    value: String,
    source: &'static str,
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(name): Params<Name>,
) -> Result<Json<Settings>, Problem> {
    let inventory = inventory::get(&console, scope.reach(), Detail::Consumers).await?;
    let (stream, consumer) = consumers::find(&scope, &inventory.view, name)?;
    let of_stream = stream.config.as_ref().filter(|_| scope.shows_stream(&stream.account, &stream.name));
    let defaults = of_stream.and_then(ConsumerDefaults::of);
    let options = consumer.config.iter().flat_map(|config| config.options_in_effect(defaults.as_ref()));
    Ok(Json(Settings {
        options: options.map(|(key, (value, source))| (key, Setting { value, source })).collect(),
        consumer_limits: of_stream.map(|config| config.consumer_limits),
    }))
}
