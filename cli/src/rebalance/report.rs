//! The text that `levee rebalance` prints. Names come from clients and servers, so they are escaped.

use std::fmt::Write as _;

use indicatif::HumanBytes;
use levee_protocol::api::rebalance::{LeaderLoad, RebalancePlan, ReplicaMove, ServerLoad};

/// The servers before and after, and the moves.
pub(super) fn plan(plan: &RebalancePlan) -> String {
    let header = ["SERVER", "STATE", "REPLICAS", "BYTES"].map(str::to_owned);
    let mut text = crate::table::align(std::iter::once(header).chain(plan.servers.iter().map(row)));
    let _ = writeln!(text, "\n{}", summary(plan));
    for planned in &plan.moves {
        let _ = writeln!(text, "  {}", one_move(planned));
    }
    text
}

/// How the leaders are spread. Empty if the server does not report that.
pub(super) fn leaders(loads: &[LeaderLoad]) -> String {
    let counts: Vec<String> =
        loads.iter().map(|load| format!("{} on {}", load.streams, load.name.escape_debug())).collect();
    let counts = counts.join(", ");
    if loads.is_empty() {
        String::new()
    } else if loads.iter().any(|load| load.too_few) {
        format!(
            "The leaders are uneven: {counts}.\nThey move by themselves once a server has been healthy for a while, \
             unless a step-down placed them or `balance_leaders` is off.\n"
        )
    } else {
        format!("The leaders are as even as their placement allows: {counts}.\n")
    }
}

/// How many replicas, and how large.
pub(super) fn amount(moves: &[ReplicaMove]) -> String {
    let bytes = moves.iter().map(|planned| planned.bytes).fold(0, u64::saturating_add);
    format!("{} replica{} ({})", moves.len(), if moves.len() == 1 { "" } else { "s" }, HumanBytes(bytes))
}

pub(super) fn one_move(planned: &ReplicaMove) -> String {
    let (from, to) = (planned.from.escape_debug(), planned.to.escape_debug());
    format!(
        "{} from {from} to {to} ({})",
        stream(&planned.account, &planned.stream),
        HumanBytes(planned.bytes)
    )
}

pub(super) fn stream(account: &str, name: &str) -> String {
    format!("{} > {}", account.escape_debug(), name.escape_debug())
}

fn summary(plan: &RebalancePlan) -> String {
    let counts = || plan.servers.iter().map(|server| server.replicas);
    if plan.truncated {
        format!("To move first, before the rest is planned: {}", amount(&plan.moves))
    } else if !plan.moves.is_empty() {
        format!("To move: {}", amount(&plan.moves))
    } else if counts().max().unwrap_or(0) - counts().min().unwrap_or(0) <= 1 {
        "Nothing to move: the replicas are balanced.".to_owned()
    } else {
        "Nothing to move: tags, capacity, offline servers or moves in progress prevent a better balance."
            .to_owned()
    }
}

fn row(server: &ServerLoad) -> [String; 4] {
    let change =
        |now: String, planned: String| if now == planned { now } else { format!("{now} -> {planned}") };
    [
        server.name.escape_debug().to_string(),
        if server.online { "online" } else { "offline" }.to_owned(),
        change(server.replicas.to_string(), server.planned_replicas.to_string()),
        change(HumanBytes(server.bytes).to_string(), HumanBytes(server.planned_bytes).to_string()),
    ]
}
