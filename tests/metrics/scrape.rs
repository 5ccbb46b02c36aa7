//! One server's `/metrics`, parsed.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Node;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use regex::Regex;
use tokio::io::AsyncWriteExt as _;

pub(crate) struct Scrape {
    text: String,
    pub(crate) samples: Vec<Sample>,
}

pub(crate) struct Sample {
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) value: f64,
}

impl Scrape {
    pub(crate) async fn of(node: &Node) -> Result<Self> {
        let text = node.metrics().await?;
        let label = Regex::new(r#"([a-z_]+)="((?:[^"\\]|\\.)*)""#)?;
        let mut samples = Vec::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (series, value) = line.rsplit_once(' ').with_context(|| line.to_owned())?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            // The escapes of a label value are a subset of JSON's.
            let pair = |found: regex::Captures<'_>| -> Result<(String, String)> {
                Ok((found[1].to_owned(), serde_json::from_str(&format!("\"{}\"", &found[2]))?))
            };
            let labels = label.captures_iter(labels).map(pair).collect::<Result<_>>()?;
            samples.push(Sample { name: name.to_owned(), labels, value: value.parse()? });
        }
        Ok(Self { text, samples })
    }

    /// Scrapes until the samples of `name` with these labels add up to `expected`, and returns that scrape.
    pub(crate) async fn until(
        node: &Node,
        name: &str,
        labels: &[(&str, &str)],
        expected: u32,
    ) -> Result<Self> {
        wait_until(&format!("{name} {labels:?} is {expected} on {}", node.name()), PATIENCE, async || {
            let scrape = Self::of(node).await?;
            let value = scrape.sum(name, labels);
            ensure!(value == Some(expected.into()), "it is {value:?}");
            Ok(Some(scrape))
        })
        .await
    }

    /// The samples of a family.
    pub(crate) fn family<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Sample> {
        self.samples.iter().filter(move |sample| sample.name == name)
    }

    /// The sum of the samples of a family that have these labels, if there are any.
    pub(crate) fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let matches = |sample: &&Sample| {
            labels.iter().all(|(label, value)| sample.labels.get(*label).is_some_and(|has| has == value))
        };
        self.family(name).filter(matches).map(|sample| sample.value).reduce(|sum, value| sum + value)
    }

    /// The sorted values of one label in a family.
    pub(crate) fn label_values(&self, name: &str, label: &str) -> Vec<String> {
        let mut values: Vec<String> =
            self.family(name).filter_map(|sample| sample.labels.get(label).cloned()).collect();
        values.sort_unstable();
        values
    }

    /// Fails if a series is repeated, or `promtool check metrics` objects.
    pub(crate) async fn lint(&self) -> Result<()> {
        let mut series: Vec<_> = self.samples.iter().map(|sample| (&sample.name, &sample.labels)).collect();
        series.sort_unstable();
        let repeated = series.windows(2).find(|pair| pair[0] == pair[1]);
        ensure!(repeated.is_none(), "repeated: {repeated:?}");

        let Some(promtool) = tools::promtool() else {
            return skip::missing("promtool check metrics", "no promtool");
        };
        let mut command = tokio::process::Command::new(promtool);
        let mut child =
            command.args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("stdin")?.write_all(self.text.as_bytes()).await?;
        let done = child.wait_with_output().await?;
        ensure!(done.status.success(), "promtool: {}", String::from_utf8_lossy(&done.stderr));
        Ok(())
    }
}
