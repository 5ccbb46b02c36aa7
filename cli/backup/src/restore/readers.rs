//! The consumers of a replaced stream that its backup lacks. An interest stream keeps those of mirrors and sources, or it would
//! drop its messages until these have reconnected. The plan names the others.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use levee_protocol::api::{
    ConsumerConfig, ConsumerInfo, DeliverPolicy, NamesRequest, RetentionPolicy, StreamConfig, call, code,
};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feed::ConsumerState;

use super::plan::Plan;
use super::saved::Saved;
use crate::cluster::Api;
use crate::repository::CONCURRENT_REQUESTS;
use crate::{Error, NAMES_SHOWN, Progress};

/// The readers' consumers of the stream that `restored` replaces.
pub(super) async fn of_replaced(
    api: &Api,
    restored: &StreamConfig,
    progress: &dyn Progress,
) -> Result<Vec<ConsumerState>, Error> {
    if restored.retention != RetentionPolicy::Interest {
        return Ok(Vec::new());
    }
    match durables(api, &restored.name).await {
        Ok(configs) => Ok(configs.into_iter().filter(|config| config.sourcing).map(from_the_start).collect()),
        Err(error) if error.ends_command() => Err(error),
        Err(error) => {
            progress.note(&format!(
                "{}: its consumers cannot be listed, so it keeps no messages for a mirror or source in another account or \
                 site that is newer than the backup, until that has reconnected: {error}",
                restored.name
            ));
            Ok(Vec::new())
        }
    }
}

/// A notice for each stream whose replacement lacks some of its durable consumers, as far as those can be listed.
pub(super) async fn deleted(api: &Api, plan: &Plan) -> Vec<(String, String)> {
    let replacing = plan.steps.values().filter(|step| step.replaces);
    let units: BTreeMap<&str, &Saved> = replacing.map(|step| (step.saved.unit(), &step.saved)).collect();
    let notices = futures::stream::iter(units).map(async |(unit, saved)| {
        let configs = durables(api, unit).await.ok()?.into_iter().filter(|config| !config.sourcing);
        let names: Vec<String> = configs
            .map(|config| config.durable_name)
            .filter(|name| !saved.consumers.contains(name))
            .collect();
        let (count, shown) = (names.len(), names.chunks(NAMES_SHOWN).next()?.join(", "));
        let text = format!(
            "the backup lacks {count} of its consumers, whose applications must create them again: {shown}"
        );
        Some((unit.to_owned(), text))
    });
    notices.buffered(CONCURRENT_REQUESTS).collect::<Vec<_>>().await.into_iter().flatten().collect()
}

/// The durable consumers of a stream; none if it does not exist.
async fn durables(api: &Api, stream: &str) -> Result<Vec<ConsumerConfig>, Error> {
    let configs = all(api, stream).await?.into_iter().filter_map(|info| info.config);
    Ok(configs.filter(ConsumerConfig::is_durable).collect())
}

/// The consumers of a stream; none if it does not exist.
pub(super) async fn all(api: &Api, stream: &str) -> Result<Vec<ConsumerInfo>, Error> {
    let (mut consumers, mut offset) = (Vec::new(), 0);
    loop {
        let request = NamesRequest { offset: offset as i64, ..NamesRequest::default() };
        // Without retries, because a stream is often replaced for having no leader.
        let page = match api.call_once(&call::consumer_list(stream, &request)).await {
            Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => return Ok(consumers),
            page => page?,
        };
        if !page.missing.is_empty() {
            return Err(levee_client::Error::Incomplete(page.missing).into());
        }
        consumers.extend(page.consumers);
        offset += page.limit.max(1);
        if offset >= page.total {
            return Ok(consumers);
        }
    }
}

/// The consumer without its position, which belongs to the replaced stream. The reader settles what it already has.
fn from_the_start(config: ConsumerConfig) -> ConsumerState {
    let name = config.durable_name.clone();
    let config = ConsumerConfig {
        deliver_policy: DeliverPolicy::All,
        opt_start_seq: 0,
        opt_start_time: None,
        ..config
    };
    ConsumerState::new(&name, &ArchivedConsumer { config, ..ArchivedConsumer::default() })
}
