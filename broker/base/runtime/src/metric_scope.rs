//! Counters and gauges that end with the thing that they describe. The recorder can not remove a series.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use metrics::{Counter, Gauge};
use parking_lot::Mutex;

static SCOPES: Mutex<BTreeMap<Labels, Weak<MetricScope>>> = Mutex::new(BTreeMap::new());

/// The name of a family and its help text. The name of a counter ends with `_total`, and that of a gauge does not.
pub type Family = (&'static str, &'static str);

/// The series that share some labels. They are exported until the last owner drops the scope.
pub struct MetricScope {
    labels: Labels,
    series: Mutex<BTreeMap<(Family, Labels), Arc<AtomicU64>>>,
}

impl MetricScope {
    /// The scope of these labels. If one exists it is shared, so its counters continue.
    #[must_use]
    pub fn of(labels: &[(&str, &str)]) -> Arc<Self> {
        let (labels, mut scopes) = (Labels::new(labels), SCOPES.lock());
        if let Some(scope) = scopes.get(&labels).and_then(Weak::upgrade) {
            return scope;
        }
        let scope = Arc::new(Self { labels: labels.clone(), series: Mutex::default() });
        scopes.insert(labels, Arc::downgrade(&scope));
        scope
    }

    /// The counter with the scope's labels and these.
    pub fn counter(&self, family: Family, labels: &[(&str, &str)]) -> Counter {
        debug_assert!(is_counter(family));
        Counter::from_arc(self.cell(family, labels))
    }

    /// The gauge with the scope's labels.
    pub fn gauge(&self, family: Family) -> Gauge {
        debug_assert!(!is_counter(family));
        Gauge::from_arc(self.cell(family, &[]))
    }

    fn cell(&self, family: Family, labels: &[(&str, &str)]) -> Arc<AtomicU64> {
        Arc::clone(self.series.lock().entry((family, self.labels.with(labels))).or_default())
    }
}

impl Drop for MetricScope {
    fn drop(&mut self) {
        let mut scopes = SCOPES.lock();
        // A new scope may have taken the labels already.
        if scopes.get(&self.labels).is_some_and(|scope| scope.strong_count() == 0) {
            scopes.remove(&self.labels);
        }
    }
}

/// The current values of all scopes, by family.
#[must_use]
pub fn samples() -> BTreeMap<Family, Vec<(Labels, f64)>> {
    // Dropping a scope takes the lock, so they must outlive it.
    let scopes: Vec<_> = SCOPES.lock().values().filter_map(Weak::upgrade).collect();
    let mut families = BTreeMap::<Family, Vec<(Labels, f64)>>::new();
    for scope in scopes {
        for ((family, labels), cell) in scope.series.lock().iter() {
            let bits = cell.load(Ordering::Relaxed);
            let value = if is_counter(*family) { bits as f64 } else { f64::from_bits(bits) };
            families.entry(*family).or_default().push((labels.clone(), value));
        }
    }
    families
}

/// Whether the family is one of counters, and not of gauges.
#[must_use]
pub fn is_counter((name, _): Family) -> bool {
    name.ends_with("_total")
}

/// A label set, escaped once for all samples that share it.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Labels(String);

impl Labels {
    /// These names and values.
    #[must_use]
    pub fn new(pairs: &[(&str, &str)]) -> Self {
        Self::default().with(pairs)
    }

    /// These labels, followed by more.
    #[must_use]
    pub fn with(&self, pairs: &[(&str, &str)]) -> Self {
        let mut text = self.0.clone();
        for (name, value) in pairs {
            if !text.is_empty() {
                text.push(',');
            }
            text.push_str(name);
            text.push_str("=\"");
            for character in value.chars() {
                match character {
                    '\\' => text.push_str(r"\\"),
                    '"' => text.push_str(r#"\""#),
                    '\n' => text.push_str(r"\n"),
                    other => text.push(other),
                }
            }
            text.push('"');
        }
        Self(text)
    }

    /// What stands between the braces in Prometheus' text format.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl AsRef<Self> for Labels {
    fn as_ref(&self) -> &Self {
        self
    }
}
