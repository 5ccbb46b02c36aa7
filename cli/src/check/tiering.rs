//! Whether the server can use its object store.

use levee_config::levee::Tiering;

use super::{Finding, Verdict};

const CHECK: &str = "tiering";

pub(super) async fn check(settings: &Tiering) -> Finding {
    let location = &settings.location;
    match settings.examine().await {
        Ok(None) => Verdict::Ok.of(CHECK, format!("wrote, read, listed and deleted an object in {location}")),
        Ok(Some(refusal)) => Verdict::Warning.of(CHECK, format!("{location} will only grow: {refusal}")),
        Err(reason) => Verdict::Failed.of(CHECK, format!("{location}: {reason}")),
    }
}
