//! Reporting: medians and ranges, ratios, tables, and the results page.

use crate::figures::{Figure, Outcome};
use crate::results::Results;
use crate::servers::Side;

pub mod chart;
pub mod page;
mod selection;
pub mod table;

/// The runs of one row.
pub struct Measured<'a> {
    /// The row's name.
    pub name: &'a str,
    ours: Vec<&'a Outcome>,
    theirs: Vec<&'a Outcome>,
}

/// One figure over several runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The middle one, or the mean of the middle two.
    pub median: f64,
    /// The lowest.
    pub low: f64,
    /// The highest.
    pub high: f64,
}

impl<'a> Measured<'a> {
    /// The runs of the row with this name, if both sides have any.
    #[must_use]
    pub fn of(name: &'a str, results: &'a Results) -> Option<Self> {
        let ours = results.outcomes(name, Side::Levee);
        // A row runs against only one of the two.
        let theirs = [Side::Nats, Side::NatsSynced].map(|side| results.outcomes(name, side)).concat();
        (!ours.is_empty() && !theirs.is_empty()).then_some(Self { name, ours, theirs })
    }

    /// Our figure.
    #[must_use]
    pub fn ours(&self, figure: Figure) -> Option<Spread> {
        spread(&self.ours, figure)
    }

    /// Their figure.
    #[must_use]
    pub fn theirs(&self, figure: Figure) -> Option<Spread> {
        spread(&self.theirs, figure)
    }

    /// Our median divided by theirs, if neither is zero.
    #[must_use]
    pub fn ratio(&self, figure: Figure) -> Option<f64> {
        // CPU time has a resolution of 10 ms, so a very short run may report zero.
        let ratio = self.ours(figure)?.median / self.theirs(figure)?.median;
        (ratio.is_finite() && ratio > 0.0).then_some(ratio)
    }
}

fn spread(outcomes: &[&Outcome], figure: Figure) -> Option<Spread> {
    let mut values: Vec<f64> = outcomes.iter().filter_map(|outcome| outcome.get(figure)).collect();
    values.sort_by(f64::total_cmp);
    let (low, high) = (*values.first()?, *values.last()?);
    let middle = values.len() / 2;
    let median = if values.len().is_multiple_of(2) {
        (values[middle - 1] + values[middle]) / 2.0
    } else {
        values[middle]
    };
    Some(Spread { median, low, high })
}

impl Spread {
    /// The median, and the range if there is one.
    #[must_use]
    pub fn text(self) -> String {
        let (median, low, high) = (number(self.median), number(self.low), number(self.high));
        if low == high { median } else { format!("{median} ({low} - {high})") }
    }
}

/// Formats a number with about three digits and a `k` or `M` suffix.
#[must_use]
pub fn number(value: f64) -> String {
    if value >= 9.995e5 {
        format!("{:.2}M", value / 1e6)
    } else if value >= 9.95e4 {
        format!("{:.0}k", value / 1e3)
    } else if value >= 9.95e3 {
        format!("{:.1}k", value / 1e3)
    } else if value >= 99.5 {
        format!("{value:.0}")
    } else if value >= 9.95 {
        format!("{value:.1}")
    } else {
        format!("{value:.2}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(values: &[f64]) -> Vec<Outcome> {
        let outcome = |value: &f64| {
            let mut outcome = Outcome::default();
            outcome.set(Figure::Rate, *value);
            outcome
        };
        values.iter().map(outcome).collect()
    }

    #[test]
    fn the_median_is_the_middle_or_the_mean_of_the_middle_two() {
        let check = |values: &[f64], median| {
            let outcomes = outcomes(values);
            let spread = spread(&outcomes.iter().collect::<Vec<_>>(), Figure::Rate);
            assert_eq!(spread.map(|spread| spread.median), median);
        };

        check(&[3.0, 1.0, 2.0], Some(2.0));
        check(&[4.0, 1.0], Some(2.5));
        check(&[], None);
    }

    #[test]
    fn numbers_have_about_three_digits() {
        let check = |value, text: &str| assert_eq!(number(value), text);

        check(12_345_678.0, "12.35M");
        check(999_900.0, "1.00M");
        check(123_456.0, "123k");
        check(12_345.0, "12.3k");
        check(1234.0, "1234");
        check(12.34, "12.3");
        check(0.066, "0.07");
    }
}
