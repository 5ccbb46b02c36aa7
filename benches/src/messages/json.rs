//! Synthetic order events: fixed keys, with random identifiers, amounts and words.

use std::sync::OnceLock;

use serde_json::json;

use super::{POOL_BYTES, mix};

/// The size of each event.
pub const BYTES: usize = 1024;
const WORDS: [&str; 16] = [
    "black", "cable", "cotton", "desk", "filter", "garden", "glass", "jacket", "kettle", "lamp", "large",
    "outdoor", "set", "small", "steel", "wireless",
];

/// Event `n`.
pub(super) fn payload(n: u64) -> &'static [u8] {
    static POOL: OnceLock<Vec<String>> = OnceLock::new();
    let pool = POOL.get_or_init(|| (0..(POOL_BYTES / BYTES) as u64).map(event).collect());
    pool[n as usize % pool.len()].as_bytes()
}

fn event(n: u64) -> String {
    let random = |field: u64| mix(n << 16 | field);
    let id = |field: u64| format!("{:016x}{:016x}", random(field), random(field + 1));
    let words = |field: u64, count: u64| {
        (0..count)
            .map(|at| WORDS[random(field << 8 | at) as usize % WORDS.len()])
            .collect::<Vec<_>>()
            .join(" ")
    };
    let item = |field: u64| {
        json!({
            "sku": format!("SKU-{:06}", random(field) % 50_000), "name": words(field, 3),
            "quantity": 1 + random(field + 1) % 5, "unit_price_cents": random(field + 2) % 20_000, "currency": "EUR",
        })
    };
    let mut event = json!({
        "id": id(0), "type": "com.example.order.created", "trace_id": id(2),
        "time": format!("2026-01-01T12:{:02}:{:02}.{:06}Z", n / 60 % 60, n % 60, random(4) % 1_000_000),
        "customer": { "id": id(5), "email": format!("user{}@example.com", random(7) % 1_000_000) },
        "shipping": { "street": words(8, 2), "postal_code": random(9) % 100_000, "method": "standard" },
        "items": ([10, 20, 30, 40, 50].map(item)),
        "note": "",
    });
    let missing = BYTES - event.to_string().len();
    event["note"] = words(60, 100)[..missing].into();
    event.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_events_have_the_same_size_and_differ() {
        assert!((0..5000).all(|n| payload(n).len() == BYTES && payload(n) != payload(n + 1)));
    }
}
