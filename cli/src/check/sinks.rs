//! Whether the configuration allows the sinks of the triggers in the store.

use levee_config::Config;
use levee_gateway::{GatewayBlock, forbidden_sinks};

use super::{Finding, Verdict};
use crate::table::printable;

const CHECK: &str = "sinks";

/// Has no findings without the event gateway, or before the first start.
pub(super) fn check(config: &Config) -> Vec<Finding> {
    let (Some(gateway), Some(jetstream)) = (config.frontend::<GatewayBlock>(), &config.jetstream) else {
        return Vec::new();
    };
    let dir = jetstream.data_dir();
    if !levee_offline::is_store(&dir) {
        return Vec::new();
    }
    let resources = match levee_offline::resources(&dir, jetstream.encryption.as_ref()) {
        Ok(resources) => resources,
        Err(error) => return vec![Verdict::Warning.of(CHECK, format!("cannot read the triggers: {error}"))],
    };
    let parts = resources.iter().map(|one| (one.account.as_str(), one.path.as_slice(), one.body.as_str()));
    let forbidden = forbidden_sinks(gateway, parts);
    if forbidden.is_empty() {
        return vec![Verdict::Ok.of(CHECK, "no stored trigger has a forbidden address")];
    }
    forbidden.iter().map(|detail| Verdict::Failed.of(CHECK, printable(detail))).collect()
}
