//! Checks whether deliveries have subscribers, and whether those keep up.

use levee_broker_core::consumer::Dispatch;

use super::Driver;
use crate::jetstream::consumer::Context;
use crate::jetstream::consumer::host::Host;
use crate::router::outbound::Pressure;
use crate::router::table::Interest;
use crate::router::{AccountTable, RouteBatch};

impl<H: Host> Driver<H> {
    /// Suspends delivery to clients whose outbound buffers are nearly full: more would disconnect them, or
    /// drop messages to their node. A client that reads nothing is disconnected anyway, which ends its
    /// interest.
    pub(super) fn check_capacity(&self, dispatch: &mut Dispatch, route: &mut RouteBatch) {
        if route.take_near_limit() || dispatch.has_backpressure() {
            let table = self.cx.router.account(&self.cx.account);
            let is_full = |table: &AccountTable, subject: &[u8]| !subject_has_capacity(table, subject);
            dispatch.check_capacity(&|subject| {
                !is_full(&table, subject) && !table.any_crossing(subject, &is_full)
            });
        }
    }
}

/// Whether a subscriber of the subject has capacity, or there is none to wait for. Subscriptions that start
/// with a wildcard, which monitor a whole account, are ignored.
fn subject_has_capacity(table: &AccountTable, subject: &[u8]) -> bool {
    let (mut some_have, mut some_lack) = (false, false);
    table.for_each_match(subject, |interest| {
        let (filter, is_there, has_room) = match interest {
            Interest::Local(one) => {
                let pressure = one.owner.outbound.pressure();
                (&one.filter, one.is_open() && pressure != Pressure::Gone, pressure != Pressure::Hard)
            }
            Interest::Remote(one) => (&one.filter, one.link.is_connected(), one.link.has_capacity()),
        };
        if is_there && !matches!(filter.first(), Some(b'>' | b'*')) {
            some_have |= has_room;
            some_lack |= !has_room;
        }
    });
    some_have || !some_lack
}

/// Returns the interest check. On a queue group's deliver subject only its members count; on other subjects
/// every subscriber does, and so does a stream that lists a push consumer's subject.
pub(super) fn interest<'a, H>(
    cx: &'a Context<H>,
    dispatch: &Dispatch,
) -> impl Fn(&[u8]) -> bool + use<'a, H> {
    let grouped = dispatch.deliver_group().map(|(subject, group)| (subject.to_owned(), group.to_owned()));
    let deliver_subject = dispatch.deliver_subject().filter(|_| grouped.is_none()).cloned();
    move |subject| {
        let is_for_group = |(deliver, _): &&(String, String)| subject == deliver.as_bytes();
        let group = grouped.as_ref().filter(is_for_group).map_or("", |(_, group)| group.as_str());
        cx.router.has_group_interest(&cx.account, subject, group.as_bytes())
            || (deliver_subject.as_deref() == Some(subject)
                && cx.router.is_stream_subject(&cx.account, subject))
    }
}
