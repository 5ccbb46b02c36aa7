//! Works out what each target would change, and whether the server would refuse it, without changing anything
//! (broker/design/operations.md).
//!
//! Targets are planned in the order in which they are applied, and each sees the planned effects of those before it.

mod declarations;
mod existing;
mod moved;
mod removals;
mod resources;
mod streams;
mod survey;

use std::collections::BTreeMap;

use levee_client::Client;
use levee_events::resource::Bus;
use serde_json::Value;

use self::declarations::Declarations;
use self::streams::Stream;
use self::survey::Survey;
use super::Target;

/// The flags of `levee apply` that affect the plan.
pub(super) struct Flags {
    pub(super) dry_run: bool,
    pub(super) force: bool,
}

/// The state of the account after the targets that were planned so far.
pub(super) struct Plan<'a> {
    client: &'a Client,
    options: Flags,
    survey: Survey,
    declarations: Declarations,
    /// The streams that were looked up. `None` if there is no such stream.
    streams: BTreeMap<String, Option<Stream>>,
    /// The buses of the files.
    buses: BTreeMap<String, Bus>,
    /// The notes of the target that is being planned.
    notes: Vec<String>,
    /// Its [`Step::losses`].
    losses: Vec<String>,
    /// Its [`Step::request`].
    request: Option<Value>,
    /// Its [`Step::status`].
    status: Value,
    /// Whether it changes something that its own settings do not show, such as a stream.
    has_side_effect: bool,
}

/// What applying one target does.
pub(super) struct Step {
    /// Its settings now, as a file has them and without secrets. `None` if it does not exist.
    pub(super) before: Option<Value>,
    pub(super) after: Value,
    /// Whether it is known to change anything.
    pub(super) is_changed: bool,
    /// The `status` that the gateway shows for it now, or `null`.
    pub(super) status: Value,
    /// Other effects, such as removed messages.
    pub(super) notes: Vec<String>,
    /// The effects on streams that cannot be undone, each as the rest of a sentence about the target.
    pub(super) losses: Vec<String>,
    /// The settings to write, with secrets. `None` if it is left alone.
    pub(super) request: Option<Value>,
}

impl<'a> Plan<'a> {
    pub(super) async fn new(client: &'a Client, options: Flags) -> anyhow::Result<Self> {
        let survey = if options.dry_run { Survey::take(client).await? } else { Survey::default() };
        Ok(Self {
            client,
            options,
            survey,
            declarations: Declarations::default(),
            streams: BTreeMap::new(),
            buses: BTreeMap::new(),
            notes: Vec::new(),
            losses: Vec::new(),
            request: None,
            status: Value::Null,
            has_side_effect: false,
        })
    }

    /// The index of the first planned target that the server would refuse, and why.
    pub(super) async fn refusal(&self) -> Option<(usize, anyhow::Error)> {
        self.declarations.refusal(self.client).await
    }

    /// Plans the next target.
    pub(super) async fn add(&mut self, target: &Target, spec: &Value) -> anyhow::Result<Step> {
        self.request = Some(spec.clone());
        let (before, after) = match target {
            Target::Stream(_) | Target::Bucket(_) | Target::ObjectStore(_) => {
                self.stream(target, spec).await?
            }
            Target::Consumer { stream, name } => self.consumer(target, stream, name, spec).await?,
            Target::Schedule { bus, name } => self.schedule(bus, name, spec).await?,
            Target::Bus(_) | Target::Type { .. } | Target::Trigger { .. } | Target::Hook(_) => {
                self.resource(target, spec).await?
            }
        };
        self.declarations.target += 1;
        let is_changed = std::mem::take(&mut self.has_side_effect) || before.as_ref() != Some(&after);
        // Resources with an author are written in any case, because their secrets or the author's JWT may be new.
        let is_needless = !is_changed && matches!(target, Target::Bus(_) | Target::Type { .. });
        let request = self.request.take().filter(|_| !is_needless);
        let (notes, status) = (std::mem::take(&mut self.notes), self.status.take());
        let losses = std::mem::take(&mut self.losses);
        Ok(Step { before, after, is_changed, status, notes, losses, request })
    }
}
