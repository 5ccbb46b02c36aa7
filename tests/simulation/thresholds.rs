//! Lowers the product's [thresholds](levee_broker_core::threshold), so that small streams take the paths of large ones.

use levee_broker_core::threshold;

use crate::rng::Rng;

/// Names the only thresholds that seeds may lower, separated by commas. This narrows down the cause of a failure.
pub(crate) const ONLY: &str = "LEVEE_SIM_THRESHOLDS";

/// Whether a seed lowers any.
pub(crate) fn are_drawn(seed: u64) -> bool {
    !std::env::var(ONLY).is_ok_and(|only| only.is_empty()) && Rng::new(seed, "thresholds").percent(70)
}

/// Lowers most thresholds of this process, in which all servers run. `report` gets each choice when the product first needs it.
pub(crate) fn lower(seed: u64, report: impl Fn(&str, u8) + Send + 'static) {
    let only = std::env::var(ONLY).ok();
    threshold::lower(move |name| {
        // One generator each, so that a new threshold leaves the others of a seed as they are.
        let mut rng = Rng::new(seed, name);
        let is_allowed = only.as_ref().is_none_or(|only| only.split(',').any(|allowed| allowed == name));
        let factor = (is_allowed && rng.percent(75)).then(|| rng.pick(&[1, 1, 2, 4, 8]))?;
        report(name, factor);
        Some(factor)
    });
}
