//! The drill's warning about clients that would stay with a site that has lost power.

use levee_protocol::api::site::clients::{Detail, SLOW_PING_INTERVAL, SlowClients};

use crate::site::api::Snapshot;
use crate::site::clients;
use crate::table;

/// Counts and names the slow clients of the site whose loss is rehearsed.
pub(super) async fn warning(there: &Snapshot) -> Option<String> {
    match clients::read(there, Detail::Census).await {
        Ok(status) => describe(&status.census.slow, there.name()),
        Err(error) => Some(format!("How often the clients of {} ping is unknown: {error:#}", there.name())),
    }
}

fn describe(slow: &SlowClients, site: &str) -> Option<String> {
    let named = |(name, count): (&String, &u64)| match count {
        1 => name.clone(),
        _ => format!("{count} times {name}"),
    };
    let mut list = slow.names.iter().map(named).collect::<Vec<_>>().join(", ");
    if let more @ 1.. = slow.count.saturating_sub(slow.names.values().sum()) {
        list += &format!(" and {more} more");
    }
    (!slow.is_empty()).then(|| {
        format!(
            "Warning: if {site} loses power, {} may take minutes to notice, with more than {} s between pings: {list}. \
             Set their ping interval to 2 s.",
            table::count(slow.count, "client"),
            SLOW_PING_INTERVAL.as_secs()
        )
    })
}
