//! Helpers for unit tests.

use std::time::Duration;

/// Waits for something that other tasks bring about.
pub async fn wait_until(what: &str, mut is: impl FnMut() -> bool) {
    for _ in 0..2000 {
        if is() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("never: {what}");
}
