//! Whether the server can use its object store.

use levee_broker::config::levee::Tiering;

use super::{Finding, Verdict};

const CHECK: &str = "tiering";

pub(super) async fn check(settings: &Tiering) -> Finding {
    let location = &settings.location;
    match settings.probe().await {
        Ok(()) => Verdict::Ok.of(CHECK, format!("wrote, read, listed and deleted an object in {location}")),
        Err(reason) => Verdict::Failed.of(CHECK, format!("{location}: {reason}")),
    }
}
