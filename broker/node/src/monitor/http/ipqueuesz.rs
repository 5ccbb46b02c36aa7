//! `/ipqueuesz`: the depth of internal queues. Empty ones are only listed with `all`.

use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, boolean};

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Value, String> {
    let all = boolean(parameters, "all")?;
    let mut queues = source.queues();
    queues.retain(|queue| {
        (all || queue.pending + queue.in_progress > 0)
            && parameters.get("queues").is_none_or(|part| queue.name.contains(part.as_str()))
    });
    queues.sort_by(|a, b| a.name.cmp(&b.name));
    let shown = queues.into_iter().map(|queue| {
        let mut depth = json!({ "pending": queue.pending });
        if queue.in_progress > 0 {
            depth["in_progress"] = json!(queue.in_progress);
        }
        (queue.name, depth)
    });
    Ok(shown.collect())
}
