//! The server's list of problems, which the alerts read.

use levee_reports::problemz::{self, Problem, Severity};
use levee_runtime::metric_scope::Labels;

use super::text::Exposition;

/// The problems of one kind that have series of their own. An offline server can affect thousands of streams.
const SERIES_PER_KIND_MAX: usize = 100;

pub(super) fn write(problems: &[Problem], out: &mut Exposition) {
    let count = |severity: Severity| {
        let count = problems.iter().filter(|problem| problem.severity == severity).count();
        (Labels::new(&[("severity", severity.name())]), count as f64)
    };
    let counts = [Severity::Error, Severity::Warning].map(count);
    out.gauges("levee_problems", "Problems that this server knows of, by severity", counts);

    // The cause is no label, because it changes while the problem lasts.
    let series = problemz::first_of_each_kind(problems, SERIES_PER_KIND_MAX).map(|problem| {
        let labels = Labels::new(&[("kind", problem.kind.as_str()), ("severity", problem.severity.name())]);
        (labels.with(&problem.affected.labels().collect::<Vec<_>>()), 1.0)
    });
    out.gauges("levee_problem", "1 for each problem that this server knows of", series);
}
