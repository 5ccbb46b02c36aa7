//! A writer of Prometheus' text format.

use std::fmt::Write as _;

use levee_protocol::time::Nanos;
use levee_reports::histogram::Histogram;
use levee_runtime::metric_scope::Labels;

/// Suffixes that Prometheus reserves for counters, histograms and summaries. The exporter has gauges with such names.
const RESERVED_SUFFIXES: [&str; 3] = ["_total", "_count", "_sum"];

/// The text of a scrape.
#[derive(Default)]
pub(super) struct Exposition(String);

impl Exposition {
    /// Continues the complete families in `text`.
    pub(super) fn after(text: String) -> Self {
        Self(text)
    }

    /// Writes a gauge with one sample and no labels.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, [(&Labels::default(), value)]);
    }

    /// Writes a family of gauges, unless it has no samples. A name with a reserved suffix is declared untyped, which queries
    /// cannot tell from a gauge and `promtool check metrics` accepts.
    pub(super) fn gauges<L: AsRef<Labels>>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (L, f64)>,
    ) {
        let is_reserved = RESERVED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
        self.family(name, help, if is_reserved { "untyped" } else { "gauge" }, samples);
    }

    /// Writes a family of this type, unless it has no samples.
    pub(super) fn family<L: AsRef<Labels>>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        samples: impl IntoIterator<Item = (L, f64)>,
    ) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_none() {
            return;
        }
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in samples {
            let _ = match labels.as_ref().as_str() {
                "" => writeln!(self.0, "{name} {value}"),
                labels => writeln!(self.0, "{name}{{{labels}}} {value}"),
            };
        }
        self.0.push('\n');
    }

    /// Writes a histogram without labels.
    pub(super) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        let Histogram { count, sum_seconds, buckets } = histogram;
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} histogram");
        for (bound, count) in buckets {
            let _ = writeln!(self.0, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let _ = writeln!(self.0, "{name}_bucket{{le=\"+Inf\"}} {count}");
        let _ = writeln!(self.0, "{name}_sum {sum_seconds}\n{name}_count {count}\n");
    }

    /// Writes one family for each row of a table, with a sample for each item that has a value.
    pub(super) fn table<T>(&mut self, table: &[Gauge<T>], items: &[(Labels, &T)]) {
        for (name, help, value) in table {
            self.gauges(name, help, items.iter().filter_map(|(labels, item)| Some((labels, value(item)?))));
        }
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

/// A family's name, its help text, and its value for one item.
pub(super) type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

/// 1 or 0.
pub(super) fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

/// A span in seconds; 0 if it is negative.
pub(super) fn seconds(span: Nanos) -> f64 {
    span.to_std().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut out = Exposition::default();
        let labels = Labels::new(&[("a", "x\"} 1\ny\\")]).with(&[("b", "注文")]);

        out.gauges("g", "Help", [(labels, 1.5)]);

        assert_eq!(
            out.into_text(),
            "# HELP g Help\n# TYPE g gauge\ng{a=\"x\\\"} 1\\ny\\\\\",b=\"注文\"} 1.5\n\n"
        );
    }

    #[test]
    fn an_empty_family_is_omitted_and_a_reserved_name_is_untyped() {
        let mut out = Exposition::default();

        out.gauges::<Labels>("empty", "Help", []);
        out.gauge("g_count", "Help", 2.0);

        assert_eq!(out.into_text(), "# HELP g_count Help\n# TYPE g_count untyped\ng_count 2\n\n");
    }
}
