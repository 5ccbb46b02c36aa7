//! What `apply` leaves as it is: a bus that the files only name, and the pause, the position and the order of a trigger.

use levee_events::resource::secrets;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use serde_json::{Value, json};

use super::Plan;
use crate::apply::origin::Origin;
use crate::apply::{Target, gateway};

impl Plan<'_> {
    /// The settings of a bus whose entry has none. `None` if the bus has to be created.
    pub(super) async fn named_bus(&mut self, name: &str) -> anyhow::Result<Option<Value>> {
        let path = format!("/v1/buses/{name}");
        // A user may be permitted to manage a trigger, and not to read its bus.
        if gateway::is_forbidden(self.client, &path).await? {
            self.request = None;
            return Ok(Some(json!({})));
        }
        let Some(Value::Object(mut settings)) = gateway::get(self.client, &path).await? else {
            return Ok(None);
        };
        settings.shift_remove("status");
        if !settings.is_empty() {
            let keys: Vec<&str> = settings.keys().map(String::as_str).collect();
            self.notes.push(format!("its entry has no settings, so it keeps {}", keys.join(", ")));
        }
        let (settings, bus) = (Value::Object(settings), gateway::bus(self.client, name).await?);
        if matches!(self.config_of(&bus.stream).await, Ok(None)) {
            self.notes.push(format!("its stream {} is missing, and is created again", bus.stream));
            self.stream_of_bus(name, &bus, None, None).await?;
            self.request = Some(settings.clone());
        } else {
            self.request = None;
        }
        self.buses.insert(name.to_owned(), bus);
        Ok(Some(settings))
    }

    /// The settings of an ordered Knative trigger that exists as an unordered one. Release 0.5.0 has imported them all so, and an
    /// order can not be changed.
    pub(in crate::apply) async fn without_imported_order(
        &mut self,
        target: &Target,
        spec: &Value,
        origin: &Origin,
    ) -> anyhow::Result<Option<Value>> {
        if !matches!(target, Target::Trigger { .. })
            || origin.is_in_section("buses")
            || spec["order"] != "key"
        {
            return Ok(None);
        }
        let before = gateway::get(self.client, &target.path().unwrap_or_default()).await?;
        if before.is_none_or(|before| before["order"] == "key") {
            return Ok(None);
        }
        self.notes
            .push("it stays unordered despite its annotation; delete it to change its order".to_owned());
        let mut settings = spec.as_object().cloned().unwrap_or_default();
        settings.shift_remove("order");
        Ok(Some(Value::Object(settings)))
    }

    /// Notes if writing a trigger creates its consumer again.
    pub(super) async fn missing_consumer(&mut self, bus: &str, name: &str, status: &Value) {
        if !status["lag"].is_null() || status["state"] == "standby" {
            return;
        }
        // A stream without a leader shows no lag either.
        if let Some(known) = self.buses.get(bus) {
            let consumer = format!("{TRIGGER_PREFIX}{bus}:{name}");
            if !matches!(self.client.consumer_config(&known.stream, &consumer).await, Ok(None)) {
                return;
            }
        }
        self.has_side_effect = true;
        self.notes.push("its consumer is missing, and is created again".to_owned());
    }

    /// Notes what happens to the pause and the position of a trigger that exists.
    pub(super) fn existing_trigger(
        &mut self,
        bus: &str,
        name: &str,
        before: &Value,
        spec: &Value,
        status: &Value,
    ) {
        if before["from"] != spec["from"] && !spec["from"].is_null() {
            let note = "`from` applies only to a new trigger, so it keeps its position; delete it to start elsewhere";
            self.notes.push(note.to_owned());
        }
        if status["state"] != "paused" {
            return;
        }
        if *before != secrets::redacted(spec) {
            self.notes.push("it is paused, and the change resumes it".to_owned());
            return;
        }
        let stream = self.buses.get(bus).map_or("STREAM", |bus| bus.stream.as_str());
        self.notes.push(format!(
            "it stays paused; use `nats consumer resume {stream} {TRIGGER_PREFIX}{bus}:{name}`"
        ));
    }
}
