//! Whether a standby has its origin's messages, judged by their inventories and not by their lineages.
//!
//! A stream that takes writes never holds still. But a range of used sequences only loses messages, and the standby loses them
//! after its origin. So a standby that is read first has at least the origin's messages in each range, and equal counts mean equal
//! messages.

use std::cmp::Ordering;

use levee_protocol::api::site::inventory::Inventory;

/// The inventory of a standby, and that of its origin in the same ranges, which was taken afterwards.
#[derive(Debug)]
pub struct Comparison {
    /// The first of the two.
    pub standby: Inventory,
    /// The second.
    pub origin: Inventory,
}

impl Comparison {
    /// A difference that no lag explains.
    #[must_use]
    pub fn difference(&self) -> Option<String> {
        if self.standby.last_seq > self.origin.last_seq {
            return Some(self.ends());
        }
        self.find(&self.standby, Ordering::is_lt)
    }

    /// Any difference, for a standby that has drained its fenced origin.
    #[must_use]
    pub fn final_difference(&self) -> Option<String> {
        if self.standby.last_seq != self.origin.last_seq {
            return Some(self.ends());
        }
        self.find(&self.standby, Ordering::is_ne)
    }

    /// The removals that the standby still lacks in a later inventory of the same ranges.
    #[must_use]
    pub fn surplus(&self, later: &Inventory) -> Option<String> {
        self.find(later, Ordering::is_gt)
    }

    /// Describes the first range in which the standby has a wrong count, or other messages.
    fn find(&self, standby: &Inventory, is_wrong: fn(Ordering) -> bool) -> Option<String> {
        let mut first = 1;
        for (own, other) in standby.ranges.iter().zip(&self.origin.ranges) {
            let (last, has, wanted) = (own.last, own.messages, other.messages);
            if is_wrong(has.cmp(&wanted)) {
                return Some(format!(
                    "of the sequences {first} to {last}, the standby has {has} and its origin {wanted}"
                ));
            }
            let has_other_time = own.newest.zip(other.newest).is_some_and(|(own, other)| own != other);
            if has == wanted && (own.digest != other.digest || has_other_time) {
                return Some(format!(
                    "among the sequences {first} to {last}, the standby has other messages than its origin"
                ));
            }
            first = last.saturating_add(1);
        }
        None
    }

    fn ends(&self) -> String {
        format!(
            "the standby ends at sequence {} and its origin at {}",
            self.standby.last_seq, self.origin.last_seq
        )
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::site::inventory::RangeDigest;

    use super::*;

    /// Ranges of ten sequences, each with its count, digest and time.
    fn inventory(ranges: [(u64, u64, i64); 2]) -> Inventory {
        let range =
            |((messages, digest, time), last)| RangeDigest { last, messages, digest, newest: Some(time) };
        let (messages, ranges) =
            (ranges[0].0 + ranges[1].0, ranges.into_iter().zip([10, 20]).map(range).collect());
        Inventory { last_seq: 20, messages, ranges, ..Inventory::default() }
    }

    fn findings(standby: Inventory, origin: Inventory) -> [bool; 3] {
        let both = Comparison { standby, origin };
        [both.difference(), both.surplus(&both.standby), both.final_difference()].map(|found| found.is_some())
    }

    #[test]
    fn a_removal_in_flight_is_no_difference_and_hides_none_in_another_range() {
        for (standby, expected) in [
            ([(5, 1, 1), (5, 2, 2)], [false, false, false]),
            ([(6, 9, 1), (5, 2, 2)], [false, true, true]),
            ([(5, 1, 1), (4, 9, 2)], [true, false, true]),
            ([(6, 9, 1), (4, 9, 2)], [true, true, true]),
            ([(5, 1, 1), (5, 9, 2)], [true, true, true]),
            ([(5, 1, 1), (5, 2, 9)], [true, true, true]),
        ] {
            assert_eq!(
                findings(inventory(standby), inventory([(5, 1, 1), (5, 2, 2)])),
                expected,
                "{standby:?}"
            );
        }
    }
}
