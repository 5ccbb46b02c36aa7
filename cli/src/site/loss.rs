//! What an unplanned promotion loses, as far as a standby can know.

use levee_protocol::api::site::{Lag, Replication, SetAside};

use crate::table;

/// How far `copy` is behind one of its origins, as text. Once it is disconnected, the origin may have gone on without it.
pub(super) fn lag(copy: &Replication, lag: Option<&Lag>) -> String {
    let is_outdated =
        copy.is_lag_lower_bound && lag.is_some_and(|lag| !lag.connected && lag.last_contact.is_some());
    format!("{}{}", table::lag(lag), if is_outdated { " at the last contact" } else { "" })
}

/// What a promotion of `standby` would set aside now, if anything.
pub(super) fn late_note(standby: &Replication) -> Option<String> {
    let seq = standby.promotion_seq.filter(|_| standby.late_messages > 0)?;
    let messages = table::count(standby.late_messages, "later message");
    Some(format!("its last complete state ends at sequence {seq}, and a promotion sets {messages} aside"))
}

/// Where the messages are that a promotion has set aside.
pub(super) fn set_aside_note(SetAside { stream, messages, is_stored, error }: &SetAside) -> String {
    let what = format!("the promotion set {} aside", table::count(*messages, "message"));
    match (is_stored, error.as_str()) {
        (true, _) => format!("{what} in the stream {stream}"),
        (false, "") => format!("{what}, and the copy to the stream {stream} is not finished"),
        (false, error) => format!("{what}, and the copy to the stream {stream} fails for now: {error}"),
    }
}
