//! `/ipqueuesz`: the depth of internal queues. Empty ones are only listed with `all`.

use levee_reports::ipqueuesz::{Ipqueuesz, Queue};

use super::{InvalidParameter, MonitoringSource, Parameters};

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Ipqueuesz, InvalidParameter> {
    let all = parameters.boolean("all")?;
    let mut queues = source.queues();
    queues.retain(|queue| {
        (all || queue.pending + queue.in_progress > 0)
            && parameters.get("queues").is_none_or(|part| queue.name.contains(part.as_str()))
    });
    let depths = queues
        .into_iter()
        .map(|queue| (queue.name, Queue { pending: queue.pending, in_progress: queue.in_progress }));
    Ok(depths.collect())
}
