//! Plans changes of the gateway's resources, and what they do to the streams of their buses.

use anyhow::Context as _;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{Bus, BusSpec, Trigger, TriggerSpec, secrets};
use levee_events::schema::check_compatible;
use levee_events::sink::Sink;
use levee_gateway::{KeptParts, bus_streams};
use levee_protocol::api::StreamConfig;
use levee_protocol::api::replicas;
use serde_json::{Map, Value, json};

use super::Plan;
use super::survey::or_warn;
use crate::apply::schedule::{self, Schedule};
use crate::apply::{Target, gateway, jetstream};

impl Plan<'_> {
    /// A bus, event type, trigger or hook before and after, without secrets.
    pub(super) async fn resource(
        &mut self,
        target: &Target,
        spec: &Value,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        if let Target::Bus(name) = target
            && target.is_only_named(spec)
            && let Some(kept) = self.named_bus(name).await?
        {
            return Ok((Some(kept.clone()), kept));
        }
        let mut before = gateway::get(self.client, &target.path().unwrap_or_default()).await?;
        let status = before.as_mut().and_then(|before| before.as_object_mut()?.shift_remove("status"));
        if let (Target::Trigger { bus, name }, Some(before), Some(status)) = (target, &before, &status) {
            self.existing_trigger(bus, name, before, spec, status);
            self.missing_consumer(bus, name, status).await;
        }
        self.status = status.unwrap_or_default();
        let spec = &match (target, &before) {
            (Target::Bus(name), Some(before)) => self.merged_bus(name, before, spec).await?,
            // As the server does, an entry without settings leaves the type alone.
            (Target::Type { .. }, Some(before)) if spec.as_object().is_some_and(Map::is_empty) => {
                before.clone()
            }
            _ => spec.clone(),
        };
        secrets::restore(&mut spec.clone(), before.as_ref()).map_err(|mut error| {
            error.detail += "; write the secret, {env: NAME} or {file: PATH} in its place";
            error
        })?;
        match (target, &before) {
            (Target::Bus(name), _) => self.bus(name, before.as_ref(), spec).await?,
            (Target::Trigger { bus, .. }, _) => self.trigger(bus, before.as_ref(), spec).await?,
            (Target::Hook(_), _) => {
                self.require_bus(spec["bus"].as_str().unwrap_or_default(), "/bus").await?
            }
            (Target::Type { .. }, Some(before)) if !self.options.force => check_schema(before, spec)?,
            _ => {}
        }
        Ok((before, secrets::redacted(spec)))
    }

    /// An entry with only `attempts` keeps the bus's other settings, and entries without `attempts` then keep those.
    async fn merged_bus(&mut self, name: &str, before: &Value, entry: &Value) -> anyhow::Result<Value> {
        let (parts, were_separate) =
            (KeptParts::of_entry(entry), gateway::has_separate_attempts(self.client, name).await?);
        let merged = parts.merge(entry, before, were_separate);
        if !were_separate && parts.has_separate_attempts(false) && merged == *before {
            self.has_side_effect = true;
            self.notes
                .push("its attempts now stay when an entry with its other settings omits them".to_owned());
        }
        let keys = merged.as_object().into_iter().flat_map(Map::keys);
        let kept: Vec<&str> = keys.map(String::as_str).filter(|key| entry.get(key).is_none()).collect();
        if !kept.is_empty() {
            self.notes.push(format!("it keeps {}", kept.join(", ")));
        }
        self.request = Some(merged.clone());
        Ok(merged)
    }

    /// Notes if writing a bus creates its stream of attempts again, or undoes an operator's edit of that.
    async fn stream_of_attempts(&mut self, name: &str, spec: &Value) -> Result<(), Invalid> {
        let Some(limits) = convert::<BusSpec>(spec)?.attempts else { return Ok(()) };
        let wanted = bus_streams::attempts(name, &limits, 1);
        let is_same =
            |found: StreamConfig| (found.max_age, found.max_bytes) == (wanted.max_age, wanted.max_bytes);
        // The user may lack the permission to read it.
        if self.config_of(&wanted.name).await.is_ok_and(|found| !found.is_some_and(is_same)) {
            self.has_side_effect = true;
            self.notes
                .push(format!("its stream {} is missing or has other limits, and is restored", wanted.name));
        }
        Ok(())
    }

    async fn bus(&mut self, name: &str, before: Option<&Value>, spec: &Value) -> anyhow::Result<()> {
        let bus = Bus::from_json(name, spec)?;
        let old = before.map(|before| Bus::from_json(name, before)).transpose()?;
        if let Some(old) = &old {
            let triggers = gateway::get(self.client, &format!("/v1/buses/{name}/triggers")).await?;
            bus_streams::check_change(
                old,
                &bus,
                triggers.as_ref().and_then(Value::as_object).map_or(0, Map::len),
            )?;
            let has_bindings = |spec: &Value| spec["bindings"].as_bool().unwrap_or_default();
            let mut triggers = triggers.iter().filter_map(Value::as_object).flat_map(Map::values);
            if before.is_some_and(has_bindings) != has_bindings(spec)
                && triggers.any(|trigger| trigger["order"] == "key")
            {
                let detail =
                    "this changes the keys of events, so first delete the triggers that order by key";
                return Err(Invalid::at("bindings", detail).into());
            }
        }
        match self.config_of(&bus.stream).await {
            Ok(existing) => self.stream_of_bus(name, &bus, old.as_ref(), existing).await?,
            // A user may be permitted to create a bus, and not to read its stream.
            Err(error) if error.is_unanswered() => {
                self.notes.push(format!("its stream was not checked: {error}"))
            }
            Err(error) => return Err(error.into()),
        }
        if before == Some(spec) {
            self.stream_of_attempts(name, spec).await?;
        }
        self.buses.insert(name.to_owned(), bus);
        Ok(())
    }

    pub(super) async fn stream_of_bus(
        &mut self,
        name: &str,
        bus: &Bus,
        old: Option<&Bus>,
        existing: Option<StreamConfig>,
    ) -> anyhow::Result<()> {
        if bus.spec.stream.is_some() {
            let config = existing.ok_or_else(|| Invalid::at("stream", "there is no such stream"))?;
            return Ok(bus_streams::check_existing(bus, &config)?);
        }
        let replicas = replicas::default_count(self.survey.servers.unwrap_or(1));
        let mut config = existing.clone().unwrap_or_else(|| bus_streams::events(name, bus, replicas));
        bus_streams::adjust(&mut config, bus, old);
        self.has_side_effect |= existing.as_ref() != Some(&config);
        // An operator may have edited the stream. The difference of the bus does not show that this is undone.
        if let Some((existing, old)) = existing.zip(old)
            && existing.max_age != config.max_age
            && existing.max_age != bus_streams::max_age(old)
        {
            let was = jetstream::shown(&Target::Stream(String::new()), &json!(existing));
            let was = was["max_age"].as_str().unwrap_or("unlimited");
            self.notes.push(format!("the bus replaces the max_age of stream {}, which is {was}", bus.stream));
        }
        let planned = self.request_stream(&bus.stream, &json!(config)).await;
        planned.map(drop).with_context(|| format!("its stream {}", bus.stream))
    }

    async fn trigger(&mut self, bus: &str, before: Option<&Value>, spec: &Value) -> anyhow::Result<()> {
        self.require_bus(bus, "").await?;
        // Placeholders are not valid secrets, and the stored ones were checked when they were written.
        let mut checked = spec.clone();
        if let Some(members) = checked.as_object_mut() {
            members.retain(|key, value| {
                !matches!(key.as_str(), "auth" | "signing")
                    || !value.to_string().contains(secrets::PLACEHOLDER)
            });
        }
        for pointer in secrets::SINKS {
            if let Some(sink) = checked.pointer_mut(pointer)
                && let Some(origin) = secrets::origin_if_masked(sink).map(str::to_owned)
            {
                *sink = origin.into();
            }
        }
        let trigger = Trigger::deferred(TriggerSpec::parse(&checked)?)?;
        if before.map(TriggerSpec::parse).transpose()?.is_some_and(|old| old.order != trigger.spec.order) {
            let detail = "the order can not be changed; delete the trigger and create it again";
            return Err(Invalid::at("order", detail).into());
        }
        if trigger.sink == Sink::Bus(bus.to_owned()) && trigger.transform.is_none() {
            let detail = "without a transform, the bus would drop each event as a duplicate of itself";
            return Err(Invalid::at("sink", detail).into());
        }
        let sinks =
            [("/sink", Some(&trigger.sink)), ("/delivery/deadLetterSink", trigger.dead_letter_sink.as_ref())];
        for (pointer, sink) in sinks {
            if let Some(Sink::Bus(name)) = sink {
                self.require_bus(name, pointer).await?;
            }
        }
        gateway::check_sinks(self.client, &checked).await?;
        if self.options.dry_run && trigger.dead_letter_sink.is_none() {
            self.dead_letters(bus).await?;
        }
        Ok(())
    }

    /// Plans the dead-letter stream that a trigger creates.
    async fn dead_letters(&mut self, name: &str) -> anyhow::Result<()> {
        let Some(bus) = self.buses.get(name) else { return Ok(()) };
        let (events, mut config) = (bus.stream.clone(), bus_streams::dead_letters(name, bus, 1));
        if let Some(None) = or_warn(self.config_of(&config.name).await, "the dead-letter stream") {
            config.num_replicas = self.config_of(&events).await?.map_or(1, |events| events.num_replicas);
            let planned = self.request_stream(&config.name, &json!(config)).await;
            planned.with_context(|| format!("its dead-letter stream {}", config.name))?;
        }
        Ok(())
    }

    /// A schedule before and after.
    pub(super) async fn schedule(
        &mut self,
        bus: &str,
        name: &str,
        spec: &Value,
    ) -> anyhow::Result<(Option<Value>, Value)> {
        let stream = match self.buses.get(bus) {
            Some(planned) => planned.stream.clone(),
            None => gateway::bus(self.client, bus).await?.stream,
        };
        let mut before = match schedule::read(self.client, &stream, &Schedule::subject(bus, name)).await? {
            None => gateway::get(self.client, &schedule::path(bus, name)).await?,
            message => message,
        };
        self.status = before
            .as_mut()
            .and_then(|before| before.as_object_mut()?.shift_remove("status"))
            .unwrap_or_default();
        Ok((before, json!(Schedule::parse(spec)?)))
    }

    /// `pointer` is the field that names the bus.
    async fn require_bus(&self, name: &str, pointer: &str) -> anyhow::Result<()> {
        if self.buses.contains_key(name)
            || gateway::may_exist(self.client, &format!("/v1/buses/{name}")).await?
        {
            return Ok(());
        }
        Err(Invalid { pointer: pointer.to_owned(), detail: format!("there is no bus {name:?}") }.into())
    }
}

fn check_schema(before: &Value, spec: &Value) -> Result<(), Invalid> {
    let (old, new) = (&before["schema"], &spec["schema"]);
    if old.is_null() || new.is_null() {
        return Ok(());
    }
    check_compatible(old, new).map_err(|mut error| {
        error.detail += "; --force replaces the schema anyway";
        error.within("schema")
    })
}
